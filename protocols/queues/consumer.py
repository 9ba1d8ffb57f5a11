"""A consumer of a channel: the messages that it holds, and how many more it takes."""

import heapq
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dep2p.base.callbacks import ignore
from dep2p.errors import NotInFlightError
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.partition_log import LogRun, RunSummary

SIGN_OF_LIFE_S: Final = 2.0
"""A connected consumer must send something within this many seconds of a delivery, or within half of the message's
timeout if that is shorter.
"""
_ISOLATION_SHARE: Final = 0.25
_HUNG_AFTER_S: Final = 3 * SIGN_OF_LIFE_S


class ChannelDelivery(Struct, frozen=True, gc=False):
    """A message handed to a consumer."""

    partition: int
    message: QueuedMessage
    attempts: int
    """The number of this delivery, from 1."""
    deadline: float
    """On the clock of `now`: the message goes to others then, unless it was touched."""
    epoch: int = 0
    """The epoch of the lock in an exclusive channel: results carry it."""


class ConsumerWindow(Struct, frozen=True):
    """The most that a consumer holds, and for how long."""

    max_in_flight: int
    """Messages that it may hold; 0 pauses it."""
    bytes_max: int
    """Bytes of the messages that it may hold; it gets one message over the limit."""
    msg_timeout_s: float
    """Seconds after which a message that it holds goes to others."""


class HeldMessage(Struct, frozen=True, gc=False):
    """One message of a `HeldRun`."""

    message: QueuedMessage
    attempts: int
    first: float
    is_out: bool
    holder: ChannelConsumer | None = None
    """The consumer that it is leaving, for the trace."""


class HeldRun(Struct, eq=False, gc=False):
    """Messages of one partition that a consumer got together. They share one record, which saves work per message."""

    partition: int
    messages: dict[tuple[int, int], QueuedMessage]
    """Those that the consumer still holds by this delivery, by partition and number."""
    attempts: int
    first: float
    """The time of the delivery."""
    deadline: float
    epoch: int = 0
    summary: RunSummary | None = None
    """Describes all messages that it had at first."""
    is_out: bool = False
    """Whether the consumer has seen them."""
    is_done: bool = False
    """Whether the consumer has said that the result is on its way."""

    def one(self, key: tuple[int, int], holder: ChannelConsumer | None = None) -> HeldMessage:
        """Return one of its messages."""
        return HeldMessage(self.messages[key], self.attempts, self.first, self.is_out, holder)


def deliveries_of(runs: Iterable[HeldRun]) -> list[ChannelDelivery]:
    """Return a delivery for each message that is still held."""
    return [
        ChannelDelivery(run.partition, message, run.attempts, run.deadline, run.epoch)
        for run in runs
        for message in run.messages.values()
    ]


class FinishedMessages(Struct, frozen=True, gc=False):
    """The result of `ChannelConsumer.finish`."""

    ranges: list[tuple[int, int, int]]
    """Partition, first and last number."""
    due_us: list[int]
    """For each message, the time since which it was due."""
    refused: list[tuple[int, int]]


def _nothing_unread(_now: float) -> list[tuple[int, int]]:
    return []


