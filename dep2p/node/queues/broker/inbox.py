"""The deliveries that wait at the broker until their consumer asks for them."""

import sys
from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from dep2p.base.system.clocks import boot_s
from dep2p.node.queues.types import MessageDelivery
from dep2p.protocols.queues.attributes import LEFT_KEY, own_deadline_us
from dep2p.protocols.queues.consumer import HeldRun
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.partition_log import RunSummary

_SHARED_BYTES: Final = 1_048_576


class SharedDeliveries:
    """The deliveries of the last whole run that a consumer of an engine took. Other channels mostly take the same."""

    __slots__ = ("_deliveries", "_summary", "wall_us")

    def __init__(self, wall_us: Callable[[], int]) -> None:
        self.wall_us: Callable[[], int] = wall_us
        self._summary: RunSummary | None = None
        self._deliveries: list[MessageDelivery] = []

    def of(self, run: HeldRun) -> list[MessageDelivery]:
        """Return the deliveries of all messages of a run; the caller must not change the list."""
        summary = run.summary
        if summary is None or len(run.messages) < len(summary.keys) or summary.size_bytes > _SHARED_BYTES:
            return _deliveries(run, run.messages.values(), self.wall_us)
        if summary is not self._summary or run.deadline != self._deliveries[0].deadline_s:
            self._summary, self._deliveries = summary, _deliveries(run, run.messages.values(), self.wall_us)
        return self._deliveries


def _late_at_s(message: QueuedMessage, wall_us: Callable[[], int]) -> float | None:
    at_us = min(filter(None, (message.expires_us, own_deadline_us(message))), default=0)
    return boot_s() + (at_us - wall_us()) / 1e6 if at_us else None


def _deliveries(run: HeldRun, messages: Iterable[QueuedMessage], wall_us: Callable[[], int]) -> list[MessageDelivery]:
    made: list[MessageDelivery] = []
    for each in messages:  # a comprehension costs more for the many runs of one message
        made.append(
            MessageDelivery(
                run.partition,
                each.seq,
                run.attempts,
                each.published_us,
                run.deadline,
                each.attributes,
                each.body,
                run.epoch,
                _late_at_s(each, wall_us)
                if each.expires_us or (each.attributes and LEFT_KEY in each.attributes)
                else None,
            )
        )
    return made


class DeliveryInbox:
    """Runs in the order of their delivery. It passes by the messages that the consumer does not hold any more."""

    __slots__ = ("_rest", "_shared", "runs")

    def __init__(self, shared: SharedDeliveries) -> None:
        self._shared = shared
        self.runs: deque[HeldRun] = deque()
        self._rest: list[tuple[int, int]] = []
        """The unread keys of the first run, when a part of it was read."""

    def take(self, items_max: int) -> list[MessageDelivery]:
        """Remove and return this many messages, or all if there are fewer."""
        runs = self.runs
        taken: list[MessageDelivery] = []
        while runs and (room := items_max - len(taken)) > 0:
            run = runs[0]
            if self._rest or len(run.messages) > room:
                rest = self._rest = self._rest or list(run.messages)
                taken += _deliveries(run, filter(None, map(run.messages.get, rest[:room])), self._shared.wall_us)
                del rest[:room]
            else:
                taken += self._shared.of(run)
            if not self._rest:
                runs.popleft()
        return taken

    def take_one(self) -> MessageDelivery | None:
        """Take out the next message."""
        if len(self._rest) > 1 and (message := self.runs[0].messages.get(self._rest.pop(0))) is not None:
            return _deliveries(self.runs[0], (message,), self._shared.wall_us)[0]
        return next(iter(self.take(1)), None)

    def unread(self) -> list[tuple[int, int]]:
        """Return partition and number of each message, and leave them here."""
        return [*self._rest, *(key for run in islice(self.runs, int(bool(self._rest)), None) for key in run.messages)]

    def clear(self) -> list[tuple[int, int]]:
        """Take out all messages; return partition and number of each."""
        return [(each.partition, each.seq) for each in self.take(sys.maxsize)]
