"""The broker's queue store: loads it, and commits the journal."""

from pathlib import Path
from typing import BinaryIO

import msgspec

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.base.system.files import sync_directory
from dep2p.daemon.mqtt.window_commit import WindowCommit
from dep2p.errors import StoreError
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.journal import BrokerJournal
from dep2p.protocols.mqtt.recovery import StoredLog, renewed_records, restore_broker, stored_partitions
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage.queue_store import QueueStore, open_and_load
from dep2p.storage.sqlite.live_copy import stage_copy
from dep2p.storage.sqlite.store import SqliteStore


class BrokerStore:
    """Keeps sessions, wills and backlogs."""

    def __init__(self, store: QueueStore, journal: BrokerJournal, restored_mark: Path) -> None:
        self._mark = restored_mark
        self._store = store
        self._journal = journal
        self._waiting = WaitQueue()
        self.commit: WindowCommit = WindowCommit(store, journal, self._waiting.wake_all)
        journal.on_change = self.commit.kick

    async def load(self, broker: MqttBroker, now: float) -> None:
        """Open the store, and give the broker its contents. Raises StoreError."""
        try:
            restore_broker(broker, *await self.commit.open(self._read), now)
        except msgspec.DecodeError as error:
            raise StoreError(
                f"cannot read the MQTT sessions in {self._store.location}: {error}. Move the file away to start empty"
            ) from None

    def _read(self) -> tuple[dict[str, bytes], dict[int, StoredLog]]:
        definitions = open_and_load(self._store)
        if self._mark.exists():
            definitions |= self._renew(definitions)
        return definitions, {partition: self._log(partition) for partition in stored_partitions(definitions)}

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
        record, rows = self._store.load_partition(partition), list[MessageRow]()
        seq = record.trimmed
        while seq < record.last_seq and (
            page := self._store.scan(partition, seq + 1, items_max=4_096, bytes_max=1 << 22)
        ):
            rows += page
            seq = page[-1].seq
        return record.trimmed, record.last_seq, rows

    async def wait(self, ticket: int | None = None, kept_ticket: int = 0) -> None:
        """Wait for a commit, and for the messages up to ``kept_ticket``; by default, for all urgent changes so far."""
        if ticket is None:
            ticket = kept_ticket = self._journal.ticket
        while self._journal.stored < ticket or self._journal.kept < kept_ticket:
            await self._waiting.wait()