class ChannelConsumer:
    """A consumer; `Channel.attach` attaches it to one channel."""

    def __init__(
        self,
        consumer_id: str,
        window: ConsumerWindow,
        *,
        on_deliver: Callable[[list[HeldRun]], None],
        on_closed: Callable[[str], None],
        withdraw_unread: Callable[[float], list[tuple[int, int]]] = _nothing_unread,
    ) -> None:
        self.id = consumer_id
        self.trace_name: str = consumer_id
        self.worker: str | None = None
        """For the trace: the other member on which its program runs."""
        self.concurrency: int = 0
        """For the trace: how many messages its program works on at once; 0 if it has not said."""
        self.max_in_flight: int = window.max_in_flight
        """Messages that it may hold; 0 pauses it."""
        self.bytes_max: int = window.bytes_max
        self.msg_timeout_s: float = window.msg_timeout_s
        self.on_deliver: Callable[[list[HeldRun]], None] = on_deliver
        """Called when deliveries may be delivered: their attempts are committed."""
        self.on_closed: Callable[[str], None] = on_closed
        """Called with the reason when queue or channel is deleted."""
        self.held: dict[tuple[int, int], HeldRun] = {}
        """The run of each message, by (partition, seq), in the order of their deadlines."""
        self.held_bytes: int = 0
        self._capped: list[tuple[float, tuple[int, int]]] = []
        """Heap of messages whose deadline is earlier than their place in `held` says."""
        self.staged: list[HeldRun] = []
        """Deliveries that are not committed yet."""
        self.delivered: int = 0
        self.epochs: dict[int, int] = {}
        """In an exclusive channel, the epoch of each partition that it gets messages from."""
        self.is_gone = False
        """Whether its program is gone; its messages stay with it until they time out."""
        self.is_stalled: bool = False
        """Whether it has let messages time out unread; it gets no more until it shows life."""
        self.is_one_program: bool = True
        """False when it stands for the callers of `receive`, which do not die together."""
        self.is_isolating: bool = False
        """Whether it gets no more until it holds nothing, because a message must be alone with it."""
        self.isolation_ends_at: float | None = None
        self.may_collect: bool = False
        """Whether it has outlasted an isolation: it may be waiting for a full batch before it settles any message."""
        self.heard_at: float | None = None
        """The time of its last sign of life, for a consumer on a connection."""
        self.withdraw_unread: Callable[[float], list[tuple[int, int]]] = withdraw_unread
        """Takes back the deliveries that its program has not asked for, when the oldest of them is overdue."""

    def release_callbacks(self) -> None:
        """Let go of its owner, once no channel has it any more."""
        self.on_deliver = self.on_closed = ignore
        self.withdraw_unread = _nothing_unread

    @property
    def room(self) -> int:
        """The number of messages that it can still take."""
        if self.is_stalled or (self.held and (self.is_isolating or self.held_bytes >= self.bytes_max)):
            return 0
        return self.max_in_flight - len(self.held)

    def assign(self, partition: int, message: QueuedMessage, attempts: int, now: float) -> None:
        """Hold a message, and stage its delivery."""
        key, epoch = (partition, message.seq), self.epochs.get(partition, 0)
        run = self.held[key] = HeldRun(partition, {key: message}, attempts, now, now + self.msg_timeout_s, epoch)
        self.held_bytes += len(message.body)
        self.delivered += 1
        self.staged.append(run)

    def assign_run(self, partition: int, given: LogRun, now: float) -> None:
        """Do as `assign`, for first attempts in a shared channel."""
        run = HeldRun(partition, given.messages.copy(), 1, now, now + self.msg_timeout_s, 0, given.summary)
        self.held.update(dict.fromkeys(run.messages, run))
        self.held_bytes += given.summary.size_bytes
        self.delivered += len(run.messages)
        self.staged.append(run)

    def restore(self, key: tuple[int, int], held: HeldMessage, deadline: float) -> None:
        """Hold a message that an earlier run of the broker has delivered."""
        self.held[key] = HeldRun(key[0], {key: held.message}, held.attempts, held.first, deadline)
        self.held_bytes += len(held.message.body)
        self.hold_until(key, deadline)

    def holds(self, run: HeldRun) -> bool:
        """Whether it holds a message by just this delivery: it was not taken back, nor passed to a newer link."""
        return next(iter(run.messages), None) in self.held

    def drop(self, key: tuple[int, int]) -> HeldMessage | None:
        """Remove a message that is not held any more."""
        run = self.held.pop(key, None)
        if run is None:
            return None
        held = run.one(key, self)
        self.held_bytes -= len(run.messages.pop(key).body)
        return held

    def drop_all(self) -> None:
        """Remove all messages."""
        for run in self.held.values():
            run.messages.clear()
        self.held.clear()
        self.held_bytes = 0
        self.staged = []
        self.end_isolation()

    def limit_isolation(self, now: float) -> None:
        """Withhold messages only so long that a batch can still be finished before its first message times out."""
        if self.isolation_ends_at is None:
            since = min((run.first for run in self.held.values()), default=now)
            self.isolation_ends_at = max(now, since + self.msg_timeout_s * _ISOLATION_SHARE)

    def end_isolation(self) -> None:
        """Let it take messages again: it holds none, or the time limit has passed."""
        self.is_isolating, self.isolation_ends_at, self.may_collect = False, None, bool(self.held)

    def finish(self, keys: Sequence[tuple[int, int]]) -> FinishedMessages:
        """Remove finished messages; a whole run at once where the keys name it in its order."""
        found = FinishedMessages([], [], [])
        held, ranges, at = self.held, found.ranges, 0
        while at < len(keys):
            partition, low = key = keys[at]
            run, count = held.get(key), 1
            if run is None:
                found.refused.append(key)
                at += 1
                continue
            whole = run.summary
            if whole and len(run.messages) == len(whole.keys) and keys[at : at + len(whole.keys)] == whole.keys:
                count = len(whole.keys)
                for each in whole.keys:
                    del held[each]
                run.messages.clear()
                self.held_bytes -= whole.size_bytes
                found.due_us.extend(whole.published_us)
            else:
                message = held.pop(key).messages.pop(key)
                self.held_bytes -= len(message.body)
                found.due_us.append(message.due_us or message.published_us)
            at += count
            high = low + count - 1
            if ranges and ranges[-1][2] == low - 1 and ranges[-1][0] == partition:
                low = ranges.pop()[1]
            ranges.append((partition, low, high))
        return found

    def touch(self, key: tuple[int, int], now: float, held_max_s: float) -> float:
        """Restart a message's timeout, until ``held_max_s`` after its delivery at most; return the new deadline."""
        run = self.held.pop(key)
        self.held[key] = replace(run, deadline=now + self.msg_timeout_s, is_out=True)
        if run.first + held_max_s < now + self.msg_timeout_s and not run.is_done:
            self.hold_until(key, run.first + held_max_s)
        return self.held[key].deadline

    def hold_until(self, key: tuple[int, int], deadline: float) -> None:
        """Hold a message until then, however long the others are held; for a consumer that does so for each message."""
        self.held[key] = replace(self.held[key], deadline=deadline, is_out=True)  # the copy shares `messages`
        if len(self._capped) > 2 * len(self.held) + 16:
            self._prune()
        heapq.heappush(self._capped, (deadline, key))

    def _prune(self) -> None:
        self._capped = [(self.held[each].deadline, each) for at, each in self._capped if self._is_at(each, at)]
        heapq.heapify(self._capped)

    def _is_at(self, key: tuple[int, int], deadline: float) -> bool:
        held = self.held.get(key)
        return held is not None and held.deadline == deadline

    def _first(self) -> tuple[tuple[int, int], float] | None:
        while self._capped and not self._is_at(self._capped[0][1], self._capped[0][0]):
            heapq.heappop(self._capped)
        for key, held in self.held.items():
            if self._capped and self._capped[0][0] < held.deadline:
                return self._capped[0][1], self._capped[0][0]
            return key, held.deadline
        return None

    def overdue(self, now: float) -> tuple[int, int] | None:
        """Return a message that has timed out, or None."""
        first = self._first()
        return None if first is None or first[1] > now else first[0]

    def stall(self, now: float) -> dict[tuple[int, int], bool]:
        """Stall the consumer when it lets messages time out unread or in silence. Returns the messages to release, the
        last one first, each with whether it may have run."""
        if self.overdue(now) is None:
            return {}
        unread = self.withdraw_unread(now)
        silent = [key for key, held in self._unanswered() if held.deadline <= now]
        # The first one counts: its handler may be what blocks the consumer, and such a message must end some day.
        found = dict.fromkeys(silent[0 if self.is_stalled else 1 :], True) | dict.fromkeys(unread, False)
        self.is_stalled = self.is_stalled or bool(unread or silent)
        return dict(sorted(found.items(), reverse=True))

    def unanswered_at_loss(self, now: float) -> list[tuple[int, int]]:
        """Return the messages to release when the connection of a hung consumer ends, the last one first. It may have
        begun them. After a crash there are none: any message may have caused it."""
        unanswered = self._unanswered()
        if not unanswered or (not self.is_stalled and now - unanswered[0][1].first < _HUNG_AFTER_S):
            return []
        return sorted((key for key, _held in unanswered[0 if self.is_stalled else 1 :]), reverse=True)

    def _unanswered(self) -> list[tuple[tuple[int, int], HeldRun]]:
        heard_at = self.heard_at
        if heard_at is None:
            return []
        return [(key, held) for key, held in self.held.items() if held.is_out and held.first >= heard_at]

    def next_deadline(self) -> float | None:
        """Return the earliest deadline of the messages that it holds; None without any."""
        first = self._first()
        return None if first is None else first[1]


def not_in_flight(key: tuple[int, int]) -> NotInFlightError:
    """Return the error for a result on a message that its consumer does not hold."""
    return NotInFlightError(
        f"message {key[1]} of partition {key[0]} is not held by this consumer: it timed out, it was already "
        "settled, or another consumer has it"
    )
