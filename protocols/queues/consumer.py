"""A consumer of a channel: the messages that it holds, and how many more it takes."""

import heapq
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from dep2p.errors import NotInFlightError
from dep2p.protocols.queues.message import QueuedMessage

SIGN_OF_LIFE_S: Final = 2.0
"""Seconds after a delivery within which a consumer on a connection says something, at most; or half of the message's
time, when that is less."""
_HUNG_AFTER_S: Final = 3 * SIGN_OF_LIFE_S


class ChannelDelivery(Struct, frozen=True, gc=False):
    """A message handed to a consumer."""

    partition: int
    message: QueuedMessage
    attempts: int
    """The number of this delivery, from 1."""
    deadline: float
    """On the clock of `now`: the message goes to others then, unless it was touched."""
    key: tuple[int, int]
    held: "HeldMessage"
    """The delivery counts while its consumer holds this very object under `key`."""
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


class HeldMessage(Struct, eq=False, gc=False):
    """A message that a consumer holds. Each delivery makes one, and a struct costs a quarter of a plain class."""

    message: QueuedMessage
    attempts: int
    first: float
    deadline: float
    size: int
    is_out: bool = False
    """Whether the consumer has seen it."""


class ChannelConsumer:
    """A consumer; `Channel.attach` attaches it to one channel."""

    def __init__(
        self,
        consumer_id: str,
        window: ConsumerWindow,
        *,
        on_deliver: Callable[[list[ChannelDelivery]], None],
        on_closed: Callable[[str], None],
    ) -> None:
        self.id = consumer_id
        self.max_in_flight: int = window.max_in_flight
        """Messages that it may hold; 0 pauses it."""
        self.bytes_max: int = window.bytes_max
        self.msg_timeout_s: float = window.msg_timeout_s
        self.on_deliver = on_deliver
        """Called when deliveries may be delivered: their attempts are committed."""
        self.on_closed = on_closed
        """Called with the reason when queue or channel is deleted."""
        self.held: dict[tuple[int, int], HeldMessage] = {}
        """By (partition, seq), in the order of their deadlines."""
        self.held_bytes: int = 0
        self._capped: list[tuple[float, tuple[int, int]]] = []
        """Heap of messages whose deadline is earlier than their place in `held` says."""
        self.staged: list[ChannelDelivery] = []
        """Deliveries that are not committed yet."""
        self.delivered = 0
        self.is_gone = False
        """Whether its program is gone; its messages stay with it until their time is over."""
        self.is_stalled: bool = False
        """Whether it has let messages time out unread; it gets no more until it shows life."""
        self.heard_at: float | None = None
        """The time of its last sign of life, for a consumer on a connection."""
        self.withdraw_unread: Callable[[float], list[tuple[int, int]]] = lambda _now: []
        """Takes back the deliveries that its program has not asked for, when the oldest of them is overdue."""

    @property
    def room(self) -> int:
        """The number of messages that it can still take."""
        if self.is_stalled or (self.held and self.held_bytes >= self.bytes_max):
            return 0
        return self.max_in_flight - len(self.held)

    def assign(self, partition: int, message: QueuedMessage, attempts: int, now: float) -> None:
        """Hold a message, and stage its delivery."""
        deadline = now + self.msg_timeout_s
        held = self.held[(partition, message.seq)] = HeldMessage(message, attempts, now, deadline, len(message[7]))
        self.held_bytes += held.size
        self.staged.append(ChannelDelivery(partition, message, attempts, deadline, (partition, message.seq), held))

    def holds(self, delivery: ChannelDelivery) -> bool:
        """Whether it holds just this delivery: it was not taken back, nor delivered to it once more since."""
        return self.held.get(delivery.key) is delivery.held

    def drop(self, key: tuple[int, int]) -> HeldMessage | None:
        """Remove a message that is not held any more."""
        held = self.held.pop(key, None)
        if held is not None:
            self.held_bytes -= held.size
        return held

    def touch(self, key: tuple[int, int], held: HeldMessage, now: float, latest: float) -> None:
        """Begin a message's time anew, until ``latest`` at most."""
        del self.held[key]
        self.held[key] = held
        held.deadline = now + self.msg_timeout_s
        if latest < held.deadline:
            held.deadline = latest
            if len(self._capped) > 2 * len(self.held) + 16:
                self._prune()
            heapq.heappush(self._capped, (latest, key))

    def hold_until(self, key: tuple[int, int], held: HeldMessage, deadline: float) -> None:
        """Hold a message until then, however long the others are held; for a consumer that does so for each message."""
        held.deadline = deadline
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
        """Return a message whose time is over, or None."""
        first = self._first()
        return None if first is None or first[1] > now else first[0]

    def unstage(self, key: tuple[int, int]) -> None:
        """Withdraw a delivery that is not committed yet."""
        if self.staged:
            self.staged = [each for each in self.staged if (each.partition, each.message.seq) != key]

    def stall(self, now: float) -> list[tuple[int, int]]:
        """Stall the consumer when it lets messages time out unread or in silence. Returns the messages that go back
        without an attempt, the last one first."""
        if self.overdue(now) is None:
            return []
        unread = self.withdraw_unread(now)
        silent = [key for key, held in self._unanswered() if held.deadline <= now]
        # The first one counts: its handler may be what blocks the consumer, and such a message must end some day.
        found = dict.fromkeys([*unread, *silent[0 if self.is_stalled else 1 :]])
        self.is_stalled = self.is_stalled or bool(unread or silent)
        return sorted(found, reverse=True)

    def unread_at_loss(self, now: float) -> list[tuple[int, int]]:
        """Return the messages that go back without an attempt when the connection of a hung consumer ends, the last one
        first. After a crash there are none: any message may have caused it."""
        unanswered = self._unanswered()
        if not unanswered or (not self.is_stalled and now - unanswered[0][1].first < _HUNG_AFTER_S):
            return []
        return sorted((key for key, _held in unanswered[0 if self.is_stalled else 1 :]), reverse=True)

    def _unanswered(self) -> list[tuple[tuple[int, int], HeldMessage]]:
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
        f"message {key[1]} of partition {key[0]} is not held by this consumer: its time was over, it was settled "
        "before, or another consumer has it"
    )
