"""A producer's room for attempts. Each destination of strict messages has its own, so one that is away holds up only
its own keys. Pure."""

from collections import deque
from collections.abc import Callable
from typing import Final

UNSETTLED_MAX: Final = 128
"""The most keyed strict messages of a target that are in flight or whose outcome is unknown. Each has its own
publisher, and a queue or shard remembers 1,024 publishers; it would store a forgotten publisher's message again on a
retry."""


class SendTarget[Q]:
    """The key queues that go to one broker or shard, and the attempts that they have under way."""

    def __init__(self, in_flight_max: int, shard: int | None = None) -> None:
        self.shard: int | None = shard
        """The partition, if the destination is a shard of a distributed queue."""
        self.in_flight_max: int = in_flight_max
        self.in_flight: int = 0
        self.unsettled: int = 0
        """Keyed strict messages that may have been stored although an attempt failed."""
        self.fresh: int = 0
        """The other keyed strict messages that are in flight."""
        self.failures: int = 0
        """A shard's failures in a row. Until it works again it gets one attempt at a time, not one for each key."""
        self.paused_until: float | None = None
        self.ready: deque[Q] = deque()
        self._held: deque[Q] = deque()
        """Key queues whose head waits until fewer are unsettled."""

    def next_queue(self, is_fresh: Callable[[Q], bool]) -> Q | None:
        """Return the next key queue that may send. One with a fresh strict message goes behind those that are held."""
        if self.paused_until is not None or self.in_flight >= (1 if self.failures else self.in_flight_max):
            return None
        ready, held = self.ready, self._held
        has_room = self.unsettled + self.fresh < UNSETTLED_MAX
        while ready:
            queue = ready.popleft()
            if not is_fresh(queue):
                return queue
            held.append(queue)
            if has_room:
                break
        return held.popleft() if held and has_room else None

    def take_all(self) -> list[Q]:
        """Remove the key queues that wait here, and return them."""
        taken = [*self._held, *self.ready]
        self._held.clear()
        self.ready.clear()
        return taken
