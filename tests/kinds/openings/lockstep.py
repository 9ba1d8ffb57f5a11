"""Runs a blocking client, with its real threads and its asyncio loop, on the virtual clock of a run of trio.

Trio's clock jumps when no task can run. Here trio also waits until no thread can: each wait of a thread is replaced by
one whose condition trio can test.
"""

import asyncio
import contextlib
import math
import threading
from collections import deque
from types import SimpleNamespace
from unittest.mock import patch

import outcome
import trio

from dep2p.client.link.asyncio_shell import AsyncioLink
from dep2p.embedded.pipe import Pipe
from dep2p.sync import loop_thread, waits


class Lockstep(trio.abc.Instrument):
    def __init__(self):
        self.time = trio.lowlevel.current_clock().current_time
        self._token = trio.lowlevel.current_trio_token()
        self._changed = threading.Condition()
        self._running = 0
        self._parked = {}
        self._is_over = False
        self._alarm, self._alarm_s = trio.CancelScope(), math.inf

    def before_io_wait(self, timeout):
        with self._changed:
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._running and not any(each() for each in self._parked.values()))

    def wait(self, is_ready):
        """Block the calling thread until ``is_ready()``."""
        with self._changed:
            self._parked[threading.get_ident()] = is_ready
            self._count(-1)
            self._changed.wait_for(lambda: self._is_over or is_ready())
            del self._parked[threading.get_ident()]
            self._count(1)
        if not is_ready():
            raise SystemExit  # the test is over

    def _count(self, change):
        with self._changed:
            self._running += change
            self._changed.notify_all()

    def _thread(self, target, args=(), **options):
        def run():
            try:
                with contextlib.suppress(SystemExit):
                    target(*args)
            finally:
                self._count(-1)

        self._count(1)
        return threading.Thread(target=run, **options)

    def _queue_class(self):
        lockstep = self

        class Queue(deque):
            put, __hash__, __eq__ = deque.append, object.__hash__, object.__eq__

            def get(self):
                lockstep.wait(self.__len__)
                return self.popleft()

        return Queue

    def _wait_for_latch(self, latch, until_s=math.inf, unless=None):
        """The loop's timers end each call at its deadline, so this wait needs no alarm of its own."""
        self.wait(lambda: latch.is_set or (unless is not None and unless.is_set) or self.time() >= until_s)
        return latch.is_set

    def _run_in_trio(self, function, *arguments, trio_token):
        results = []

        async def run():
            results.append(await outcome.acapture(function, *arguments))

        trio_token.run_sync_soon(trio.lowlevel.spawn_system_task, run)
        self.wait(lambda: results)
        return results[0].unwrap()

    def _loop_class(self):
        lockstep = self

        class Loop(loop_thread._EventLoop):
            def time(self):
                return lockstep.time()

            def _run_once(self):
                due_s = self._scheduled[0].when() if self._scheduled else math.inf
                if not (self._ready or self._stopping):
                    lockstep._token.run_sync_soon(lockstep._set_alarm, due_s)
                    lockstep.wait(lambda: self._ready or self.time() >= due_s)
                    self.call_soon(int)  # so that the selector does not wait
                super()._run_once()

        return Loop

    async def run_asyncio(self, main):
        """Run a program under asyncio in a thread, and return its outcome."""
        results, ended = [], trio.Event()

        def run():
            with asyncio.Runner(loop_factory=self._loop_class()) as runner:
                results.append(outcome.capture(runner.run, main()))
            self._token.run_sync_soon(ended.set)

        self._thread(run, daemon=True).start()
        await ended.wait()
        return results[0]

    def _set_alarm(self, at_s):
        self._alarm.deadline = self._alarm_s = at_s

    async def _ring(self):
        """Make trio's clock stop at the next timer of asyncio."""
        while True:
            with trio.CancelScope(deadline=self._alarm_s) as self._alarm:
                await trio.sleep_forever()
            if self._alarm_s <= self.time():
                self._alarm_s = math.inf

    @contextlib.asynccontextmanager
    async def installed(self):
        threads = SimpleNamespace(
            Thread=self._thread, get_ident=threading.get_ident, current_thread=threading.current_thread
        )
        queues = SimpleNamespace(SimpleQueue=self._queue_class())
        replacements = {
            "dep2p.sync.loop_thread._EventLoop": self._loop_class(),
            "dep2p.sync.loop_thread.threading": threads,
            "dep2p.sync.handler_threads.threading": threads,
            "dep2p.sync.handler_threads.queue": queues,
            "dep2p.sync.waits.time": SimpleNamespace(monotonic=self.time),
            "tests.kinds.openings.program.threading": threads,
            "tests.kinds.openings.program.queue": queues,
            "trio.from_thread.run": self._run_in_trio,
        }
        with contextlib.ExitStack() as stack:
            for name, replacement in replacements.items():
                stack.enter_context(patch(name, replacement))
            stack.enter_context(
                patch.object(waits.ThreadLatch, "wait", lambda *given, **named: self._wait_for_latch(*given, **named))
            )
            trio.lowlevel.add_instrument(self)
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._ring)
                    yield
                    nursery.cancel_scope.cancel()
            finally:
                trio.lowlevel.remove_instrument(self)
                self._is_over = True
                self._count(0)


class LinkToTrio(AsyncioLink):
    """A link from an asyncio loop to a daemon in another thread, which runs trio."""

    has_heartbeats = False

    def __init__(self, connect, token, timeout_s):
        super().__init__(b"", timeout_s)
        self._serve, self._in_trio = connect, token.run_sync_soon
        self._pipe = Pipe(SimpleNamespace(on_data=self._arrive), lambda: self._in_trio(self._pipe.flush))

    def _arrive(self, data):
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self.on_data, data)

    async def _connect(self, address):
        def connect():
            try:
                self._serve(self._pipe)
            except ConnectionError:
                self._arrive(b"")

        self._in_trio(connect)

    def _write(self, data):
        self._in_trio(self._pipe.send, data)

    def _disconnect(self):
        super()._disconnect()
        self._in_trio(self._pipe.close)
