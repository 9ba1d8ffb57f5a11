"""Whether a queue's messages are old enough to go. Only a capture doubts the machine's clock. Pure."""

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from msgspec import DecodeError, msgpack

from dep2p.protocols.queues.aging.expiry_clock import ExpiryClock
from dep2p.protocols.queues.options import OptionsInForce

_NOTE: Final = "clock"
_HOLDING_US: Final = 3_000_000
"""Each sweep asks again about what was held back, so a longer silence means that nothing is."""


class ExpiringQueue(Protocol):
    """A queue, as its expiry uses it."""

    options: OptionsInForce
    notes: dict[str, bytes]
    is_deleted: bool

    @property
    def is_aging(self) -> bool: ...

    def set_note(self, name: str, raw: bytes | None) -> None: ...


def lifetime_s(options: OptionsInForce) -> float:
    """Return the age at which a finished message expires; 0: never."""
    return min(filter(None, (options.retention_s, options.ttl_s)), default=0.0)


class Expiry:
    """The expiry of one queue. Times are Unix microseconds."""

    def __init__(self, queue: ExpiringQueue) -> None:
        self._queue = queue
        self._clock: ExpiryClock | None = None
        self._held_us = 0
        self.dated_us: int = 0
        """The latest date in the store. It stands for the clock of a capture that has stored none."""
        self.last_run_us: int | None = None
        """A time by which the previous run had ended, if members vouched for its clock. `now_us` loads it."""

    @property
    def _lifetime_us(self) -> int:
        return round(min(lifetime_s(self._queue.options), 1e12) * 1e6)

    def now_us(self, wall_us: int) -> int:
        """Take the machine's time, and return the one by which retention dates messages."""
        if not (self._queue.options.capture and self._lifetime_us):
            return wall_us
        if self._clock is None:
            try:
                self._clock = msgpack.decode(self._queue.notes.get(_NOTE, b""), type=ExpiryClock)
            except DecodeError:
                self._clock = ExpiryClock(self.dated_us or wall_us, wall_us)
            self.last_run_us = self._clock.begin_run(self._lifetime_us)
            if self.last_run_us is not None:
                self._store()
        if self._clock.advance(wall_us, self._lifetime_us):
            self._store()
        return self._clock.now_us

    def _store(self) -> None:
        if not self._queue.is_deleted:
            self._queue.set_note(_NOTE, msgpack.encode(self._clock))

    def is_older(self, date_us: int, age_s: float, now_us: int) -> bool:
        """Whether something has certainly reached an age. Call `now_us` first."""
        if now_us - date_us < age_s * 1e6:
            return False
        if self._clock is None or date_us <= self._clock.without_leaps(now_us - int(age_s * 1e6)):
            return True
        self._held_us = self._clock.now_us
        return False

    def has_expired(self, expires_us: int, wall_us: int) -> bool:
        """Whether a message's time to live, which the machine's clock has ended, is certainly over."""
        options = self._queue.options
        if not options.capture:
            return True
        self.now_us(wall_us)
        return self.is_older(expires_us - round(options.ttl_s * 1e6), options.ttl_s, wall_us)

    def withholds(self, expires_us: int, wall_us: int) -> bool:
        """Whether a message has expired by the machine's clock, and is only kept because that is in doubt."""
        return 0 < expires_us <= wall_us and not self.has_expired(expires_us, wall_us)

    def confirm(self, wall_us: int, members_us: Callable[[], Sequence[int]]) -> None:
        """Compare the clock with the times that the members' clocks have reached."""
        if self._clock is not None and (self._clock.leaps or self._queue.is_aging):
            self.now_us(wall_us)
            if self._clock.confirm(members_us()):
                self._store()

    @property
    def wait_s(self) -> float:
        """While a leap holds something back: for how long it will at most. Otherwise 0."""
        if self._clock is None or abs(self._clock.now_us - self._held_us) > _HOLDING_US:
            return 0.0
        return self._clock.wait_us(self._lifetime_us) / 1e6
