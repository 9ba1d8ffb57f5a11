"""NDJSON subscriptions: a bounded queue for each reader, with the number of lines that it missed, and the response."""

from collections import Counter, deque
from collections.abc import Callable

import trio

from dep2p.base.callbacks import ignore
from dep2p.control.encoding import NDJSON, LineFormat
from dep2p.control.replies import WithdrawnLine
from dep2p.daemon.asgi import SEND_NOW, Message, Receive, Scope, Send
from dep2p.daemon.bounds import ControlBounds
from dep2p.daemon.http.connection import PIECES_WRITTEN
from dep2p.daemon.problems import Problem, problem_of

FEED_FORM = "dep2p.feed_form"
"""The key of the `LineFormat` in the message that starts a feed."""
_BATCH_BYTES = 262_144
_MEMORY_CHECK_S = 1.0


class _Tracked:
    """A line whose sender waits until its reader has it."""

    def __init__(self, line: bytes) -> None:
        self.line = line
        self.ended = trio.Event()
        self.was_written = False

    def end(self, *, was_written: bool) -> None:
        self.was_written = was_written
        self.ended.set()


class LineQueue:
    """Lines queued for one reader. A full queue drops the oldest, and the reader learns how many."""

    def __init__(
        self, items_max: int, bytes_max: int, on_lagged: Callable[[], None], form: LineFormat = NDJSON
    ) -> None:
        self.form = form
        """The form of all its lines."""
        self._lines: deque[bytes | _Tracked] = deque()
        self._bytes = 0
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._lagged = 0
        self._on_lagged = on_lagged
        self._closed = False
        self._writing: list[_Tracked] = []
        self._wake = trio.lowlevel.ParkingLot()
        self._room = trio.lowlevel.ParkingLot()
        self.bytes_elsewhere: Callable[[], int] = int
        """Returns the bytes that wait for the same reader in another buffer."""
        self._sending_bytes = 0
        self.response: trio.CancelScope | None = None
        """Cancelling it cuts the reader off."""
        self.feed_id: str | None = None
        """The reader's secret name for this feed, by which it can withdraw. `SubscriptionRegistry.name` sets it."""
        self.detach: Callable[[], None] = ignore
        """Stops the source of the lines. Idempotent."""
        self.is_withdrawn: bool = False
        self.send_now: Callable[[bytes], bool] | None = None
        """The reader's `SEND_NOW`."""

    async def send_counted(self, send: Send, lines: bytes) -> None:
        """Write lines to the reader. They count in `held_bytes` while it does not take them."""
        self._sending_bytes = len(lines)
        await send({"type": "http.response.body", "body": lines, "more_body": True})
        self._sending_bytes = 0

    @property
    def held_bytes(self) -> int:
        """All bytes that the daemon holds for the reader."""
        return self.queued_bytes + self._sending_bytes + self.bytes_elsewhere()

    @property
    def queued_bytes(self) -> int:
        """The number of bytes that wait for the reader."""
        return self._bytes

    @property
    def is_closed(self) -> bool:
        """Whether it takes no more lines; those that it has still go to the reader."""
        return self._closed

    def has_room(self, line: bytes) -> bool:
        """Whether ``line`` fits without dropping another."""
        return len(self._lines) < self._items_max and self._bytes + len(line) <= self._bytes_max

    def put(self, line: bytes) -> None:
        """Add a line; never blocks."""
        if self._closed:
            return
        while self._lines and not self.has_room(line):
            oldest = self._lines.popleft()
            if isinstance(oldest, _Tracked):
                self._bytes -= len(oldest.line)
                oldest.end(was_written=False)  # its sender adds it again when there is room
            else:
                self._bytes -= len(oldest)
                self._lagged += 1
                self._on_lagged()
        self._add(line, len(line))

    def offer(self, line: bytes, *, is_alone: bool = False) -> bool:
        """Add a line if it fits without dropping another. One that ``is_alone`` goes straight to an idle reader."""
        if not self.has_room(line):
            return False
        if not (self._closed or (is_alone and self._wake and self.send_now is not None and self.send_now(line))):
            self._add(line, len(line))
        return True

    def _add(self, line: bytes | _Tracked, size: int) -> None:
        self._lines.append(line)
        self._bytes += size
        if self._wake:
            self._wake.unpark_all()

    async def deliver(self, line: bytes) -> bool:
        """Add a line when there is room for it. Return true when it was written.

        Return false when the reader is gone, or has withdrawn before the line found room.
        """
        while not (self._closed or self.is_withdrawn):
            if self._lines and not self.has_room(line):
                await self._room.park()
                continue
            tracked = _Tracked(line)
            self._add(tracked, len(line))
            await tracked.ended.wait()
            if tracked.was_written:
                return True
        return False

    def withdraw(self) -> None:
        """Stop the source, and mark the end of its lines. The feed stays open, so that they can be answered."""
        if not (self.is_withdrawn or self._closed):
            self.is_withdrawn = True
            self.detach()
            line = self.form.encode(WithdrawnLine())
            self._add(line, len(line))
            self._room.unpark_all()

    def close(self, last: bytes = b"") -> None:
        """Take no more lines after ``last``."""
        if not self._closed:
            if last:
                self._lines.append(last)
                self._bytes += len(last)
            self._closed = True
            self._wake.unpark_all()
            self._room.unpark_all()

    def end(self) -> None:
        """Close, and give up the lines that the reader did not get."""
        self.close()
        self.detach = ignore
        for line in [*self._writing, *self._lines]:
            if isinstance(line, _Tracked):
                line.end(was_written=False)
        self._writing.clear()

    def written(self) -> None:
        """Note that the lines which `take` returned are in the reader's socket."""
        for line in self._writing:
            line.end(was_written=True)
        self._writing.clear()

    async def take(self) -> bytes:
        """Wait for lines, and return up to about 256 KiB of them; b"" at the end."""
        while not self._lines:
            if self._closed:
                return b""
            await self._wake.park()
        batch: list[bytes] = []
        if self._lagged:
            batch.append(self.form.encode({"lagged": self._lagged}))
            self._lagged = 0
        size = 0
        while self._lines and size < _BATCH_BYTES:
            line = self._lines.popleft()
            if isinstance(line, _Tracked):
                self._writing.append(line)
                line = line.line
            size += len(line)
            batch.append(line)
        self._bytes -= size
        if self._room:
            self._room.unpark_all()
        return b"".join(batch)


