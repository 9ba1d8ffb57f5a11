"""Rebuilds a broker from its store."""

from collections.abc import Callable, Iterable
from typing import Final

from msgspec import Struct
from msgspec.msgpack import decode
from msgspec.structs import replace

from dep2p.protocols.mqtt.backlog import (
    DROPS_KEY,
    PAYLOAD_KEY,
    RESIDENT_BYTES,
    EntryExpiry,
    MqttBacklog,
    SharedPayload,
    StoredBacklog,
    stored_entry,
    stored_payload,
)
from dep2p.protocols.mqtt.bridge import BRIDGE_LOGIN
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.dispatch import WILL_KEY
from dep2p.protocols.mqtt.failover import MOVED_KEY
from dep2p.protocols.mqtt.federation import counted_from
from dep2p.protocols.mqtt.job_copies import COPY_KEY, DONE_KEY, REFUSED_KEY, REFUSED_RANGE_KEY, JobCopy, JobRefusal
from dep2p.protocols.mqtt.journal import LAST_PARTITION_KEY, encode_record
from dep2p.protocols.mqtt.lane_places import LANE_KEY, REFUSALS_KEY, SPAN_KEY
from dep2p.protocols.mqtt.local_values import VALUE_KEY
from dep2p.protocols.mqtt.packets import MqttMessage, Will
from dep2p.protocols.mqtt.session import PROGRESS_KEY, SESSION_KEY, SessionProgress, SessionRecord, client_id_of
from dep2p.protocols.mqtt.set_aside import ASIDE_KEY, AsideMessage
from dep2p.protocols.mqtt.site import LODGED_KEY, POSITION_KEY, SITE_KEY, SiteRecord
from dep2p.protocols.mqtt.waiting_jobs import JOBS_KEY
from dep2p.protocols.queues.records import MessageRow
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightSet
from dep2p.types import PeerId

StoredLog = tuple[int, int, Iterable[MessageRow]]
"""The last trimmed number of a partition, its last number, and its messages."""
_LONG_EXPIRED_S: Final = 86_400
"""A message that a start finds expired for so long is a loss, since the clock may be wrong."""
_TOO_OLD: Final = "it was too old at the start: the daemon was off for long, or the clock was ahead"


class _HasPartition(Struct):
    partition: int


def stored_partitions(definitions: dict[str, bytes]) -> list[int]:
    """Return the partitions that `restore_broker` needs. Raises ``msgspec.DecodeError``."""
    records = (
        value for key, value in definitions.items() if key.startswith((SESSION_KEY, SITE_KEY, PAYLOAD_KEY, JOBS_KEY))
    )
    return [partition for value in records if (partition := decode(value, type=_HasPartition).partition)]


def renewed_records(definitions: dict[str, bytes]) -> dict[str, bytes]:
    """Return the records to replace in a store that comes from a backup. Raises ``msgspec.DecodeError``.

    Clients have gone on since the backup, so its packet ids would make new messages look like duplicates. Sites and
    clients that were away may have been back, so their absence counts from now.
    """
    renewed: dict[str, Struct] = {}
    for key, value in definitions.items():
        if key.startswith(SITE_KEY):
            renewed[key] = replace(decode(value, type=SiteRecord), down_at_s=None)
        elif key.startswith(SESSION_KEY):
            record = decode(value, type=SessionRecord)
            renewed[key] = replace(record, left_at_s=None, is_restored=True, remote_filters=[])
        elif key.startswith(PROGRESS_KEY):
            renewed[key] = SessionProgress(holes=decode(value, type=SessionProgress).holes)
    return {key: encode_record(record) for key, record in renewed.items()}


def _is_expired_bridge(record: SessionRecord, now: float) -> bool:
    return record.token.startswith(BRIDGE_LOGIN) and now >= counted_from(record.left_at_s, now) + record.expiry_s


