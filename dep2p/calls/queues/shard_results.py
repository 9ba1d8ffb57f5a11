"""Results that wait for a broker's answer, apart for each shard, so that a silent shard delays only its own."""

from collections import Counter, deque
from collections.abc import Awaitable, Callable

from dep2p.calls.queues.async_library import TaskGroup


class ShardResults[T]:
    """Sends the results of each shard in batches: those that come during a call go into the next one."""

    def __init__(
        self, group: TaskGroup, send: Callable[[list[T]], Awaitable[None]], *, items_max: int, calls_max: int = 1
    ) -> None:
        """``items_max``: results in one call. ``calls_max``: calls of one shard at a time."""
        self._group = group
        self._send = send
        self._items_max = items_max
        self._calls_max = calls_max
        self._waiting: dict[int, deque[T]] = {}
        self._senders: Counter[int] = Counter()

    def add(self, shard: int, result: T) -> None:
        """Send a result soon."""
        waiting = self._waiting.setdefault(shard, deque())
        if not waiting and self._senders[shard] < self._calls_max:
            self._senders[shard] += 1
            self._group.start_soon(self._send_all, shard, waiting)
        waiting.append(result)

    def unsent(self) -> list[T]:
        """Return the results that no call has taken."""
        return [each for waiting in self._waiting.values() for each in waiting]

    async def _send_all(self, shard: int, waiting: deque[T]) -> None:
        try:
            while waiting:
                await self._send([waiting.popleft() for _ in range(min(len(waiting), self._items_max))])
        finally:
            self._senders[shard] -= 1
