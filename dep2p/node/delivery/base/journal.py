"""Batches the writes of reliable delivery into shared commits, so that many messages cost one disk sync.

It stores pending and lost messages, receive windows (which messages of each sender were handled), and notes, which are
small key-value entries for all other state.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import BinaryIO, Final, Protocol

import trio

from dep2p.base.concurrency.latch import Latch
from dep2p.errors import StoreError
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.storage.delivery_store import (
    DeliveryBatch,
    DeliveryStore,
    InboxRow,
    OutboxRow,
    SendWindowRow,
    SqliteDeliveryStore,
    StoredDelivery,
)
from dep2p.storage.group_commit import GroupCommit
from dep2p.storage.health import StoreHealth
from dep2p.storage.losses import OnLoss, log_loss
lazy from dep2p.storage.sqlite.live_copy import stage_copy

logger: logging.Logger = logging.getLogger("dep2p.delivery")

STORE_RETRY_S: Final = 1.0
_LAZY_S: Final = 0.25
"""How long a non-urgent change, which is safe to lose in a crash, waits to share a commit with others."""


class Addition(Protocol):
    """A new message that waits for its commit, with callbacks for the outcome."""

    @property
    def rows(self) -> Sequence[OutboxRow]:
        """The outbox rows to write: one for each lane that the message enters."""
        ...

    @property
    def notes(self) -> Mapping[tuple[str, str], bytes]:
        """Key-value entries that are committed atomically with the message."""
        ...

    @property
    def refusals(self) -> Sequence[Exception] | None:
        """The commit errors of a sequence of messages that must stay in order, or None outside such a sequence.

        The messages share this list. Once it holds an error, those not yet written fail too, so that none overtakes the
        failed message.
        """
        ...

    @property
    def may_spend(self) -> bool:
        """Whether the rows may use the space that is reserved for a full disk, because they help to drain a backlog."""
        ...

    def windows(self) -> Mapping[tuple[str, str], SendWindowRow]:
        """Return the current epoch and next number of the message's lanes, which are stored with it."""
        ...

    def accept(self) -> None:
        """Called when the commit has succeeded, in the order in which the messages were added."""

    def refuse(self, error: Exception) -> None:
        """Called when the commit has failed."""

    def doubt(self, error: Exception) -> None:
        """Called when the commit has timed out with an unknown outcome. `accept` or `refuse` follows."""


class _PendingCommit:
    """One commit, and the tasks that wait for it."""

    def __init__(self) -> None:
        self.batch: DeliveryBatch = DeliveryBatch()
        """The commit's changes other than new messages, such as deletions, receive windows and notes."""
        self.additions: list[Addition] = []
        self.removed: list[Callable[[], None]] = []
        self.due_s = math.inf
        self.done: Latch = Latch()
        self.error: Exception | None = None


