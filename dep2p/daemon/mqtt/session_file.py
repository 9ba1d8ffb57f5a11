"""The SQLite file of a realm's MQTT sessions. A damaged record costs one session or site, and each loss is reported."""

from collections.abc import Callable
from pathlib import Path

from dep2p.base.files.formats import MQTT_SESSIONS
from dep2p.control.losses import DataLoss
from dep2p.protocols.mqtt.journal import LAST_PARTITION_KEY, encode_record
from dep2p.protocols.mqtt.lane_places import converted_places
from dep2p.protocols.mqtt.recovery import stored_partitions
from dep2p.protocols.mqtt.session import PROGRESS_KEY, SESSION_KEY
from dep2p.protocols.queues.records import StoreBatch
from dep2p.storage.kinds import MQTT_STORE
from dep2p.storage.losses import OnLoss
from dep2p.storage.mqtt_format import FORMAT_KEY, MqttRecordFormat, checked_version
from dep2p.storage.recorded_stores import record_opened, report_if_missing
from dep2p.storage.sqlite.store import SqliteStore


class SessionFile(SqliteStore):
    """A queue store that the node in ``data_dir`` has in its record."""

    def __init__(self, data_dir: Path, on_loss: OnLoss, path: Path) -> None:
        super().__init__(path, on_loss=on_loss)
        self._data_dir = data_dir
        self.contents: str = MQTT_STORE.contents
        self.expendable: Callable[[str], str] = lambda _key: "records of MQTT sessions or sites"

    def open(self) -> None:
        """Open the file, and compare it with the node's record. Raises StoreError."""
        report_if_missing(self._data_dir, MQTT_STORE, self.path, self._on_loss)
        super().open()
        record_opened(self._data_dir, {MQTT_STORE: self}, self._on_loss)

    def load(self) -> dict[str, bytes]:
        """Return the records, after removing what belonged to damaged ones. Raises StoreError, ``DecodeError``."""
        records = super().load()
        repair = StoreBatch()
        if checked_version(self.location, records) < MQTT_SESSIONS.version:
            current = MqttRecordFormat(MQTT_SESSIONS.version, MQTT_SESSIONS.oldest_reader)
            repair.definitions[FORMAT_KEY] = encode_record(current)
        repair.definitions |= converted_places(records)  # at any version, since an earlier release may have run since
        used = set(stored_partitions(records))
        for key in records:
            if key.startswith(PROGRESS_KEY) and SESSION_KEY + key.removeprefix(PROGRESS_KEY) not in records:
                repair.definitions[key] = None
        if LAST_PARTITION_KEY not in records and (ids := [*used, *self.partitions]):
            repair.definitions[LAST_PARTITION_KEY] = encode_record(max(ids))
        orphans = {each: self.load_partition(each).messages for each in self.partitions if each not in used}
        if count := sum(orphans.values()):
            cause = "the record of their session or site was damaged"
            self._on_loss(DataLoss(place=self.location, what=self.contents, cause=cause, count=count))
            repair.partitions_removed += orphans
        if not repair.is_empty:
            self.commit(repair)
        return {key: value for key, value in (records | repair.definitions).items() if value is not None}
