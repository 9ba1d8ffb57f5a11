"""Rebuilds a broker from its store."""

from msgspec import Struct
from msgspec.msgpack import decode
from msgspec.structs import replace

from dep2p.protocols.mqtt.backlog import PAYLOAD_KEY, MqttBacklog, stored_payload
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.dispatch import WILL_KEY
from dep2p.protocols.mqtt.federation import LANE_KEY
from dep2p.protocols.mqtt.job_copies import COPY_KEY, JobCopy
from dep2p.protocols.mqtt.journal import LAST_PARTITION_KEY, encode_record
from dep2p.protocols.mqtt.local_values import VALUE_KEY
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.session import PROGRESS_KEY, SESSION_KEY, SessionProgress, SessionRecord
from dep2p.protocols.mqtt.site import POSITION_KEY, SITE_KEY, SiteRecord
from dep2p.protocols.mqtt.waiting_jobs import JOBS_KEY
from dep2p.protocols.queues.records import MessageRow
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightSet
from dep2p.types import PeerId

StoredLog = tuple[int, int, list[MessageRow]]
"""The last trimmed number of a partition, its last number, and its messages."""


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
            renewed[key] = replace(decode(value, type=SessionRecord), left_at_s=None, is_restored=True)
        elif key.startswith(PROGRESS_KEY):
            renewed[key] = SessionProgress(holes=decode(value, type=SessionProgress).holes)
    return {key: encode_record(record) for key, record in renewed.items()}


def _restore_jobs(broker: MqttBroker, definitions: dict[str, bytes], logs: dict[int, StoredLog], now: float) -> None:
    for key, value in definitions.items():
        if key.startswith(JOBS_KEY):
            backlog = MqttBacklog(broker.space, decode(value, type=_HasPartition).partition)
            backlog.restore(*logs[backlog.partition])
            broker.dispatch.jobs.backlogs[key.removeprefix(JOBS_KEY)] = backlog
        elif key.startswith(COPY_KEY):
            broker.dispatch.copies.keep(decode(value, type=JobCopy), now)


def _restore_values(broker: MqttBroker, definitions: dict[str, bytes]) -> None:
    """Those of topics that are no longer local stay on disk, in case the setting was removed by mistake."""
    table = broker.dispatch.table
    for message in (decode(value, type=MqttMessage) for key, value in definitions.items() if key.startswith(VALUE_KEY)):
        if table.is_confined(name := table.route(message.topic).name):
            broker.dispatch.local_values.restore(name, message)


def restore_broker(broker: MqttBroker, definitions: dict[str, bytes], logs: dict[int, StoredLog], now: float) -> None:
    """Load sites and sessions, and publish the wills of clients that were connected. Raises ``msgspec.DecodeError``."""
    partitions = [int(key.removeprefix(PAYLOAD_KEY)) for key in definitions if key.startswith(PAYLOAD_KEY)]
    payloads = {each: found for each in partitions if (found := stored_payload(each, logs[each][2])) is not None}
    for key, value in definitions.items():
        name = key.partition(":")[2]
        if key == LAST_PARTITION_KEY:
            broker.space.journal.last_partition = decode(value, type=int)
        elif key.startswith(LANE_KEY):
            broker.federation.cursors[name] = decode(value, type=tuple[bytes, int])
        elif key.startswith(WILL_KEY):
            will, updated = decode(value, type=tuple[MqttMessage, list[PeerId]])
            broker.dispatch.realm.publish_soon(broker.dispatch.table.route(will.topic).name, will, updated)
        elif key.startswith(SITE_KEY):
            site = broker.federation.add(PeerId(name), decode(value, type=SiteRecord))
            site.backlog.restore(*logs[site.record.partition])
            site.last_unshared = max((seq for seq, each in site.backlog.entries.items() if not each.share), default=0)
            if position := definitions.get(POSITION_KEY + name):
                site.position = decode(position, type=tuple[int, int])
        elif key.startswith(SESSION_KEY):
            record = decode(value, type=SessionRecord)
            rights = RightSet(record.rights).for_name(record.token) if record.token else ALL_RIGHTS
            if ":" in record.token:  # not a token, so its rights come from the settings
                rights = broker.rights_of(record.token, name) or rights
            session = broker.add(name, record, rights)
            session.is_stored = True
            if progress := definitions.get(PROGRESS_KEY + name):
                session.progress = decode(progress, type=SessionProgress)
            session.count_state()
            if record.partition:
                floor, last, rows = logs[record.partition]
                last = max(last, session.progress.sent, *session.progress.holes)  # on a full disk, progress runs ahead
                session.backlog.restore(floor, last, rows, session.progress.holes, payloads)
    for partition in [each for each in partitions if each not in payloads or not payloads[each].holders]:
        broker.space.journal.put(f"{PAYLOAD_KEY}{partition}", None)
        broker.space.journal.remove(partition)
    _restore_jobs(broker, definitions, logs, now)
    _restore_values(broker, definitions)
    broker.dispatch.expect_workers(now)
    broker.federation.number_afresh()
    for session in list(broker.sessions.values()):
        broker.detach(session, now)