class _Changes:
    """Collects outbox changes into batches for a `GroupCommit`, and reports each commit's result to waiting tasks."""

    def __init__(self) -> None:
        self.pending = _PendingCommit()
        self._taken = _PendingCommit()
        self.preparations: dict[Callable[[], None], None] = {}

    @property
    def has_changes(self) -> bool:
        return bool(self.pending.additions or self.preparations) or not self.pending.batch.is_empty

    def due_s(self) -> float:
        """Return the latest time at which to commit the pending changes; minus infinity means at once."""
        due_s = self.pending.due_s
        return -math.inf if self.pending.additions or due_s == math.inf else due_s

    def take_changes(self, *, with_publishes: bool = True) -> DeliveryBatch:
        """Return all pending changes; new messages are included only if ``with_publishes`` is true."""
        preparations, self.preparations = self.preparations, {}
        for prepare in preparations:
            prepare()
        self._taken, self.pending = self.pending, _PendingCommit()
        taken = self._taken
        if not with_publishes:
            self.pending.additions, taken.additions = taken.additions, []
        batch = replace(taken.batch, added=[], windows={}, copies=[], notes={**taken.batch.notes})
        batch.may_spend = all(each.may_spend for each in taken.additions)
        for each in taken.additions:
            batch.added += (rows := each.rows)
            batch.copies.append(len(rows))
            if len(rows) > 1 or (rows and (rows[0].realm, rows[0].peer) not in batch.windows):
                batch.windows.update(each.windows())
            if each.notes:
                batch.notes.update(each.notes)
        return batch

    def committed(self, batch: DeliveryBatch) -> None:
        """Record that a batch is on disk."""
        taken, self._taken = self._taken, _PendingCommit()
        for addition in taken.additions:
            addition.accept()
        for notify in taken.removed:
            notify()
        taken.done.set()

    def uncertain(self, batch: DeliveryBatch, error: Exception) -> None:
        """Wake the tasks that wait for a commit that has timed out, with ``error``.

        If the commit succeeds later, its messages are still delivered.
        """
        taken = self._taken
        if not taken.done.is_set:
            for addition in taken.additions:
                addition.doubt(error)
            taken.error = error
            taken.done.set()

    def refuse(self, error: StoreError) -> None:
        """Refuse the new messages that are in no batch yet. The other pending changes are written later."""
        refused, self.pending = self.pending, _PendingCommit()
        self.pending.batch, self.pending.removed = refused.batch, refused.removed
        for addition in refused.additions:
            addition.refuse(error)
        refused.error = error
        refused.done.set()

    def failed(self, batch: DeliveryBatch, error: Exception, *, publishes: list[int] | None = None) -> None:
        """Handle a commit that has failed and written nothing: refuse new messages, and requeue the other changes.

        ``publishes`` has the indexes of the new messages to refuse. None refuses all of them.
        """
        taken, following = self._taken, self.pending
        refused = dict.fromkeys(range(len(taken.additions)) if publishes is None else publishes)
        following.additions[:0] = [each for at, each in enumerate(taken.additions) if at not in refused]
        for position in refused:
            taken.additions[position].refuse(error)
        waiting, following.additions = following.additions, []
        for each in waiting:
            if each.refusals:
                each.refuse(error)
            else:
                following.additions.append(each)
        if not self.has_changes:  # no commit may follow, and `Journal.commit` may be waiting for one
            following.done.set()
            following = self.pending = _PendingCommit()
        following.removed[:0] = taken.removed
        following.batch.removed[:0] = batch.removed
        following.batch.cleared[:0] = batch.cleared
        following.batch.ended_lanes[:0] = batch.ended_lanes
        following.batch.lost[:0] = batch.lost
        following.batch.forgotten[:0] = batch.forgotten
        following.batch.forgotten_peers[:0] = batch.forgotten_peers
        if isinstance(error, StoreError) and error.is_about_batch and not refused:
            logger.error("cannot store the delivery state of %d senders: %s", len(batch.inboxes), error)
        else:
            following.batch.inboxes = batch.inboxes | following.batch.inboxes
            following.batch.notes = taken.batch.notes | following.batch.notes
        if self.has_changes:  # a time without changes would keep the next lazy change from scheduling its commit
            following.due_s = -math.inf
        taken.error = error
        taken.done.set()


class _JournalCommit(GroupCommit[DeliveryBatch]):
    async def _rest(self) -> None:
        """Yield once more between commits, so that blocked senders run first.

        An acknowledgement wakes this task and the senders in any order. If the senders run first, their new messages
        share the commit that removes the acknowledged ones.
        """
        await super()._rest()
        await trio.lowlevel.checkpoint()