class StoredBroker:
    """What a broker needs of its store. Of a long backlog, it keeps only the size."""

    def __init__(self, definitions: dict[str, bytes], read: Callable[[int], StoredLog], now: float) -> None:
        """Raises ``msgspec.DecodeError``."""
        self.definitions = definitions
        self.expired_bridges: list[str] = [
            key
            for key, value in definitions.items()
            if key.startswith(SESSION_KEY) and _is_expired_bridge(decode(value, type=SessionRecord), now)
        ]
        """The keys of their records. Their backlogs are read whole, to be set aside."""
        self.backlogs: dict[int, StoredBacklog] = {}
        self.payloads: dict[int, SharedPayload] = {}
        for each in (int(key.removeprefix(PAYLOAD_KEY)) for key in definitions if key.startswith(PAYLOAD_KEY)):
            self.payloads[each] = SharedPayload(len(stored_payload(read(each)[2])), each)
        for key, value in definitions.items():
            if key.startswith((SESSION_KEY, SITE_KEY, JOBS_KEY)) and (
                each := decode(value, type=_HasPartition).partition
            ):
                progress = self.progress_of(key.removeprefix(SESSION_KEY)) if key.startswith(SESSION_KEY) else None
                backlog = self.backlogs[each] = self._backlog(
                    read(each), progress, is_whole=key in self.expired_bridges
                )
                for shared in (self.payloads[backlog.shared[seq]] for seq in backlog.entries if seq in backlog.shared):
                    shared.data = shared.data or stored_payload(read(shared.partition)[2])

    def progress_of(self, key: str) -> SessionProgress:
        """Return the progress of a session."""
        stored = self.definitions.get(PROGRESS_KEY + key)
        return decode(stored, type=SessionProgress) if stored else SessionProgress()

    def _backlog(self, log: StoredLog, progress: SessionProgress | None, *, is_whole: bool) -> StoredBacklog:
        seq, last, rows = log
        progress, size = progress or SessionProgress(sent=last), 0
        found = StoredBacklog(seq, max(last, progress.sent, *progress.holes))  # on a full disk, progress runs ahead
        for row in rows:
            if row.seq > seq + 1:
                found.cut.append((seq + 1, row.seq - 1))
            seq = row.seq
            if seq in progress.holes:
                found.gone.append(seq)
                continue
            entry, partition = stored_entry(row)
            shared_bytes = self.payloads[partition].size_bytes if partition in self.payloads else 0
            if entry is None or (partition and not shared_bytes):
                found.damaged += 1
                found.gone.append(seq)
                continue
            size += entry.size_bytes + shared_bytes
            if entry.message.expires_at_s is not None:
                found.expiries.append(EntryExpiry(entry.message.expires_at_s, seq, entry.size_bytes))
            if partition:
                found.shared[seq] = partition
            must_be_resident = is_whole or seq <= progress.sent or entry.share
            if must_be_resident or size <= RESIDENT_BYTES:
                found.entries[seq] = entry
            else:
                found.unread += 1
                found.unread_bytes += entry.size_bytes
        if last > seq:
            found.cut.append((seq + 1, last))
        found.gone += range(max(seq, last) + 1, found.last + 1)
        return found


def _restore_jobs(
    broker: MqttBroker, definitions: dict[str, bytes], logs: dict[int, StoredBacklog], now: float
) -> None:
    done: dict[int, dict[str, list[int]]] = {}
    refused: dict[int, JobRefusal] = {}
    for key, value in definitions.items():
        if key.startswith(JOBS_KEY):
            backlog = MqttBacklog(broker.space, decode(value, type=_HasPartition).partition)
            backlog.restore(logs[backlog.partition], {})
            broker.dispatch.jobs.backlogs[key.removeprefix(JOBS_KEY)] = backlog
        elif key.startswith(COPY_KEY):
            broker.federation.election.copies.keep(decode(value, type=JobCopy), now)
        elif key.startswith(DONE_KEY):
            done[int(key.removeprefix(DONE_KEY))] = decode(value, type=dict[str, list[int]])
        elif key.startswith(REFUSED_KEY):
            refused[int(key.removeprefix(REFUSED_KEY))] = decode(value, type=JobRefusal)
        elif key.startswith(REFUSED_RANGE_KEY):
            bounds = decode(value, type=tuple[bytes, bytes])
            broker.federation.election.copies.refused_ranges[key.removeprefix(REFUSED_RANGE_KEY)] = bounds
    broker.federation.election.copies.restore_refused(refused)
    broker.federation.election.copies.restore_done(done)


