"""Group commit: changes that come while one batch is written are the next batch. One worker thread writes them.

The queues and reliable delivery use it. Reasons: docs/design/queue-stores.md.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol, Self

import trio

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.errors import NotOwnerError, StoreError, StoreFullError, StoreUnknownError
from dep2p.protocols.timing.backoff import Backoff
from dep2p.storage.calls import StoreCalls
from dep2p.storage.health import StoreHealth

logger: logging.Logger = logging.getLogger("dep2p.storage")

BACKOFF: Final = Backoff(first_s=0.1, max_s=5.0)
_SLOW_BUCKETS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)


class Batch(Protocol):
    """Changes that are written in one atomic step."""

    @property
    def is_empty(self) -> bool: ...

    @property
    def groups(self) -> Sequence[int]:
        """The number of rows of each message, or run of messages, that may fail without the others."""
        ...

    def part(self, positions: Sequence[int]) -> Self:
        """Return a batch with the groups at these positions, and nothing else."""
        ...


class BatchStore[B: Batch](Protocol):
    """Takes batches. Every method blocks and is called in one thread at a time."""

    @property
    def location(self) -> str: ...

    def commit(self, batch: B, /) -> None:
        """Write all of it, durable on return, or nothing. Raises StoreError."""
        ...

    def check(self, batch: B, /) -> None:
        """Raise what `commit` of the batch would raise; write nothing."""
        ...

    def close(self) -> None: ...


class BatchOwner[B: Batch](Protocol):
    """The owner of changes to write, such as `QueueRegistry`. Every method is called on the trio thread."""

    @property
    def has_changes(self) -> bool: ...

    def take_changes(self, *, with_publishes: bool = True) -> B:
        """Return all changes; without ``with_publishes`` no new messages."""
        ...

    def committed(self, batch: B, /) -> None: ...

    def uncertain(self, batch: B, error: Exception, /) -> None:
        """Tell the batch's callers that its outcome is not known yet. `committed` or `failed` follows when it is."""
        ...

    def refuse(self, error: StoreError) -> None:
        """Fail the callers whose changes are in no batch yet."""
        ...

    def failed(self, batch: B, error: Exception, /, *, publishes: list[int] | None = None) -> None:
        """Report that a batch was not written. ``publishes``: the positions of the groups to give up (all by default);
        the rest of the batch goes into the next one."""
        ...


