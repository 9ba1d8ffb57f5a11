"""Group commit over a queue store, which also has deferrable work, and may be in memory."""

from collections.abc import Callable

import trio

from dep2p.errors import NotOwnerError, StoreError
from dep2p.protocols.queues.records import StoreBatch
from dep2p.storage.group_commit import BACKOFF, BatchOwner, GroupCommit
from dep2p.storage.queue_store import QueueStore
from dep2p.storage.server_check import ServerStore


class QueueCommit(GroupCommit[StoreBatch]):
    """Lets the store tidy up while there is nothing to write. A store in memory needs no thread."""

    def __init__(
        self,
        store: QueueStore,
        owner: BatchOwner[StoreBatch],
        *,
        before: Callable[[], None],
        after: Callable[[], None],
        is_busy: Callable[[], bool],
        may_wait_until: Callable[[], float],
        on_lost: Callable[[StoreError], None] = lambda _error: None,
    ) -> None:
        super().__init__(store, owner, before=before, after=after, is_busy=is_busy, may_wait_until=may_wait_until)
        self._queue_store = store
        self.on_lost: Callable[[StoreError], None] = on_lost
        """Called when the store can never be written again: see `ServerStore.lost`."""
        store.on_wait = self.calls.writer.notify_waiting

    async def _rest(self) -> None:
        store = self._queue_store
        wait_s = store.tidy_in_s()
        while not self.is_kicked:
            with trio.move_on_after(float("inf") if wait_s is None else wait_s):
                await self._sleeper.wait()
                return
            try:
                await (self.calls.complete(store.tidy, self._refuse) if store.is_durable else _inline(store.tidy))
                wait_s = store.tidy_in_s()
                self.health.note_success(trio.current_time())
            except NotOwnerError:
                raise
            except StoreError as error:
                self.counters["tidies_failed"] += 1
                self._note_error(error)
                wait_s = BACKOFF.max_s

    def _note_error(self, error: StoreError) -> None:
        super()._note_error(error)
        if isinstance(self._queue_store, ServerStore) and self._queue_store.lost is not None:
            self.on_lost(self._queue_store.lost)

    @property
    def error_text(self) -> str:
        """Why the store fails; empty while it works."""
        return self.health.problem

    async def _commit(self, batch: StoreBatch) -> None:
        if self._queue_store.is_durable:
            await super()._commit(batch)
        else:
            self._commit_to_store(batch)
            self._before()
            await trio.lowlevel.cancel_shielded_checkpoint()

    async def read[T](self, function: Callable[[], T]) -> T:
        """See `GroupCommit.read`."""
        return await (super().read(function) if self._queue_store.is_durable else _inline(function))

    async def open[T](self, function: Callable[[], T]) -> T:
        """See `GroupCommit.open`."""
        return await (super().open(function) if self._queue_store.is_durable else _inline(function))

    async def _close_store(self) -> None:
        await (super()._close_store() if self._queue_store.is_durable else _inline(self.store.close))


async def _inline[T](function: Callable[[], T]) -> T:
    await trio.lowlevel.checkpoint()
    return function()
