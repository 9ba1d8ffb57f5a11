"""The messages that wait for one session or one other site, in order."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dep2p.protocols.fairness.shares import SHARE_OF_FREE, MemberShares
from dep2p.protocols.mqtt.journal import BrokerJournal, encode_record
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.queues.records import MessageRow

_ENTRY_BYTES: Final = 320
"""The memory of an entry without its topic, properties and payload."""
_META: Final = b"\x01"
"""The format of a stored entry."""
_SHARED_META: Final = b"\x02"
"""The same, but its payload is the number of the partition that has it."""
PAYLOAD_KEY: Final = "payload:"
SHARED_BYTES_MIN: Final = 1_024
"""A smaller payload is cheaper to repeat than to refer to."""


class BacklogEntry(Struct, array_like=True, gc=False):
    """A message for one receiver."""

    message: MqttMessage
    qos: int
    retain: bool = False
    identifiers: tuple[int, ...] = ()
    share: str = ""
    """The shared subscription for which this receiver was chosen."""

    @property
    def size_bytes(self) -> int:
        """The memory that it takes."""
        message = self.message
        return _ENTRY_BYTES + len(message.topic) + len(message.properties) + len(message.payload) + len(self.share)


class SharedPayload(Struct, eq=False):
    """A payload for several sessions. It takes memory and disk once, until the last of them is done with it."""

    data: bytes
    partition: int = 0
    holders: int = 0
    token: str = ""
    """Whose share of the memory it uses."""


class BrokerSpace:
    """The memory and the store that all backlogs share."""

    def __init__(self, backlog_bytes_max: int, bytes_max: int, counts: Counter[str]) -> None:
        self.journal: BrokerJournal = BrokerJournal()
        self.counts = counts
        self.prefix: SitePrefix = SitePrefix()
        self.on_dropped: Callable[[str, MqttMessage, str], None] = lambda _client_id, _message, _reason: None
        self.on_room: Callable[[str, float], None] = lambda _share, _now: None
        """Called with a shared subscription and the time, when one of its workers may have room again."""
        self.backlog_bytes_max = backlog_bytes_max
        self.free_bytes: int = bytes_max
        self.held_jobs: Counter[int] = Counter()
        """The ids of the jobs in all backlogs."""
        self._tokens = MemberShares[str](bytes_max)

    def charge(self, size_bytes: int, token: str) -> None:
        """Count the memory of a token's client, or free it with a negative size."""
        self.free_bytes -= size_bytes
        if token and size_bytes > 0:
            self._tokens.take(token, size_bytes)
        elif token and size_bytes:
            self._tokens.release(token, -size_bytes)

    def hold(self, shared: SharedPayload, token: str, *, is_stored: bool) -> None:
        """Count one more session that needs a payload."""
        if not shared.holders:
            shared.token = token
            self.charge(len(shared.data), token)
        shared.holders += 1
        if is_stored and not shared.partition:
            partition = shared.partition = self.journal.new_partition()
            self.journal.put(f"{PAYLOAD_KEY}{partition}", lambda: {"partition": partition})
            self.journal.append(MessageRow(partition, 1, _META, shared.data))

    def release(self, shared: SharedPayload) -> None:
        """Undo `hold`."""
        shared.holders -= 1
        if not shared.holders:
            self.charge(-len(shared.data), shared.token)
            if shared.partition:
                self.journal.put(f"{PAYLOAD_KEY}{shared.partition}", None, is_urgent=False)
                self.journal.remove(shared.partition)
                shared.partition = 0

    def has_room(self, held_bytes: int, more_bytes: int, token: str = "") -> bool:
        """Whether a holder may grow. None gets more than stays free, so sleeping clients leave room for active ones."""
        for_others = self._tokens.held(token) // SHARE_OF_FREE if token else 0
        return held_bytes < self.backlog_bytes_max and held_bytes + more_bytes <= self.free_bytes - for_others