def _restore_values(broker: MqttBroker, definitions: dict[str, bytes]) -> None:
    """Those of topics that are no longer local stay on disk, in case the setting was removed by mistake."""
    table = broker.dispatch.table
    for message in (decode(value, type=MqttMessage) for key, value in definitions.items() if key.startswith(VALUE_KEY)):
        if table.is_confined(name := table.route(message.topic).name):
            broker.dispatch.local_values.restore(name, message)


def _restore_lodged(broker: MqttBroker, definitions: dict[str, bytes]) -> None:
    for key, value in definitions.items():
        if key.startswith(LODGED_KEY):
            _, peer, will_id = key.split(":")
            if (site := broker.federation.sites.get(PeerId(peer))) is not None:
                site.earlier_wills[int(will_id)] = decode(value, type=Will)


def _restore_aside(broker: MqttBroker, definitions: dict[str, bytes]) -> None:
    for key, value in definitions.items():
        if key.startswith(ASIDE_KEY):
            broker.aside.restore(int(key.removeprefix(ASIDE_KEY)), decode(value, type=AsideMessage))


def _account_for_late_start(broker: MqttBroker, stored: StoredBroker, now: float) -> None:
    """A clock that is ahead cannot be told from a long outage, so nothing that is too old goes unnoticed."""
    for key in stored.expired_bridges:
        session = broker.sessions[key.removeprefix(SESSION_KEY)]
        broker.aside.take_backlog(session.key, session.backlog, _TOO_OLD)
    counts = broker.space.counts
    before = counts["messages_expired"]
    broker.drop_expired(now - _LONG_EXPIRED_S)
    broker.space.lose("messages_dropped_late_start", counts["messages_expired"] - before)


def restore_broker(broker: MqttBroker, stored: StoredBroker, now: float) -> None:
    """Load sites and sessions, and publish the wills of clients that were connected. Raises ``msgspec.DecodeError``."""
    definitions, logs, payloads = stored.definitions, stored.backlogs, stored.payloads
    for key, value in definitions.items():
        name = key.partition(":")[2]
        if key == LAST_PARTITION_KEY:
            broker.space.journal.last_partition = decode(value, type=int)
        elif key.startswith((LANE_KEY, SPAN_KEY, REFUSALS_KEY)):
            broker.federation.places.restore(key, value)
            broker.federation.restored_places.restore(key, value)
        elif key == DROPS_KEY:
            broker.space.unrecorded_drops.update(decode(value, type=dict[str, int]))
        elif key.startswith(WILL_KEY):
            will, updated = decode(value, type=tuple[MqttMessage, list[PeerId]])
            broker.dispatch.realm.publish_soon(broker.dispatch.table.route(will.topic).name, will, updated)
        elif key.startswith(SITE_KEY):
            site = broker.federation.add(PeerId(name), decode(value, type=SiteRecord))
            site.backlog.restore(logs[site.record.partition], {})
            site.last_unshared = max((seq for seq, each in site.backlog.entries.items() if not each.share), default=0)
            if position := definitions.get(POSITION_KEY + name):
                site.position = decode(position, type=tuple[int, int])
        elif key.startswith(SESSION_KEY):
            record = decode(value, type=SessionRecord)
            rights = RightSet(record.rights).for_name(record.token) if record.token else ALL_RIGHTS
            if ":" in record.token:  # not a token, so its rights come from the settings
                rights = broker.rights_of(record.token, client_id_of(name)) or rights
            session = broker.add(name, record, rights)
            session.is_stored = True
            session.progress = stored.progress_of(name)
            session.stored_ids = frozenset(session.progress.received)
            session.count_state()
            if record.partition:
                session.backlog.restore(logs[record.partition], payloads)
    for partition in [each for each, shared in payloads.items() if not shared.holders]:
        broker.space.journal.put(f"{PAYLOAD_KEY}{partition}", None)
        broker.space.journal.remove(partition)
    _restore_jobs(broker, definitions, logs, now)
    _restore_values(broker, definitions)
    _restore_lodged(broker, definitions)
    _restore_aside(broker, definitions)
    _account_for_late_start(broker, stored, now)
    if moved := definitions.get(MOVED_KEY):
        broker.failover.restore(decode(moved, type=list[str]), now)
    broker.refresh_rights(filter(broker.namesakes.other_owner, broker.sessions.values()))
    broker.dispatch.expect_workers(now)
    broker.federation.number_afresh()
    for session in list(broker.sessions.values()):
        broker.detach(session, now)
