"""The engine's main loop: one task commits, delivers and reads. Changes that come during a commit are in the next
one."""

import copy
import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import trio

from dep2p.base.concurrency.contained import run_contained
from dep2p.errors import Dep2pError, NotOwnerError, ProtocolError, StoreError, StreamClosedError
from dep2p.node.queues.access import Rights
from dep2p.node.queues.broker.awaited_repairs import AwaitedRepairs
from dep2p.node.queues.broker.pending_changes import PendingChange, PendingChanges
from dep2p.node.queues.broker.waiting_publishes import WaitingPublishes
from dep2p.node.queues.trace_events import TracedQueues
from dep2p.node.tracing.event_log import TraceLog
from dep2p.protocols.queues.partition_log import Read
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.protocols.queues.registry.changes import Plan
from dep2p.protocols.queues.registry.registry import QueueRegistry
from dep2p.storage.queue_commit import QueueCommit
from dep2p.storage.queue_store import QueueStore, open_and_load
from dep2p.storage.wall_clock import WallClock

logger: logging.Logger = logging.getLogger("dep2p.queues")

_BUSY_ITEMS: Final = 16
_PUBLISHERS_BACK_S: Final = 0.01
"""After a commit of that many messages, results that nobody awaits wait this long to share the next publish's."""
_RETRY_S: Final = 0.5
"""The pause after a store has failed to read."""
_STILL_DUE_S: Final = 0.005
"""A delayed message stays due until the running commit ends. Meanwhile the timer pauses for this long."""
_PACE_S: Final = 0.05
"""The minimum pause of a publisher that hits its queue's rate limit."""
_SWEEP_S: Final = 1.0
_LOOK_AT_DEADLINES_S: Final = 0.02


class _Flush:
    """A caller that waits until earlier changes are durable."""

    __slots__ = ("done", "error")

    def __init__(self) -> None:
        self.done = trio.Event()
        self.error: Exception | None = None