class Journal:
    """Batches the outbox's changes, and commits them in a worker thread. An in-memory store needs no thread."""

    def __init__(self, store: DeliveryStore, on_loss: OnLoss = log_loss) -> None:
        self.store = store
        self.on_loss = on_loss
        self.is_durable: bool = store.is_durable
        self.may_accept: bool = True
        """False if it is in memory for lack of a data directory, and not because the program has chosen that."""
        self._changes = _Changes()
        self._commits: GroupCommit[DeliveryBatch] = _JournalCommit(
            store, self._changes, may_wait_until=self._changes.due_s
        )
        self.health: StoreHealth = self._commits.health

    @staticmethod
    def lack_of_disk() -> StoreError:
        """Return the error for a reliable message that this journal may not accept."""
        return StoreError(
            "this node has no disk, so a reliable message would end with the program. Open the node with a data_dir, "
            'or with outbox="memory" if the program waits for each receipt'
        )

    @property
    def counters(self) -> Counter[str]:
        """The counts ``commits`` and ``commits_failed``."""
        return self._commits.counters

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Commit changes until cancelled. Call `aclose` afterwards to write the changes that are still pending."""
        await self._commits.run(task_status=task_status)

    async def aclose(self) -> None:
        """Write the pending changes and close the store, also when the caller is cancelled."""
        await self._commits.aclose()

    async def load(self, realm: str, items_max: int = NUMBER_MAX, bytes_max: int = NUMBER_MAX) -> StoredDelivery:
        """Load a realm's stored delivery state, with the oldest messages of each lane. Raises StoreError.

        ``items_max`` limits the messages of each lane, and ``bytes_max`` their size over all lanes.
        """
        if self._commits.is_prompt:  # the node may have left this realm a moment ago
            await self.commit()
        return await self._commits.open(lambda: self.store.load(realm, items_max, bytes_max))

    async def read(self, realm: str, lane: str, numbers: range, items_max: int, bytes_max: int) -> list[OutboxRow]:
        """Read a lane's first messages within ``numbers``, up to the limits but at least one. Raises StoreError."""
        return await self._commits.read(lambda: self.store.read(realm, lane, numbers, items_max, bytes_max))

    async def last_numbers(self, realm: str) -> dict[str, int]:
        """Return the number of the last stored message in each lane, by the lane's key. Raises StoreError."""
        stored = await self._commits.read(lambda: self.store.load(realm, 1, 0))
        return {key: last for key, (_count, last) in stored.backlogs.items()}

    async def read_lost(self, realm: str, peer: str, after: int) -> list[LostMessage]:
        """Read a page of the lost messages for ``peer`` whose numbers are above ``after``. Raises StoreError."""
        return await self._commits.read(lambda: self.store.read_lost(realm, peer, after))

    async def stage_backup(self) -> BinaryIO:
        """Return a copy of the store as an open file without a name. Raises StoreError."""
        if not isinstance(self.store, SqliteDeliveryStore):
            raise StoreError("the outbox is in memory, so it has no backup")
        return await stage_copy(self.store, self._commits.read_in_steps)

    def _changed(self, *, is_lazy: bool = False) -> DeliveryBatch:
        """Schedule a commit, and return the batch to which the caller adds its change.

        With ``is_lazy``, the commit may wait up to `_LAZY_S` for further changes.
        """
        pending = self._changes.pending
        if pending.due_s == math.inf or not is_lazy:
            pending.due_s = trio.current_time() + _LAZY_S if is_lazy else -math.inf
            self._commits.kick()
        return pending.batch

    def before_commit(self, prepare: Callable[[], None]) -> None:
        """Schedule a non-urgent commit, and call ``prepare`` to add its changes just before that commit begins."""
        if self.is_durable and prepare not in self._changes.preparations:
            self._changes.preparations[prepare] = None
            self._changed(is_lazy=True)

    def add(self, addition: Addition) -> None:
        """Write a message with the next commit."""
        self._changes.pending.additions.append(addition)
        self._commits.kick()

    def remove(
        self, realm: str, lane: str, number: int, removed: Callable[[], None], *, lost: LostMessage | None = None
    ) -> None:
        """Delete a failed message, and call ``removed`` after the commit. Until then a crash may bring it back.

        The same commit adds ``lost`` to the list of lost messages.
        """
        batch = self._changed()
        batch.removed.append((realm, lane, number))
        if lost is not None:
            batch.lost.append((realm, lost))
        self._changes.pending.removed.append(removed)

    def clear(self, realm: str, lane: str, low: int, high: int, removed: Callable[[], None]) -> None:
        """Delete a lane's messages from ``low`` to ``high``, and call ``removed`` after the commit."""
        self._changed().cleared.append((realm, lane, low, high))
        self._changes.pending.removed.append(removed)

    def remove_all(self, realm: str, lane: str, numbers: Iterable[int]) -> None:
        """Delete acknowledged messages with a non-urgent commit.

        If a crash comes first, the messages are resent, and their receiver discards them as duplicates.
        """
        self._changed(is_lazy=True).removed += [(realm, lane, number) for number in numbers]

    def keep_lost(self, realm: str, message: LostMessage) -> None:
        """Store a lost message."""
        self._changed().lost.append((realm, message))

    def clear_lost(self, realm: str, peer: str) -> None:
        """Delete all stored lost messages for one receiver."""
        batch = self._changed()
        batch.lost = [(its_realm, each) for its_realm, each in batch.lost if (its_realm, each.peer) != (realm, peer)]
        batch.forgotten_peers.append((realm, peer))

    def forget_lost(self, realm: str, messages: Iterable[LostMessage]) -> None:
        """Delete these messages from the stored list of lost messages."""
        if self.is_durable and (keys := [(realm, message.peer, message.number) for message in messages]):
            self._changed().forgotten += keys

    def note(self, realm: str, key: str, value: bytes | None) -> None:
        """Store a key-value entry with a non-urgent commit. A value of None deletes the key."""
        if self.is_durable:
            self._changed(is_lazy=True).notes[realm, key] = value

    def note_all(self, realm: str, values: Mapping[str, bytes]) -> None:
        """Store several small values with a non-urgent commit."""
        if self.is_durable:
            self._changed(is_lazy=True).notes.update({(realm, key): value for key, value in values.items()})

    async def note_epoch(self, realm: str, lane: str, window: SendWindowRow) -> bool:
        """Store a lane's new epoch, wait for the commit, and return whether it succeeded."""
        self._changed().epochs[realm, lane] = window
        return await self.commit()

    async def note_handled(self, realm: str, lane: str, row: InboxRow) -> bool:
        """Store a lane's receive window, wait for the commit, and return whether it succeeded.

        After a failure, the window stays queued for the next commit.
        """
        self.note_soon(realm, lane, row)
        return await self.commit()

    def note_soon(self, realm: str, lane: str, row: InboxRow, *, is_lazy: bool = False) -> None:
        """Write a receive window with the next commit, without waiting for it."""
        self._changed(is_lazy=is_lazy).inboxes[realm, lane] = row

    def delete_lane(self, realm: str, lane: str) -> None:
        """Delete the stored numbering of a lane without messages, with a non-urgent commit."""
        if self.is_durable:
            self._changed(is_lazy=True).ended_lanes.append((realm, lane))

    def delete_inbox(self, realm: str, lane: str) -> None:
        """Delete a stored receive window with a non-urgent commit."""
        if self.is_durable:
            self._changed(is_lazy=True).inboxes[realm, lane] = None

    async def commit(self) -> bool:
        """Write the changes that are in no commit yet; return whether that succeeded."""
        pending = self._changes.pending
        if self._changes.has_changes:
            self._changed()
            await pending.done.wait()
        return pending.error is None

    async def commit_all(self) -> bool:
        """Like `commit`, but also wait for a commit that is under way. Unlike `flush`, it waits for no later change."""
        self.before_commit(lambda: None)
        return await self.commit()

    async def flush(self) -> None:
        """Wait until all pending changes have been written."""
        if self.is_durable:
            if self._changes.has_changes:
                self._changed()
            await self._commits.flush()
            await trio.lowlevel.checkpoint()