class GroupCommit[B: Batch]:
    """Writes an owner's batches to its store, one after the other, in a worker thread of its own.

    ``before``: called before a batch is taken when there is nothing to write yet, and while one is written: what it
    changes is in the next. ``after``: called when one is done with. ``is_busy``: whether ``before`` has much to do.
    """

    def __init__(
        self,
        store: BatchStore[B],
        owner: BatchOwner[B],
        *,
        before: Callable[[], None] = lambda: None,
        after: Callable[[], None] = lambda: None,
        is_busy: Callable[[], bool] = lambda: False,
        may_wait_until: Callable[[], float] = lambda: -math.inf,
    ) -> None:
        self.store = store
        self.calls: StoreCalls = StoreCalls(store.location)
        self.health: StoreHealth = self.calls.health
        self.counters: Counter[str] = Counter()
        self.commit_seconds: Counter[float] = Counter()
        """Commits by upper bound of their seconds; the rest is under infinity."""
        self._may_wait_until = may_wait_until
        """Returns the time until which the present changes may wait for more. It is asked again after each kick."""
        self._owner = owner
        self._before = before
        self._after = after
        self._is_busy = is_busy
        self._sleeper = Sleeper()
        self.is_kicked: bool = False
        self._done = trio.Event()
        self._is_writing = False
        self._is_closed = False
        self._is_full = False
        self._doubtful: B | None = None
        """The batch that was being written when the store went away. It is retried before all others."""

    def kick(self) -> None:
        """Ask for a commit. Cheap: call it for every change."""
        if not self.is_kicked:
            self.is_kicked = True
            self._sleeper.wake()

    @trio.lowlevel.enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Write until cancelled; `aclose` writes the rest. Raises NotOwnerError when another node owns the store.

        Ctrl-C goes to the program's main task instead. Here it would drop a batch that was taken from its owner, or
        leave one to the thread while the store closes.
        """
        task_status.started()
        failures = 0
        while True:
            if not self.is_kicked and not self._is_due:  # changes by `before` need no kick
                await self._rest()
            self.is_kicked = False
            if not self._is_due:  # else it is called while that is written
                self._before()
            if not self._is_due:
                self._notify_done()
                continue
            if (until_s := self._may_wait_until()) > trio.current_time():
                await self._wait_for_more(until_s)
            if await self._write_one():
                failures = 0
                # Tasks that waited for the commit get a step each (in any order, hence two turns). Their publishes and
                # results go with the new deliveries into one commit instead of two.
                await trio.lowlevel.checkpoint()
                await trio.lowlevel.checkpoint()
            else:
                # Acknowledgements and attempts must not be lost, so they are retried forever.
                self.kick()
                failures += 1
                await trio.sleep(BACKOFF.after(failures))

    @property
    def is_prompt(self) -> bool:
        """Whether a `kick` takes effect at once: no call is in progress, and no retry is pending."""
        return not (self._is_writing or self.health.error or self.calls.is_busy)

    @property
    def _is_due(self) -> bool:
        return self._doubtful is not None or self._owner.has_changes

    async def _rest(self) -> None:
        """Wait until there are changes to write."""
        await self._sleeper.wait()

    async def _wait_for_more(self, until_s: float) -> None:
        with trio.move_on_at(until_s):
            while True:
                self._before()
                if self._may_wait_until() < until_s:
                    return
                self.is_kicked = False
                await self._sleeper.wait()

    async def _write_one(self) -> bool:
        owner = self._owner
        # On a full store, every second batch has only acknowledgements. Publishers that retry at once would otherwise
        # make every batch fail.
        is_alone, self._is_full = self._is_full, False
        batch, self._doubtful = self._doubtful or owner.take_changes(with_publishes=not is_alone), None
        self._is_writing = True
        started_s = trio.current_time()
        may_go_on = True
        error: StoreError | None = None
        if not batch.is_empty:
            try:
                await self._commit(batch)
            except StoreError as raised:
                error = raised
        if error is None:
            self._count(batch, started_s)
            owner.committed(batch)
            if batch.is_empty:
                self._before()
        elif isinstance(error, NotOwnerError):
            self.counters["commits_failed"] += 1
            self._is_writing = False
            owner.failed(batch, error)
            raise error
        else:
            self.counters["commits_failed"] += 1
            self._is_full = isinstance(error, StoreFullError) and not is_alone
            self._note_error(error)
            if isinstance(error, StoreUnknownError):
                self._doubtful = batch
                self.counters["commits_in_doubt"] += 1
                self._release_callers(batch, error)
                may_go_on = False
            else:
                may_go_on = await self._save_what_can_be(batch, error)
        self._is_writing = False
        self._after()
        if not self.is_kicked and not self._is_due:
            self._notify_done()
        return may_go_on

    def _note_error(self, error: StoreError) -> None:
        self.health.note_error(error, trio.current_time())

    def _release_callers(self, batch: B, error: StoreUnknownError) -> None:
        self._owner.uncertain(batch, error)
        self._refuse(str(error))

    def _refuse(self, cause: str) -> None:
        self._owner.refuse(StoreError(f"none of this was stored, because of an earlier error: {cause}"))

    def _overdue(self, batch: B, cause: str) -> None:
        self._release_callers(batch, StoreUnknownError(f"the outcome of this write is unknown: {cause}"))

    def _count(self, batch: B, started_s: float) -> None:
        now_s = trio.current_time()
        self.health.note_success(now_s, took_messages=bool(batch.groups))
        if not batch.is_empty:
            self.counters["commits"] += 1
            self.counters["messages_committed"] += sum(batch.groups)
            self._time(now_s - started_s)

    async def _commit(self, batch: B) -> None:
        meanwhile = self._before if self._is_busy() else None
        if meanwhile is None:
            self._before()
        await self.calls.commit(partial(self._commit_to_store, batch), meanwhile, partial(self._overdue, batch))

    def _commit_to_store(self, batch: B) -> None:
        """Write a batch. Raises only StoreError: any other error comes from an item of the batch, which the store
        cannot encode. It must not end the commits of all others."""
        try:
            self.store.commit(batch)
        except StoreError:
            raise
        except Exception as error:
            logger.exception("a batch could not be encoded for the store")
            unwritable = StoreError(f"this message cannot be written: {type(error).__name__}: {error}")
            unwritable.is_about_batch = True
            raise unwritable from error

    async def _save_what_can_be(self, batch: B, error: StoreError) -> bool:
        """Write the batch without its bad publishes: one bad publish must not fail others, and a full disk must not
        stop acknowledgements."""
        bad = list(range(len(batch.groups)))
        if batch.groups and not isinstance(error, StoreFullError) and error.is_about_batch:
            bad = await self._find_bad(batch)
            self.counters["batches_split"] += 1
        self.counters["publishes_failed"] += len(bad)
        self._owner.failed(batch, error, publishes=bad)
        # The rest of the batch may succeed at once. If no publish was dropped, the caller backs off before a retry.
        self.kick()
        return bool(bad)

    async def _find_bad(self, batch: B) -> list[int]:
        """Find the publishes that cannot be written: bisects the batch with trial commits."""
        overdue = partial(self._overdue, batch)

        async def bad_of(positions: list[int]) -> list[int]:
            try:
                await self.calls.complete(partial(self.store.check, batch.part(positions)), overdue)
            except Exception:  # an error of any type: see `_commit_to_store`
                if len(positions) == 1:
                    return positions
                half = len(positions) // 2
                return await bad_of(positions[:half]) + await bad_of(positions[half:])
            return []

        return await bad_of(list(range(len(batch.groups))))

    def _time(self, took_s: float) -> None:
        for bound in _SLOW_BUCKETS_S:
            if took_s <= bound:
                self.commit_seconds[bound] += 1
                return
        self.commit_seconds[float("inf")] += 1

    def _notify_done(self) -> None:
        self._done.set()
        self._done = trio.Event()

    async def flush(self) -> None:
        """Wait until all earlier changes are written."""
        while self._is_due or self._is_writing:
            done = self._done
            self.kick()
            await done.wait()

    async def read[T](self, function: Callable[[], T]) -> T:
        """Call a function in a thread, between two commits. Raises what it raises, and StoreError at the deadline."""
        return await self.calls.read(function)

    async def open[T](self, function: Callable[[], T]) -> T:
        """As `read`, for the start of the store: see `StoreCalls.open`."""
        return await self.calls.open(function)

    async def read_in_steps[T](self, function: Callable[[Callable[[], None]], T]) -> T:
        """See `StoreCalls.read_in_steps`."""
        return await self.calls.read_in_steps(function)

    async def aclose(self) -> None:
        """Write the rest and close the store, also when the caller is cancelled."""
        if self._is_closed:
            return
        self._is_closed = self.calls.is_stopping = True
        with trio.CancelScope(shield=True):
            try:
                for _ in range(1_000):
                    self._before()
                    if not self._is_due or not await self._write_one():
                        break
            except NotOwnerError as error:
                logger.warning("unacknowledged changes were not written: %s", error)
            await self._close_store()

    async def abandon(self) -> None:
        """Close the store without writing the rest: another node owns it, or nothing was begun."""
        self._is_closed = True
        with trio.CancelScope(shield=True):
            await self._close_store()

    async def _close_store(self) -> None:
        await self.calls.aclose(self.store.close)