class CommitLoop:
    """A registry of queues, bound to a store and to time.

    Everything but `run` may be called while `run` runs in another task of the same trio thread.
    """

    def __init__(
        self,
        store: QueueStore,
        registry: QueueRegistry,
        rights: Rights | None,
        on_lost: Callable[[Dep2pError], None],
        collect: Callable[[], None],
        on_unwritable: Callable[[StoreError], None],
    ) -> None:
        """``on_lost`` is called when another node owns the store. ``collect`` adds waiting publishes.
        ``on_unwritable`` is called when only a restart can make the store work again."""
        self.store = store
        self.registry = registry
        self.commits: QueueCommit = QueueCommit(
            store,
            self,
            before=self._before,
            after=self._after,
            is_busy=lambda: bool(registry.out or registry.awake),
            may_wait_until=self._may_wait_until,
            on_lost=on_unwritable,
        )
        self._publishers_due_s = -math.inf
        self._rights = rights
        self._on_lost = on_lost
        self._collect = collect
        self.read_problem: str = ""
        """The reason why messages cannot be read now, human-readable; "" when they can."""
        self.lost: Dep2pError | None = None
        """The reason why this engine has ended: another node owns the store."""
        self.nursery: trio.Nursery | None = None
        """The nursery of its tasks, while it runs."""
        self.is_closing: bool = False
        self.repairs: AwaitedRepairs = AwaitedRepairs()
        self.room: WaitingPublishes = WaitingPublishes(self._paced_until)
        self._durable: list[Callable[[], None]] = []
        """Callbacks to run when all changes so far are durable."""
        self._flushes: list[_Flush] = []
        self._waiting_for: dict[int, tuple[list[Callable[[], None]], list[_Flush]]] = {}
        """The same callbacks, for the batch that is being written."""
        self._clock_s: Callable[[], float] = trio.current_time
        self._wall_clock = WallClock()
        self._timer = trio.CancelScope()
        self._sweep_s = float("-inf")
        """The earliest time of the next sweep."""
        self._changes = PendingChanges()
        self._is_changes_turn = False

    def trace_to(self, log: TraceLog | None) -> None:
        """Write events to this trace from now on; None ends that."""
        self.registry.trace = None if log is None else TracedQueues(log)

    # Life

    async def open(self, definitions: dict[str, bytes] | None = None) -> None:
        """See `QueueEngine.open`."""
        if definitions is None:
            definitions = await self.commits.open(partial(open_and_load, self.store))
        try:
            self._restore(definitions)
        except (ProtocolError, ValueError) as error:
            await self.commits.open(self.store.close)
            raise StoreError(
                f"the queues in {self.store.location} are damaged: {error}. Nothing was changed: "
                "restore a backup. To start empty, move them away and run `dep2p verify --accept-missing`"
            ) from error

    def start_empty(self, nursery: trio.Nursery | None) -> None:
        """See `QueueEngine.start_empty`."""
        if nursery is None:
            self.is_closing = True
            return
        self._restore({})
        self.nursery = nursery  # until `run` has its own
        nursery.start_soon(self.run)

    def _restore(self, definitions: dict[str, bytes]) -> None:
        self.registry.at(self.wall_us())
        self.registry.restore(definitions)
        if self._rights is not None:
            self._rights.restore(definitions)
            self._rights.save = self._define

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Commit, deliver and read until cancelled."""
        try:
            self._clock_s = trio.lowlevel.current_clock().current_time
            async with trio.open_nursery() as nursery:
                self.nursery = nursery
                nursery.start_soon(self._commit)
                task_status.started()
                try:
                    await self._keep_time()
                finally:
                    self.nursery = None  # it takes no new tasks while it closes
        finally:
            self._collect()
            self.is_closing = True

    async def _commit(self) -> None:
        try:
            await self.commits.run()
        except NotOwnerError as error:
            self.lose(error)  # before anything is cancelled, so that all waiters get the reason
            raise

    async def aclose(self) -> None:
        """Write the pending changes after `run`, and close the store. Idempotent."""
        self.is_closing = True
        self.room.admit_all()
        await self.commits.aclose()
        self._changes.refuse(StreamClosedError("the queues are closed"))

    def lose(self, error: Dep2pError) -> None:
        """End: another node owns the store. Nothing is written or delivered any more, and all waiters get the error."""
        self.is_closing = True
        self.lost = error
        self._collect()
        for flush in [*self._flushes, *(each for _calls, flushes in self._waiting_for.values() for each in flushes)]:
            flush.error = error
            flush.done.set()
        self._flushes.clear()
        self._waiting_for.clear()
        self._durable.clear()
        self.registry.out.clear()
        self.registry.refuse(error)
        self._changes.doubt(error)
        self._changes.refuse(error)
        if self._rights is not None:
            self._rights.save = lambda _key, _value: None
        self.room.admit_all()
        self._on_lost(error)

    def require_open(self) -> None:
        """Raises StreamClosedError, or the error that ended the engine."""
        if self.lost is not None:
            raise copy.copy(self.lost)
        if self.is_closing:
            raise StreamClosedError("the queues are closed")

    async def call[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Run a function in the store's thread, after the work that is there."""
        return await self.commits.read(lambda: function(*arguments))

    def now(self) -> float:
        """Return the time that deadlines use: trio's clock, in seconds."""
        return trio.current_time()

    def wall_us(self) -> int:
        """Unix microseconds that follow a step of the machine's clock only when it has lasted a minute."""
        return self._wall_clock.unix_us(self._clock_s())

    # Time

    async def _keep_time(self) -> None:
        now: float | None = None
        while True:
            deadline = self.registry.next_deadline()
            if deadline is not None and now is not None and deadline <= now:
                deadline = now + _STILL_DUE_S
            deadline = min(math.inf if deadline is None else deadline, self.room.retry_at_s)
            if self.registry.aging:
                deadline = min(deadline, self._sweep_s)
            with trio.CancelScope(deadline=deadline) as self._timer:
                await trio.sleep_forever()
            now = trio.current_time()
            self.registry.on_deadline(now, self.wall_us())
            if now >= self.room.retry_at_s:
                self.room.admit_all()
            if now >= self._sweep_s:
                self._sweep_s = now + _SWEEP_S
                self._read_soon(self.registry.sweep(self.wall_us()))
            if self.registry.has_changes or self.registry.awake:
                self.commits.kick()
            await trio.lowlevel.checkpoint()

    def _paced_until(self, queue: Queue) -> float:
        """Return when to retry the publishes that wait for a queue's rate limit, and wake the timer by then."""
        if not queue.pace.limits.publish_per_s:
            return math.inf
        self._look_at_deadlines()
        return trio.current_time() + max(_PACE_S, queue.pace.wait_s(self.wall_us() / 1e6))

    def changed(self) -> None:
        """Wake the loop: there may be changes to commit or messages to deliver."""
        self.commits.kick()

    # For the group commit

    def _before(self) -> None:
        # Here, too, and not only after the commit: consumers work while the next batch is written.
        self.registry.deliver()
        reads = self.registry.pump(trio.current_time(), self.wall_us())
        if reads:
            self._read_soon(reads)
        self._look_at_deadlines()  # here, too: messages that became deferred by being read need no commit

    def _look_at_deadlines(self) -> None:
        # Deadlines may have moved earlier. Check them soon, but not after each of thousands of commits a second.
        soon = trio.current_time() + _LOOK_AT_DEADLINES_S
        if self._timer.deadline > soon:
            self._timer.deadline = soon

    def _after(self) -> None:
        self._look_at_deadlines()
        self.registry.freed.clear()
        if self.room:
            self.room.admit_all()

    @property
    def has_changes(self) -> bool:
        """See `BatchOwner`."""
        self._collect()
        return bool(self._durable or self._flushes or self._changes.waiting or self.registry.has_changes)

    def _may_wait_until(self) -> float:
        self._collect()
        is_awaited = self._durable or self._flushes or self._changes.waiting or self.room
        return -math.inf if is_awaited or self.registry.has_urgent_changes else self._publishers_due_s

    def take_changes(self, *, with_publishes: bool = True) -> StoreBatch:
        """See `BatchOwner`."""
        # Alternate, so that neither a stream of changes nor a batch that keeps failing starves the other kind.
        is_turn, self._is_changes_turn = self._is_changes_turn, bool(self._changes.waiting)
        if is_turn and self._changes.waiting:
            self._is_changes_turn = False
            return self._changes.take()
        if self.registry.awake and not (self.registry.out or self.registry.has_urgent_changes):
            self._before()  # a result and the delivery that it makes room for then share this commit
        batch = self.registry.take_changes(with_publishes=with_publishes)
        self._waiting_for[id(batch)] = self._durable, self._flushes
        self._durable, self._flushes = [], []
        return batch

    def committed(self, batch: StoreBatch) -> None:
        """See `BatchOwner`."""
        if batch is self._changes.batch:
            self._changes.committed()
            self.commits.kick()
            return
        durable, flushes = self._waiting_for.pop(id(batch))
        self.registry.committed(batch, hold=True)
        if len(batch.appends) >= _BUSY_ITEMS and self.store.is_durable:
            self._publishers_due_s = trio.current_time() + _PUBLISHERS_BACK_S
        for call in durable:
            try:
                call()
            except Exception:  # an error of one waiter must not end the commits of all queues
                logger.exception("could not tell a caller that its results are committed")
        for flush in flushes:
            flush.done.set()
        if self.registry.awake or self.registry.out:
            self.commits.kick()

    def failed(self, batch: StoreBatch, error: Exception, *, publishes: Sequence[int] | None = None) -> None:
        """See `BatchOwner`."""
        if batch is self._changes.batch:
            self._changes.failed(error)
            return
        durable, flushes = self._waiting_for.pop(id(batch))
        self._durable[:0] = durable
        if batch.groups:
            self._flushes[:0] = flushes  # without the publishes it may pass
        else:
            self._fail_flushes(flushes, error)
        self.registry.failed(batch, error, publishes=publishes)

    def uncertain(self, batch: StoreBatch, error: Exception) -> None:
        """See `BatchOwner`."""
        self._fail_flushes(self._flushes, error)
        if batch is self._changes.batch:
            self._changes.doubt(error)
        else:
            self._fail_flushes(self._waiting_for[id(batch)][1], error)
            self.registry.uncertain(batch, error)

    def refuse(self, error: StoreError) -> None:
        """See `BatchOwner`."""
        self._collect()
        self._fail_flushes(self._flushes, error)
        self.registry.refuse(error)
        self._changes.refuse(error)

    @staticmethod
    def _fail_flushes(flushes: list[_Flush], error: Exception) -> None:
        for flush in flushes:
            flush.error = error
            flush.done.set()
        flushes.clear()

    def _read_soon(self, reads: Sequence[Read]) -> None:
        nursery = self.nursery
        for read in reads:
            if nursery is None:
                self._unread(read)
            else:
                nursery.start_soon(run_contained, partial(self._read, read), "reading stored messages")

    async def _read(self, read: Read) -> None:
        try:
            rows = await self.repairs.read(partial(self.call, self._scan, read))
        except StoreError as error:
            if self.read_problem != str(error):  # it is tried twice a second
                self.read_problem = str(error)
                logger.error("cannot read messages: %s", error)
            await trio.sleep(_RETRY_S)
            self._unread(read)
        else:
            self.read_problem = ""
            for damage in self.registry.loaded(read, rows):
                logger.error("%s and was dropped: the others are delivered. Check the disk", damage)
        self.commits.kick()

    def _scan(self, read: Read) -> list[MessageRow]:
        return read.rows_of(self.store)

    def _unread(self, read: Read) -> None:
        """Request a page that could not be read again, the next time its channels are checked."""
        for queue in self.registry.queues.values():
            log = queue.logs.get(read.partition)
            if log is not None:
                log.wanted = 0
                for channel in queue.channels.values():
                    channel.wake()

    async def flush(self) -> None:
        """Return when all changes until now are durable, except publishes, whose callers wait themselves.

        Raises StoreError when a write fails now; the loop tries it again.
        """
        self.require_open()
        flush = _Flush()
        self._flushes.append(flush)
        self.commits.kick()
        await flush.done.wait()
        if isinstance(flush.error, NotOwnerError):
            raise copy.copy(flush.error)
        if flush.error is not None:
            raise StoreError(str(flush.error)) from flush.error

    async def change[T](self, namespace: str, name: str, plan: Plan[T]) -> T:
        """Commit a change of a queue, then make it in memory.

        Raises what the plan raises, and StoreError: nothing has changed then. After StoreUnknownError, memory follows
        the store when that is back.
        """
        self.require_open()
        change = PendingChange((namespace, name), plan)
        self._changes.waiting.append(change)
        self.commits.kick()
        return await change.wait()

    def when_durable(self, call: Callable[[], None]) -> None:
        """Call when all changes until now, except publishes, are durable."""
        self._durable.append(call)
        self.commits.kick()

    def _define(self, key: str, value: object | None) -> None:
        self.registry.define(key, value)
        self.commits.kick()
