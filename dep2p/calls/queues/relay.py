"""The relay of an app's outbox: see `dep2p.calls.app_outbox.app_outbox`."""

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Sequence
from concurrent.futures import wait
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, Self

from dep2p.base.concurrency.exception_groups import unwrap_single
from dep2p.calls.app_outbox.away_shards import AwayShard, OutboxRefusal, OutboxRelayBatch
from dep2p.calls.app_outbox.database_thread import DatabaseThread
from dep2p.calls.app_outbox.relay_database import AppOutboxDatabase
from dep2p.calls.queues.async_library import AsyncLibrary, Signal, TaskGroup
from dep2p.calls.queues.missing_queues import MissingQueues, OutboxRelayBroker
from dep2p.calls.queues.relay_flow import AppOutboxWork, OutboxRelayFlow
from dep2p.errors import Dep2pError, QueueFullError, StoreLockedError, StreamClosedError
from dep2p.protocols.timing.backoff import Backoff

RELAY_RETRY: Final = Backoff(0.1, 10.0)
"""Delays between the tries of a relay."""
_WHOLE_TRIES: Final = 5
"""After so many tries, which take three seconds, a batch goes to a full queue row by row."""
_WAIT_S: Final = 0.25
"""How often a wait for the database checks for cancellation."""
_SILENT_S: Final = 10.0
_CLOSE_S: Final = 2.0
_STAND_BY_S: Final = 5.0
"""How often a replaced relay looks whether its outbox is free again."""


