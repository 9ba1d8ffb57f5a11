"""The publishes of this node that wait for room in its own queues."""

import logging
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

import trio

from dep2p.base.concurrency.latch import Latch
from dep2p.errors import QueueFullError
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.queue import Queue

logger: logging.Logger = logging.getLogger("dep2p.queues")

_REPORTED_S: Final = 30.0
"""A batch that has waited so long is logged: beside delayed messages, it may never fit."""
_PASSED_MAX: Final = 8
"""How many publishes a later one may pass, because it fits and they do not. This bounds the cost of each retry."""


class WaitingPublish:
    """A publish that its queue has yet to take.

    ``take`` gives it to the queue, or raises. Its argument says that an earlier publish of one of its keys waits.
    """

    __slots__ = ("decided", "error", "is_batch", "keys", "queue", "take")

    def __init__(self, queue: Queue, messages: Sequence[NewMessage], take: Callable[[bool], None]) -> None:
        self.queue: Queue = queue
        self.keys: dict[str, None] = {each.key: None for each in messages if each.key}
        self.is_batch: bool = len(messages) > 1
        self.take: Callable[[bool], None] = take
        self.decided: Latch = Latch()
        """Set when the queue has taken it, or has refused it for good."""
        self.error: Exception | None = None
        """The queue's last refusal."""

    async def wait(self) -> None:
        """Wait until it is decided."""
        if self.is_batch:
            with trio.move_on_after(_REPORTED_S):
                await self.decided.wait()
            if self.decided.is_set:
                return
            logger.warning("a publish has waited for %g s: %s", _REPORTED_S, self.error)
        await self.decided.wait()

    def attempt(self, *, is_behind: bool) -> bool:
        """Offer it to its queue, and return whether it is now decided."""
        try:
            self.take(is_behind)
            self.error = None
        except Exception as error:
            self.error = error
            if isinstance(error, QueueFullError) and not error.is_about_batch:
                return False
        self.decided.set()
        return True


class _Line:
    def __init__(self) -> None:
        self.publishes: OrderedDict[WaitingPublish, None] = OrderedDict()
        self.keys: Counter[str] = Counter()


class WaitingPublishes:
    """Offers publishes to their queues in the order of their calls. None passes another that shares a key with it.

    The waiting tasks do not retry by themselves: each commit would have to wake them all, and they wake in any order.

    ``paced_until`` returns when to retry a queue that has a rate limit, which no commit announces, and else infinity.
    """

    def __init__(self, paced_until: Callable[[Queue], float]) -> None:
        self._paced_until = paced_until
        self._lines: dict[Queue, _Line] = {}
        self.retry_at_s: float = math.inf
        """When to call `admit_all`, if no commit comes first."""

    def __bool__(self) -> bool:
        return bool(self._lines)

    def __contains__(self, queue: Queue) -> bool:
        return queue in self._lines

    def enter(self, publish: WaitingPublish) -> None:
        """Offer a new publish to its queue after those that wait, and keep it if it has to wait too."""
        queue = publish.queue
        self._admit(queue)
        line = self._lines.get(queue)
        if publish.attempt(is_behind=line is not None and any(key in line.keys for key in publish.keys)):
            return
        if line is None:
            line = self._lines[queue] = _Line()
        line.publishes[publish] = None
        line.keys.update(publish.keys.keys())
        self.retry_at_s = min(self.retry_at_s, self._paced_until(queue))

    def leave(self, publish: WaitingPublish) -> None:
        """Withdraw a publish whose caller gives up, unless it is decided."""
        if not publish.decided.is_set:
            self._remove(publish)
            self._admit(publish.queue)  # a smaller one behind it may fit

    def admit_all(self) -> None:
        """Retry the waiting publishes of all queues."""
        self.retry_at_s = math.inf
        for queue in list(self._lines):
            self._admit(queue)

    def _admit(self, queue: Queue) -> None:
        if (line := self._lines.get(queue)) is None:
            return
        decided, passed, passed_keys = list[WaitingPublish](), 0, set[str]()
        for publish in line.publishes:
            if passed_keys.isdisjoint(publish.keys) and publish.attempt(is_behind=False):
                decided.append(publish)
                continue
            passed_keys.update(publish.keys)
            if (passed := passed + 1) > _PASSED_MAX:
                break
        for publish in decided:
            self._remove(publish)
        if passed:
            self.retry_at_s = min(self.retry_at_s, self._paced_until(queue))

    def _remove(self, publish: WaitingPublish) -> None:
        line = self._lines[publish.queue]
        del line.publishes[publish]
        for key in publish.keys:
            line.keys[key] -= 1
            if not line.keys[key]:
                del line.keys[key]
        if not line.publishes:
            del self._lines[publish.queue]