class SubscriptionRegistry:
    """All the subscriptions of a daemon: counted, bounded, and ended together."""

    def __init__(self, bounds: ControlBounds, counts: Counter[str]) -> None:
        self._bounds = bounds
        self._counts = counts
        self._open: dict[LineQueue, str] = {}
        self._presences: dict[LineQueue, None] = {}
        self._by_feed_id: dict[str, dict[LineQueue, None]] = {}
        self._is_over = False

    def open(self, kind: str, form: LineFormat = NDJSON) -> LineQueue:
        """Return a queue for a new reader. Raises :class:`Problem` D3008 when there are too many, D3006 when the daemon
        stops."""
        if self._is_over:
            raise Problem("D3006", "the daemon is stopping")
        if len(self._open) >= self._bounds.subscriptions_max:
            self._counts["subscriptions_refused"] += 1
            raise Problem(
                "D3008",
                f"{len(self._open)} subscriptions and handlers are open, which is the limit: close some, or raise "
                "control_subscriptions_max in [limits]",
            )
        name = f"lagged_{kind}"

        def on_lagged() -> None:
            self._counts[name] += 1

        queue = LineQueue(self._bounds.subscription_items_max, self._bounds.subscription_bytes_max, on_lagged, form)
        self._open[queue] = kind
        return queue

    def open_presence(self) -> LineQueue:
        """Return a queue that carries no line but a last one. Its caller bounds their number, so it counts as no
        subscription. Raises :class:`Problem` D3006 when the daemon stops."""
        if self._is_over:
            raise Problem("D3006", "the daemon is stopping")
        queue = LineQueue(0, 0, ignore)
        self._presences[queue] = None
        return queue

    def name(self, queue: LineQueue, feed_id: str | None) -> None:
        """Record the id, if any, by which the reader of an open queue can `withdraw` it."""
        queue.feed_id = feed_id
        if feed_id is not None:
            self._by_feed_id.setdefault(feed_id, {})[queue] = None

    def withdraw(self, feed_id: str) -> None:
        """See `LineQueue.withdraw`. Raises :class:`Problem` D5011."""
        queues = list(self._by_feed_id.get(feed_id, ()))
        if not queues:
            raise Problem("D5011", f"no feed {feed_id[:40]!r} is open")
        for queue in queues:
            queue.withdraw()

    def forget(self, queue: LineQueue) -> None:
        """Forget the queue of a reader that is gone."""
        self._open.pop(queue, None)
        self._presences.pop(queue, None)
        if queue.feed_id is not None:
            namesakes = self._by_feed_id.get(queue.feed_id, {})
            namesakes.pop(queue, None)
            if not namesakes:
                self._by_feed_id.pop(queue.feed_id, None)
        queue.end()

    async def bound_memory(self) -> None:
        """Cut off the fullest readers whenever all buffers together hold too much, until cancelled."""
        while True:
            await trio.sleep(_MEMORY_CHECK_S)
            sizes = {queue: size for queue in self._open if (size := queue.held_bytes)}
            over = sum(sizes.values()) - self._bounds.subscriptions_bytes_max
            for queue in sorted(sizes, key=sizes.__getitem__, reverse=True) if over > 0 else ():
                if over > 0 and queue.response is not None:
                    over -= sizes[queue]
                    self._counts["subscriptions_cut_off"] += 1
                    queue.response.cancel()

    def by_kind(self) -> dict[str, int]:
        """Return the number of open subscriptions by kind."""
        return dict(Counter(self._open.values()))

    def end_all(self) -> None:
        """End all subscriptions, and take no new ones: the daemon stops."""
        self._is_over = True
        for queue in [*self._open, *self._presences]:
            queue.close(queue.form.encode({"error": problem_of(Problem("D3006", "the daemon is stopping"))}))