class BaseOutboxRelay:
    """An outbox relay, created by ``queues.relay(…)``. It runs until its ``async with`` block ends."""

    def __init__(
        self, library: AsyncLibrary, broker: OutboxRelayBroker, address: str | Path, *, table: str, poll_s: float
    ) -> None:
        if not 0.001 <= poll_s <= 3_600:
            raise ValueError(f"poll_s is {poll_s}: it must be from 0.001 to 3,600")
        self._library = library
        self._database = AppOutboxDatabase(address, table)
        self._missing = MissingQueues(library, broker, self._database.missing, self._readmit)
        work = AppOutboxWork(self._set_apart, self._divide, self._send_to, self._missing.readmits, self._hold)
        self._flow = OutboxRelayFlow(broker, work)
        self.counts: Counter[str] = self._flow.counts
        """Counters: ``published`` (including batches repeated after a crash), ``refused``, ``failed``, and
        ``redirected`` (messages that were reassigned to another node of a distributed queue)."""
        self._poll_s = poll_s
        self._thread = DatabaseThread()
        self._limiter = self._library.limiter(1)
        self._wake = self._library.event()
        self._flushes: list[Signal] = []
        self._ended: Dep2pError | None = None

    @property
    def problem(self) -> str:
        """A human-readable reason why the relay is making no progress; "" while it is working."""
        return self._flow.problem

    def wake(self) -> None:
        """Poll the outbox now; call this after the app has committed."""
        self._wake.set()

    async def flush(self) -> None:
        """Wait until every message committed before this call has left the outbox, except refused ones.

        Raises StoreLockedError while a newer relay has the outbox, and StreamClosedError if this relay's block
        has ended or ends during the wait.
        """
        is_over = self._library.event()
        if self._ended is None:
            self._flushes.append(is_over)
            self.wake()
            await is_over.wait()
            if is_over not in self._flushes:
                return
        if self._ended is not None:
            raise self._ended.with_traceback(None)

    @asynccontextmanager
    async def working(self) -> AsyncGenerator[Self]:
        """Publish committed messages while the block runs; the next relay publishes the rest."""
        self._thread.start()
        try:
            await self._call(self._database.open)
            with unwrap_single():
                async with self._library.task_group() as group:
                    group.start_soon(self._run, group)
                    yield self
                    group.cancel_scope.cancel()
        finally:
            self._end(StreamClosedError("the relay has stopped: what is left in the outbox waits for the next relay"))
            closed = self._thread.submit(self._database.release)
            self._thread.end()
            try:
                with self._library.cancel_scope(shield=True):
                    await self._library.in_thread(wait, [closed], _CLOSE_S, limiter=self._limiter)
            finally:
                self._database.is_abandoned = not closed.done()

    async def _run(self, group: TaskGroup) -> None:
        done: OutboxRelayBatch | None = None
        failures = 0
        while True:
            self._wake = self._library.event()
            flushes = len(self._flushes)  # a later one may be about a later message
            try:
                await self._missing.look()
                batch = await self._call(self._database.step, done)
                done = None
                for shard in (away := self._database.away):
                    if not shard.is_tried:
                        shard.is_tried = True
                        group.start_soon(self._try_shard, shard)
                if batch is None:
                    self._flushed(0 if away else flushes)
                    self._flow.note_progress(away)
                    failures = 0
                    with self._library.move_on_after(self._poll_s):
                        await self._wake.wait()
                    continue
                done = await self._flow.publish(batch, away, has_waited=failures >= _WHOLE_TRIES)
                self._flow.note_progress(self._database.away)
                failures = 0
            except StoreLockedError as error:
                self._database.away = []  # the newer relay tries them
                await self._stand_by(error)
                done = None
                self._flow.forget_batches()
            except Exception as error:  # an error of the database's driver, of any class
                failures += 1
                if failures >= _WHOLE_TRIES or not isinstance(error, QueueFullError):  # not for each row's short wait
                    self._flow.report(f"the outbox is stalled: {type(error).__name__}: {error}")
                self.counts["failed"] += 1
                await self._library.sleep(RELAY_RETRY.after(failures))
                if not isinstance(error, Dep2pError):
                    await self._call(self._database.close)  # the next step connects again

    async def _try_shard(self, shard: AwayShard) -> None:
        """Try a shard until its rows can go on. It has a task of its own, since an attempt may wait for a timeout."""
        tries = 0
        while shard.outcome is None:
            tries += 1
            await self._library.sleep(RELAY_RETRY.after(tries))
            if shard not in self._database.away:
                return
            await self._flow.try_shard(shard)
        self.wake()

    async def _stand_by(self, error: StoreLockedError) -> None:
        """Return once this relay has the outbox again. Until then, `flush` raises ``error``."""
        while True:
            with suppress(Exception):  # an error of the database's driver, of any class
                if await self._call(self._database.take_back):
                    break
            self._flow.report(str(error))
            self._end(error)
            await self._library.sleep(_STAND_BY_S)
        if self._ended is not None:
            self._ended = None
            self._flushes.clear()

    def _end(self, error: Dep2pError) -> None:
        """Fail the pending calls of `flush` and later ones. The first reason is kept."""
        self._ended = self._ended or error
        for each in self._flushes:
            each.set()

    def _flushed(self, count: int) -> None:
        """Let the first ``count`` calls of `flush` return."""
        for each in self._flushes[:count]:
            each.set()
        del self._flushes[:count]

    async def _call[*Ts, T](self, function: Callable[[*Ts], T], *arguments: *Ts) -> T:
        call, waited_s = self._thread.submit(lambda: function(*arguments)), 0.0
        while True:
            await self._library.in_thread(wait, [call], _WAIT_S, limiter=self._limiter)
            if call.done():
                return call.result()
            waited_s += _WAIT_S
            if waited_s >= _SILENT_S and not self.problem:
                self._flow.report(
                    f"the outbox is stalled: its database has not answered for {_SILENT_S:g} s. Check the server, and "
                    "whether a transaction locks the outbox's tables"
                )

    async def _set_apart(self, batch: OutboxRelayBatch, refusal: OutboxRefusal) -> None:
        await self._call(self._database.set_apart, batch, refusal)

    async def _hold(self, batch: OutboxRelayBatch, why: str) -> None:
        await self._call(self._database.hold, batch, why)

    async def _readmit(self, queue: str) -> None:
        await self._call(self._database.readmit, queue)

    async def _divide(self, batch: OutboxRelayBatch) -> None:
        await self._call(self._database.divide, batch)

    async def _send_to(self, batch: OutboxRelayBatch, destinations: Sequence[str]) -> list[int]:
        return await self._call(self._database.send_to, batch, destinations)
