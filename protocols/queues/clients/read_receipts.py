"""Read receipts: which deliveries a consumer's program has taken from its connection. Pure.

A daemon holds messages for its client. A delivery that waits in the socket of a stopped program has reached no handler,
so it must not cost an attempt. docs/design/queues.md has the reasons for these rules.
"""

from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

_GRACE_MAX_S: Final = 1.0
_GRACE_SHARE: Final = 0.25

Key = tuple[int, int]
"""The partition and the number of a message."""


def grace_s(timeout_s: float) -> float:
    """Return the seconds after a call in which a client may take a message with that timeout, and report it later."""
    return min(_GRACE_MAX_S, timeout_s * _GRACE_SHARE)


class _Sent(NamedTuple):
    key: Key
    at: float
    deadline: float

    @property
    def grace_s(self) -> float:
        return grace_s(self.deadline - self.at)


class ReadReceipts:
    """The deliveries of one connection. Times are seconds of one monotonic clock."""

    def __init__(self, *, asks_first: bool) -> None:
        """``asks_first``: the client calls before it takes a message, unless it has called within `grace_s`."""
        self._asks_first = asks_first
        self._unread: deque[_Sent] = deque()
        self._read = 0
        self._in_hand: dict[Key, float] = {}
        """The deadline of each message that the client has read and not settled."""
        self._heard_at = float("-inf")

    def sent(self, deliveries: Iterable[tuple[Key, float]], now: float) -> None:
        """Note deliveries, each with its deadline, in the order of the connection."""
        self._unread.extend([_Sent(key, now, deadline) for key, deadline in deliveries])

    def heard(self, read: int | None, settled: Iterable[Key], now: float) -> None:
        """Note a call. ``read``: the deliveries that the client has taken in all; None: all that were sent."""
        self._heard_at = now
        unread, in_hand = self._unread, self._in_hand
        while unread and (read is None or self._read < read):
            key, _at, deadline = unread.popleft()
            in_hand[key] = deadline
            self._read += 1
        for key in settled:
            in_hand.pop(key, None)

    def taken_late(self, read: int | None, now: float) -> list[Key]:
        """List the deliveries that a new receipt covers, and whose time has run while they waited for the client."""
        if read is None or not self._asks_first:
            return []
        taken = islice(self._unread, max(0, read - self._read))
        return [each.key for each in taken if now > each.at + each.grace_s]

    def touched(self, key: Key, deadline: float) -> None:
        """Note the new deadline of a message."""
        if key in self._in_hand:
            self._in_hand[key] = deadline

    def busy_until(self, now: float) -> float:
        """Return the last deadline of the messages that the client works on; ``now`` without any."""
        self._in_hand = {key: deadline for key, deadline in self._in_hand.items() if deadline > now}
        return max(self._in_hand.values(), default=now)

    def first_unread(self) -> tuple[float, float] | None:
        """Return when the oldest unread delivery is nearly overdue, and when it is overdue; None without one."""
        if not self._unread:
            return None
        first = self._unread[0]
        return first.deadline - first.grace_s, first.deadline

    def unread(self) -> list[Key]:
        """List the deliveries without a receipt, oldest first."""
        return [each.key for each in self._unread]

    def unsettled(self) -> list[Key]:
        """List the deliveries without a result, read or not."""
        return [*self._in_hand, *self.unread()]

    def has_repeatable(self, key: Key, now: float) -> bool:
        """Whether the client has a delivery of that message with neither a result nor a timeout."""
        if key in self._in_hand:
            return self._in_hand[key] > now + _GRACE_MAX_S
        return any(each.key == key and each.deadline > now + _GRACE_MAX_S for each in self._unread)

    def unread_at_timeout(self) -> list[Key]:
        """List the deliveries that cost no attempt when the client lets them time out.

        The oldest one counts when its handler may be what blocks the client: such a message must end some day.
        """
        if not self._unread:
            return []
        first = self._unread[0]
        was_left = first.at < self._heard_at and bool(self._in_hand)
        return self.unread()[0 if was_left or self._is_surely_unread(first) else 1 :]

    def unread_at_stop(self) -> list[Key]:
        """List the deliveries that cost no attempt when the daemon stops. A client without receipts may have begun
        any."""
        return self.unread_at_timeout() if self._asks_first else []

    def unread_at_loss(self) -> list[Key]:
        """List the deliveries that cost no attempt when the client dies: any other one may have killed it."""
        return [each.key for each in self._unread if self._is_surely_unread(each)]

    def give_up(self) -> None:
        """Forget the deliveries without a receipt."""
        self._read += len(self._unread)
        self._unread.clear()

    def _is_surely_unread(self, sent: _Sent) -> bool:
        return self._asks_first and sent.at > self._heard_at + sent.grace_s
