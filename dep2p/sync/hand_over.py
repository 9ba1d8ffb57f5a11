"""Messages that a thread hands to the event loop without waiting for it each time."""

import asyncio
import contextlib
import logging
import queue
import threading
from collections import deque
from collections.abc import Iterable
from typing import Final, Self

import anyio

from dep2p.base.system.signals import catch_termination
from dep2p.client.link.blocking_shell import SIGNAL_CHECK_S
from dep2p.client.publish_buffer import Options, PublishBuffer
from dep2p.sync.loop_thread import LoopThread
from dep2p.sync.waits import HANDLER_RUN, LoopCall

_logger = logging.getLogger("dep2p.client")
_ITEMS_MAX: Final = 1_024
_BYTES_MAX: Final = 262_144
_PUMPED_ITEMS_MAX: Final = 64
_LAST_MESSAGES_S: Final = 2.0


class PublishHandOver:
    """The threads' side of a `PublishBuffer`, with the same `add` and `make_room`. It needs no lock: a deque's ends are
    atomic, and its bound in bytes may be approximate."""

    def __init__(self, thread: LoopThread, buffer: PublishBuffer) -> None:
        self._thread = thread
        self._buffer = buffer
        self._messages: deque[tuple[object, str, bytes, Options]] = deque()
        self._bytes = 0
        self._will_move = self._delays_sigterm = False
        self._moving = asyncio.Lock()

    @property
    def is_busy(self) -> bool:
        """Whether messages are here, in the buffer or with the daemon."""
        return bool(self._messages) or self._buffer.is_busy

    # In a program's thread

    def add(self, topic: str, body: bytes, options: Options) -> bool:
        """Take a message. Returns False when the caller must `make_room`. Raises the error of an earlier message."""
        sender = HANDLER_RUN.get() or threading.current_thread()
        self._buffer.raise_failure_of(sender)
        if not self._delays_sigterm:
            self._delay_sigterm()
        self._messages.append((sender, topic, body, options))
        self._bytes += len(body)
        if self._thread.root.group is None:
            raise self._thread.end_error()
        if not self._will_move:
            self._will_move = True
            try:
                self._thread.spawn(self.move, refuse=lambda: None)
            except BaseException:  # Ctrl-C: the next message must wake the loop
                self._will_move = False
                raise
        return len(self._messages) < _ITEMS_MAX and self._bytes < _BYTES_MAX

    def _delay_sigterm(self) -> None:
        """Wait for the loop this once, or a signal right after the first message would find nothing to wait for."""

        async def delay() -> None:
            assert self._thread.background is not None
            self._thread.background.drain_at_sigterm()

        if not self._thread.is_current:
            self._thread.call(delay)
            catch_termination()
            self._delays_sigterm = True

    async def make_room(self) -> None:
        """Block until the loop has taken the messages."""
        self._thread.call(self.move)

    # In the loop

    async def move(self) -> None:
        """Move all messages into the buffer."""
        async with self._moving:
            self._will_move, self._bytes = False, 0
            for _ in range(len(self._messages)):
                has_room = self._add_first()
                self._messages.popleft()
                if not has_room:
                    await self._buffer.make_room()

    def _add_first(self) -> bool:
        try:
            return self._buffer.add_from(*self._messages[0])
        except Exception as error:  # its headers cannot be encoded
            self._buffer.fail(self._messages[0][0], error, 1)
            return True

    async def flush(self) -> None:
        """Do as `PublishBuffer.flush`, for the messages that are here too."""
        await self.move()
        await self._buffer.flush()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        try:
            if kind is None:
                await self.flush()
            elif issubclass(kind, Exception):
                with anyio.move_on_after(_LAST_MESSAGES_S):
                    await self.move()
        finally:
            if self._messages:
                _logger.warning("%d buffered messages were not published: the client was closed", len(self._messages))


class PumpedItems:
    """An async iterator over a program's iterable. The caller's own thread reads that, as a database cursor demands."""

    def __init__(self, thread: LoopThread, items: Iterable[object]) -> None:
        self._thread = thread
        self._items = iter(items)
        self._queue: queue.Queue[object] = queue.Queue(_PUMPED_ITEMS_MAX)
        self._added = asyncio.Event()

    def pump(self, call: LoopCall) -> None:
        """Hand the items over until they or the call end."""
        item: object = None
        while not (isinstance(item, Exception) or self._is_over(call)):
            try:
                item = next(self._items)
            except StopIteration:
                item = StopAsyncIteration()
            except Exception as error:  # the call raises it, after the items before it
                item = error
            self._put(bytes(item) if type(item) is bytearray or type(item) is memoryview else item, call)

    def _is_over(self, call: LoopCall) -> bool:
        return call.over.is_set or self._thread.ended.is_set

    def _put(self, item: object, call: LoopCall) -> None:
        while not self._is_over(call):
            with contextlib.suppress(queue.Full):
                self._queue.put(item, timeout=SIGNAL_CHECK_S)
                self._thread.soon(self._added.set)
                return

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> object:
        while self._queue.empty():
            self._added.clear()
            await self._added.wait()
        item = self._queue.get_nowait()
        if isinstance(item, Exception):
            raise item
        return item
