"""The messages that wait beside a send queue, because its hub has paused their topic for a slow reader."""

from collections import deque
from collections.abc import Iterator, Sequence

from dep2p.base.topic_patterns import matches
from dep2p.gossipsub.rpc import RpcMessage


class ParkedMessages:
    """A line for each paused topic or pattern. It stays until it has drained, so that no later message overtakes it."""

    def __init__(self, items_max: int, bytes_max: int) -> None:
        self.items: int = 0
        self.paused_at_s: float = 0.0
        self._bytes = 0
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._paused: Sequence[str] = ()
        self._lines: dict[str, deque[tuple[RpcMessage, int]]] = {}

    def __bool__(self) -> bool:
        return bool(self._lines)

    def fits(self, items: int, size_bytes: int) -> bool:
        """Whether there is room for that much more."""
        return self.items + items <= self._items_max and self._bytes + size_bytes <= self._bytes_max

    def set_paused(self, routes: Sequence[str], now: float, *, may_add: bool) -> list[str]:
        """Pause these routes, and resume all others. Returns those that get a new line."""
        self._paused = routes
        self._lines = {route: line for route, line in self._lines.items() if line or route in routes}
        added = [route for route in routes if may_add and route not in self._lines]
        for route in added:
            self._lines[route], self.paused_at_s = deque(), now
        return added

    def route_of(self, topic: str) -> str | None:
        """Return the route in whose line the messages of a topic wait, if any."""
        return next((route for route in self._lines if matches(route, topic)), None)

    def put(self, route: str, message: RpcMessage, size_bytes: int) -> None:
        """Add a message to a line."""
        self._lines[route].append((message, size_bytes))
        self.items, self._bytes = self.items + 1, self._bytes + size_bytes

    def take(self, items: int, size_bytes: int) -> Iterator[tuple[RpcMessage, int]]:
        """Yield about that much from the lines that are no longer paused."""
        for route, line in list(self._lines.items()):
            while line and route not in self._paused and items > 0 and size_bytes > 0:
                message, size = line.popleft()
                self.items, self._bytes = self.items - 1, self._bytes - size
                items, size_bytes = items - 1, size_bytes - size
                yield message, size
            if not line and route not in self._paused:
                del self._lines[route]
