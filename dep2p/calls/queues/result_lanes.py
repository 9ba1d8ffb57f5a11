"""Results that wait for a broker's answer, in a lane for each shard, so that a silent shard delays only its own."""

from collections import Counter, deque
from collections.abc import Awaitable, Callable

from dep2p.calls.queues.async_library import TaskGroup


class ResultLanes[T]:
    """Sends the results of each lane in batches: those that come during a call go into the next one."""

    def __init__(
        self, group: TaskGroup, send: Callable[[list[T]], Awaitable[None]], *, items_max: int, calls_max: int = 1
    ) -> None:
        """``items_max``: results in one call. ``calls_max``: calls of one lane at a time."""
        self._group = group
        self._send = send
        self._items_max = items_max
        self._calls_max = calls_max
        self._waiting: dict[int, deque[T]] = {}
        self._senders: Counter[int] = Counter()

    def add(self, lane: int, result: T) -> None:
        """Send a result soon."""
        waiting = self._waiting.setdefault(lane, deque())
        if not waiting and self._senders[lane] < self._calls_max:
            self._senders[lane] += 1
            self._group.start_soon(self._send_all, lane, waiting)
        waiting.append(result)

    def unsent(self) -> list[T]:
        """Return the results that no call has taken."""
        return [each for waiting in self._waiting.values() for each in waiting]

    async def _send_all(self, lane: int, waiting: deque[T]) -> None:
        try:
            while waiting:
                await self._send([waiting.popleft() for _ in range(min(len(waiting), self._items_max))])
        finally:
            self._senders[lane] -= 1
