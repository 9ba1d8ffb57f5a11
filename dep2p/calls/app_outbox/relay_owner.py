"""Which relay has an outbox: the newest that has started, until it stops.

There is no lease. A relay that waits for a full queue looks like a dead one, and an older relay may belong to a broker
that nobody reads any more.
"""

from typing import Final, Self

from msgspec import Struct

from dep2p.base.seams import entropy, time

NO_OWNER: Final = b""
_START_BYTES: Final = 8
_RANDOM_BYTES: Final = 16


class OutboxRelayOwner(Struct, frozen=True):
    """A relay, as the column ``owner`` names it."""

    mark: bytes = NO_OWNER
    """Its start in microseconds, then random bytes, so that the newer of two is the greater. Relays up to 0.12.0 have
    only the random bytes."""
    replaced: bytes = NO_OWNER
    """The mark that it found at its start."""

    @classmethod
    def after(cls, last: bytes) -> Self:
        """Return a new owner, which is newer than ``last`` even if the clock of that one's machine is ahead."""
        last_us = int.from_bytes(last[:_START_BYTES]) if _has_start(last) or _is_released(last) else 0
        start_us = max(time.time_ns() // 1_000, last_us + 1)
        return cls(start_us.to_bytes(_START_BYTES) + entropy.token_bytes(_RANDOM_BYTES), last)

    @property
    def released(self) -> bytes:
        """What it leaves when it stops: only its start, which the next one exceeds. Relays up to 0.12.0 leave their
        mark."""
        return self.mark[:_START_BYTES]

    def may_replace(self, stored: bytes) -> bool:
        """Whether the outbox is free, or has an older owner, as after a restore."""
        is_older = stored == self.replaced or (_has_start(stored) and stored <= self.mark)
        return is_older or stored == NO_OWNER or _is_released(stored)


def _is_released(mark: bytes) -> bool:
    return len(mark) == _START_BYTES


def _has_start(mark: bytes) -> bool:
    return len(mark) == _START_BYTES + _RANDOM_BYTES