class LinesResponse:
    """The answer of a subscription: 200, then lines until the queue or the client ends; then ``on_end`` runs once."""

    def __init__(self, queue: LineQueue, on_end: Callable[[], None]) -> None:
        self._queue = queue
        self._on_end = on_end

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            pieces_written: Callable[[], int] = scope["extensions"][PIECES_WRITTEN]
            await send(feed_head(self._queue.form))
            self._queue.send_now = scope["extensions"].get(SEND_NOW)
            with trio.CancelScope() as self._queue.response:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(cancel_on_disconnect, receive, nursery.cancel_scope)
                    while lines := await self._queue.take():
                        before = pieces_written()
                        await self._queue.send_counted(send, lines)
                        if pieces_written() > before:
                            self._queue.written()
                    nursery.cancel_scope.cancel()
                await send({"type": "http.response.body", "body": b"", "more_body": False})
        finally:
            self._on_end()


def feed_head(form: LineFormat = NDJSON) -> Message:
    """Return the beginning of an answer of lines."""
    headers = [(b"content-type", form.content_type.encode()), (b"cache-control", b"no-store")]
    headers.append((b"x-accel-buffering", b"no"))  # nginx would hold the lines back
    return {"type": "http.response.start", "status": 200, "headers": headers, FEED_FORM: form}


async def cancel_on_disconnect(receive: Receive, scope: trio.CancelScope) -> None:
    """Wait until the client hangs up, then cancel."""
    while (await receive())["type"] == "http.request":
        pass
    scope.cancel()
