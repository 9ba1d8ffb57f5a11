"""The broker's queue store: loads it, and commits the journal."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
import trio

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.base.files.presence import exists
from dep2p.base.system.files import sync_directory
from dep2p.daemon.mqtt.window_commit import WindowCommit
from dep2p.errors import StoreError
from dep2p.protocols.mqtt.backlog import PAGE_BYTES, stored_payload
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.journal import BrokerJournal
from dep2p.protocols.mqtt.recovery import StoredBroker, StoredLog, renewed_records, restore_broker
from dep2p.protocols.mqtt.session import MqttSession
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage.queue_store import QueueStore, open_and_load
from dep2p.storage.sqlite.live_copy import stage_copy
from dep2p.storage.sqlite.store import SqliteStore

_RETRY_S: Final = 1.0


class BrokerStore:
    """Keeps sessions, wills and backlogs."""

    def __init__(self, store: QueueStore, journal: BrokerJournal, restored_mark: Path) -> None:
        self._mark = restored_mark
        self._store = store
        self._journal = journal
        self._unread: dict[str, None] = {}
        self._has_unread = WaitQueue()
        self._waiting = WaitQueue()
        self.commit: WindowCommit = WindowCommit(store, journal, self._waiting.wake_all)
        journal.on_change = self.commit.kick

    async def load(self, broker: MqttBroker, now: float) -> None:
        """Open the store, and give the broker its contents. Raises StoreError."""
        try:
            restore_broker(broker, await self.commit.open(partial(self._read, now)), now)
        except msgspec.DecodeError as error:
            raise StoreError(
                f"cannot read the MQTT sessions in {self._store.location}: {error}. Move the file away to start empty"
            ) from None

    def _read(self, now: float) -> StoredBroker:
        definitions = open_and_load(self._store)
        if exists(self._mark):
            definitions |= self._renew(definitions)
        return StoredBroker(definitions, self._log, now)

    def _renew(self, definitions: dict[str, bytes]) -> dict[str, bytes]:
        """Make a restored store safe to use. Nothing is served before the mark is gone, so a crash does no harm."""
        renewed = renewed_records(definitions)
        self._store.commit(StoreBatch(definitions={**renewed}))
        try:
            self._mark.unlink()
            sync_directory(self._mark.parent)
        except OSError as error:
            raise StoreError(f"cannot delete {self._mark}: {error.strerror}. Check its folder's owner") from None
        return renewed

    async def stage_backup(self) -> BinaryIO:
        """Return a copy as an open file without a name. Raises StoreError."""
        if not isinstance(self._store, SqliteStore):
            raise StoreError("the MQTT sessions are in memory, so they have no backup")
        return await stage_copy(self._store, self.commit.read_in_steps)

    def _log(self, partition: int) -> StoredLog:
        record = self._store.load_partition(partition)
        return record.trimmed, record.last_seq, self._rows(partition, record.trimmed, record.last_seq)

    def _rows(self, partition: int, seq: int, last: int) -> Iterator[MessageRow]:
        while seq < last and (page := self._store.scan(partition, seq + 1, items_max=4_096, bytes_max=PAGE_BYTES)):
            yield from page
            seq = page[-1].seq

    def want_page(self, key: str) -> None:
        """Have `read_pages` serve a session."""
        self._unread[key] = None
        self._has_unread.wake_all()

    async def read_pages(self, broker: MqttBroker, clock: Callable[[], float]) -> None:
        """Serve until cancelled."""
        while True:
            while not self._unread:
                await self._has_unread.wait()
            wanted, self._unread = self._unread, {}
            await self.wait(self._journal.ticket)
            served = [await self._read_page(broker, each, clock) for each in map(broker.sessions.get, wanted) if each]
            await trio.sleep(0 if any(served) else _RETRY_S)

    async def _read_page(self, broker: MqttBroker, session: MqttSession, clock: Callable[[], float]) -> bool:
        """Return False if it must be tried again. Entries may still wait for their commit, or for space."""
        (seqs, shared), rows, payloads = session.next_page(), list[MessageRow](), dict[int, bytes]()
        is_all_stored = self._journal.kept >= self._journal.ticket
        try:
            if seqs:
                rows, payloads = await self.commit.read(partial(self._page, session.backlog.partition, seqs, shared))
            if rows or is_all_stored or not seqs:
                read = seqs[: rows[-1].seq + 1 - seqs.start] if rows else seqs
                broker.take_page(session, read, rows, payloads, clock())
                return True
        except StoreError, msgspec.DecodeError:
            broker.space.counts["commits_failed"] += 1
        self.want_page(session.key)
        return False

    def _page(self, partition: int, seqs: range, shared: list[int]) -> tuple[list[MessageRow], dict[int, bytes]]:
        rows = self._store.scan(partition, seqs.start, items_max=len(seqs), bytes_max=PAGE_BYTES)
        return rows, {each: stored_payload(self._store.get(each, [1])) for each in shared}

    async def wait(self, ticket: int | None = None, kept_ticket: int = 0) -> None:
        """Wait for a commit, and for the messages up to ``kept_ticket``; by default, for all urgent changes so far."""
        if ticket is None:
            ticket = kept_ticket = self._journal.ticket
        while self._journal.stored < ticket or self._journal.kept < kept_ticket:
            await self._waiting.wait()