class MqttBacklog:
    """Numbered entries. With a partition they are also on disk."""

    __slots__ = ("_space", "_token", "entries", "floor", "holes", "last", "partition", "shared", "size_bytes")

    def __init__(self, space: BrokerSpace, partition: int, token: str = "") -> None:
        self._space = space
        self._token = token
        self.partition: int = partition
        self.entries: dict[int, BacklogEntry] = {}
        self.floor: int = 0
        """All entries up to this number are gone."""
        self.holes: dict[int, None] = {}
        """The numbers above the floor whose entries are gone."""
        self.last: int = 0
        self.size_bytes: int = 0
        self.shared: dict[int, SharedPayload] = {}

    @property
    def finished(self) -> int:
        """How many entries have left it."""
        return self.floor + len(self.holes)

    def has_room(self, size_bytes: int) -> bool:
        """Whether it may take so much more memory."""
        return self._space.has_room(self.size_bytes, size_bytes, self._token)

    def add(self, entry: BacklogEntry, shared: SharedPayload | None = None) -> bool:
        """Append an entry, unless there is no room."""
        if not self._space.has_room(self.size_bytes, entry.size_bytes, self._token):
            return False
        self.last += 1
        self._keep(self.last, entry, shared)
        if self.partition:
            if shared is not None:
                entry = replace(entry, message=replace(entry.message, payload=b"%d" % shared.partition))
            meta = _META if shared is None else _SHARED_META
            self._space.journal.append(MessageRow(self.partition, self.last, meta, encode_record(entry)))
        return True

    def _keep(self, seq: int, entry: BacklogEntry, shared: SharedPayload | None) -> None:
        self.entries[seq], size = entry, entry.size_bytes
        self.size_bytes += size
        if job_id := entry.message.job_id:
            self._space.held_jobs[job_id] += 1
        if shared is not None:
            self.shared[seq], size = shared, size - len(shared.data)
            self._space.hold(shared, self._token, is_stored=bool(self.partition))
        self._space.charge(size, self._token)

    def _forget(self, seq: int) -> None:
        entry, held = self.entries.pop(seq), self._space.held_jobs
        if (job_id := entry.message.job_id) and (left := held.pop(job_id) - 1):
            held[job_id] = left
        size = entry.size_bytes
        self.size_bytes -= size
        if self.shared and (shared := self.shared.pop(seq, None)) is not None:
            size -= len(shared.data)
            self._space.release(shared)
        self._space.charge(-size, self._token)

    def finish(self, seq: int) -> None:
        """Remove an entry above the floor."""
        if seq in self.entries:
            self._forget(seq)
        if seq != self.floor + 1:
            self.holes[seq] = None
            return
        while seq + 1 in self.holes:
            seq += 1
            del self.holes[seq]
        self.floor = seq
        if not self.entries:
            self.entries = {}  # a dict never shrinks
        if self.partition:
            self._space.journal.trim(self.partition, seq)

    def restore(
        self,
        floor: int,
        last: int,
        rows: Iterable[MessageRow],
        holes: Iterable[int] = (),
        payloads: Mapping[int, SharedPayload] | None = None,
    ) -> None:
        """Take what the store holds, whatever the limits are now."""
        self.floor, self.last, finished = floor, last, set(holes)
        for row in rows:
            if row.seq not in finished and not self._restore_row(row, payloads or {}):
                self._space.counts["messages_dropped_damaged"] += 1
        for seq in range(floor + 1, last + 1):
            if seq not in self.entries:
                self.finish(seq)

    def _restore_row(self, row: MessageRow, payloads: Mapping[int, SharedPayload]) -> bool:
        if row.meta not in (_META, _SHARED_META):
            return False
        entry, shared = msgspec.msgpack.decode(row.body, type=BacklogEntry), None
        if row.meta == _SHARED_META:
            if (shared := payloads.get(int(entry.message.payload))) is None:
                return False
            entry.message.payload = shared.data
        self._keep(row.seq, entry, shared)
        return True

    def discard(self) -> None:
        """Remove everything for good."""
        for seq in list(self.entries):
            self._forget(seq)
        self.entries, self.floor = {}, self.last
        if self.partition:
            self._space.journal.remove(self.partition)
            self.partition = 0


def stored_payload(partition: int, rows: Iterable[MessageRow]) -> SharedPayload | None:
    """Return the payload of a partition, unless it is damaged."""
    return next((SharedPayload(row.body, partition) for row in rows if row.meta == _META), None)
