"""The messages that wait for one session or one other site, in order. Those of an absent client are only on disk."""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple, Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dep2p.protocols.fairness.shares import SHARE_OF_FREE, MemberShares
from dep2p.protocols.mqtt.journal import BrokerJournal, encode_record
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.queues.range_set import Ranges
from dep2p.protocols.queues.records import MessageRow

_ENTRY_BYTES: Final = 320
"""The memory of an entry without its topic, properties and payload."""
_CLIENTS_NOTED: Final = 8
_META: Final = b"\x01"
"""The format of a stored entry."""
_SHARED_META: Final = b"\x02"
"""The same, but its payload is the number of the partition that has it."""
PAYLOAD_KEY: Final = "payload:"
DROPS_KEY: Final = "unrecorded drops"
SHARED_BYTES_MIN: Final = 1_024
"""A smaller payload is cheaper to repeat than to refer to."""
RESIDENT_BYTES: Final = 16_384
"""So much of an absent client's backlog stays in memory."""
PAGE_BYTES: Final = 262_144


class BacklogEntry(Struct, array_like=True, gc=False):
    """A message for one receiver."""

    message: MqttMessage
    qos: int
    retain: bool = False
    identifiers: tuple[int, ...] = ()
    share: str = ""
    """The shared subscription for which this receiver was chosen."""
    queued_at_s: int = 0
    """The Unix time since which it waits for a bridge; 0 for other receivers."""

    @property
    def size_bytes(self) -> int:
        """The memory that it takes."""
        message = self.message
        return _ENTRY_BYTES + len(message.topic) + len(message.properties) + len(message.payload) + len(self.share)


class SharedPayload(Struct, eq=False):
    """A payload for several sessions. It takes memory and disk once, until the last of them is done with it."""

    size_bytes: int
    partition: int = 0
    data: bytes = b""
    residents: int = 0
    """The entries in memory that have it. Without any, ``data`` is empty."""
    holders: int = 0
    token: str = ""
    """Whose share of the memory it uses."""


class BacklogEvents(Protocol):
    """What sessions and their backlogs tell the broker's shell. No method blocks."""

    def on_dropped(self, client_id: str, message_id: bytes, topic: bytes, reason: str) -> None:
        """A client will not get a message."""

    def on_job_taken(self, job: MqttMessage, message_id: bytes) -> None:
        """A job falls to this site. ``message_id`` is that of its pub/sub message."""

    def on_job_dropped(self, entry: BacklogEntry, reason: str) -> None:
        """No worker will get a job."""

    def on_left_behind(self, client_id: str, count: int) -> None:
        """A session ends with messages that are lost."""

    def on_unread(self, key: str) -> None:
        """A session needs the next page of its backlog from the disk."""


class BrokerSpace:
    """The memory and the store that all backlogs share."""

    def __init__(
        self, backlog_bytes_max: int, bytes_max: int, counts: Counter[str], prefix: SitePrefix, events: BacklogEvents
    ) -> None:
        self.journal: BrokerJournal = BrokerJournal()
        self.counts = counts
        self.prefix = prefix
        self.events = events
        self.traced_id = b""
        """While a trace is on, the id of the pub/sub message that is being passed on."""
        self.on_room: Callable[[str, float], None] = lambda _share, _now: None
        """Called with a shared subscription and the time, when one of its workers may have room again."""
        self.backlog_bytes_max = backlog_bytes_max
        self.free_bytes: int = bytes_max
        self.unrecorded_drops: Counter[str] = Counter()
        """By counter, the acknowledged messages that were dropped and are not among the node's losses yet."""
        self.held_jobs: Counter[int] = Counter()
        """The ids of the jobs in all backlogs."""
        self.on_job_left: list[Callable[[str, int], None]] = []
        """Called with the shared subscription and the id of a job that is in no backlog any more."""
        self._tokens = MemberShares[str](bytes_max)
        self._clients: dict[str, dict[str, int]] = {}
        """By counter, the last clients with a drop, and the counter's value after it."""

    def lose(self, counter: str, count: int = 1, *, qos: int = 1, client_id: str = "") -> None:
        """Count dropped messages. Above QoS 0 they were acknowledged, so they become a loss of the node."""
        self.counts[counter] += count
        if count and client_id:
            self.note_client(counter, client_id)
        if count and qos:
            self.add_drops(counter, count)

    def note_client(self, counter: str, client_id: str) -> None:
        """Record the client for which a counter has just risen."""
        clients = self._clients.setdefault(counter, {})
        clients.pop(client_id, None)
        clients[client_id] = self.counts[counter]
        if len(clients) > _CLIENTS_NOTED:
            del clients[next(iter(clients))]

    def clients_of(self, counter: str, rise: int) -> list[str]:
        """Return some of the clients that the last ``rise`` drops of a counter were for, the latest first."""
        before = self.counts[counter] - rise
        return [each for each, count in reversed(self._clients.get(counter, {}).items()) if count > before]

    def add_drops(self, counter: str, count: int) -> None:
        """Change `unrecorded_drops`. It is on disk before the messages are acknowledged, so a crash hides none."""
        self.unrecorded_drops += Counter({counter: count})
        self.journal.put(DROPS_KEY, (lambda: dict(self.unrecorded_drops)) if self.unrecorded_drops else None)

    def charge(self, size_bytes: int, token: str) -> None:
        """Count the memory of a token's client, or free it with a negative size."""
        self.free_bytes -= size_bytes
        if token and size_bytes > 0:
            self._tokens.take(token, size_bytes)
        elif token and size_bytes:
            self._tokens.release(token, -size_bytes)

    def hold(self, shared: SharedPayload, data: bytes, token: str, *, is_stored: bool) -> None:
        """Count one more session that needs a payload."""
        if not shared.holders:
            shared.token = token
            self.charge(shared.size_bytes, token)
        shared.holders += 1
        if is_stored and not shared.partition:
            partition = shared.partition = self.journal.new_partition()
            self.journal.put(f"{PAYLOAD_KEY}{partition}", lambda: {"partition": partition})
            self.journal.append(MessageRow(partition, 1, _META, data))

    def release(self, shared: SharedPayload) -> None:
        """Undo `hold`."""
        shared.holders -= 1
        if not shared.holders:
            self.charge(-shared.size_bytes, shared.token)
            if shared.partition:
                self.journal.put(f"{PAYLOAD_KEY}{shared.partition}", None, is_urgent=False)
                self.journal.remove(shared.partition)
                shared.partition = 0

    def has_room(self, held_bytes: int, more_bytes: int, token: str = "") -> bool:
        """Whether a holder may grow. None gets more than stays free, so sleeping clients leave room for active ones."""
        for_others = self._tokens.held(token) // SHARE_OF_FREE if token else 0
        return held_bytes < self.backlog_bytes_max and held_bytes + more_bytes <= self.free_bytes - for_others


class EntryExpiry(NamedTuple):
    """What it takes to drop an entry without reading it."""

    at_s: float
    seq: int
    own_bytes: int
    """Its size without a shared payload."""


class StoredBacklog(Struct):
    """A partition as the start has found it."""

    floor: int
    last: int
    entries: dict[int, BacklogEntry] = {}
    """Those that belong in memory. A shared payload is left out."""
    shared: dict[int, int] = {}
    """The partition of each shared payload, by the entry's number."""
    gone: list[int] = []
    cut: list[tuple[int, int]] = []
    """The inclusive ranges of numbers that have no rows."""
    expiries: list[EntryExpiry] = []
    unread: int = 0
    unread_bytes: int = 0
    damaged: int = 0


def stored_entry(row: MessageRow) -> tuple[BacklogEntry | None, int]:
    """Return a row's entry unless it is damaged, and the partition of its shared payload or 0."""
    if row.meta not in (_META, _SHARED_META):
        return None, 0
    entry, partition = msgspec.msgpack.decode(row.body, type=BacklogEntry), 0
    if row.meta == _SHARED_META:
        partition, entry.message.payload = int(entry.message.payload), b""
    return entry, partition


def _own_bytes(entry: BacklogEntry, shared: SharedPayload | None) -> int:
    return entry.size_bytes - (0 if shared is None else shared.size_bytes)


class MqttBacklog:
    """Numbered entries. With a partition they are on disk, and the limits count them also if they are only there."""

    __slots__ = (
        "_cut",
        "_expiries",
        "_space",
        "_token",
        "_unread_bytes",
        "entries",
        "floor",
        "holes",
        "last",
        "partition",
        "shared",
        "size_bytes",
        "unread",
    )

    def __init__(self, space: BrokerSpace, partition: int, token: str = "") -> None:
        self._space = space
        self._token = token
        self.partition: int = partition
        self.entries: dict[int, BacklogEntry] = {}
        self.floor: int = 0
        """All entries up to this number are gone."""
        self.holes: dict[int, None] = {}
        """The numbers above the floor whose entries are gone, although their rows stay until the floor passes."""
        self._cut = Ranges()
        """Those whose rows are gone too. Behind one entry that stays, any number of others may expire."""
        self._expiries: list[EntryExpiry] = []
        """A heap. It may also have entries that are gone."""
        self.last: int = 0
        self.size_bytes: int = 0
        self.shared: dict[int, SharedPayload] = {}
        self.unread: int = 0
        """The number of entries that are only on disk."""
        self._unread_bytes = 0
        """Their size without shared payloads."""

    @property
    def count(self) -> int:
        """The number of entries, in memory or not."""
        return len(self.entries) + self.unread

    def is_unread(self, seq: int) -> bool:
        """Whether an entry is only on disk."""
        return bool(self.unread) and seq not in self.entries and self._has(seq)

    def _has(self, seq: int) -> bool:
        return self.floor < seq <= self.last and seq not in self.holes and seq not in self._cut

    def numbers(self) -> Iterator[int]:
        """Yield the numbers of its entries, in memory or not."""
        return filter(self._has, range(self.floor + 1, self.last + 1))

    def drop(self, seq: int) -> None:
        """Remove an entry. If it is only on disk, its room is freed with the last such entry."""
        if self.is_unread(seq):
            self._count_unread(-1, 0)
            self._release(seq)
        self.finish(seq)

    @property
    def finished(self) -> int:
        """How many entries have left it."""
        return self.floor + len(self.holes) + self._cut.items

    def has_room(self, size_bytes: int) -> bool:
        """Whether it may take so much more memory."""
        return self._space.has_room(self.size_bytes, size_bytes, self._token)

    def add(
        self,
        entry: BacklogEntry,
        shared: SharedPayload | None = None,
        is_absent: bool = False,
        *,
        is_owed: bool = False,
    ) -> bool:
        """Append an entry, unless there is no room. One that ``is_owed`` is bounded only by the broker's memory."""
        if not self._space.has_room(0 if is_owed else self.size_bytes, entry.size_bytes, self._token):
            return False
        self.last += 1
        if shared is not None:
            self._hold(self.last, shared, entry.message.payload)
        if entry.message.expires_at_s is not None:
            heapq.heappush(
                self._expiries, EntryExpiry(entry.message.expires_at_s, self.last, _own_bytes(entry, shared))
            )
        is_stored_for_later = is_absent and self.partition
        may_leave = is_stored_for_later and not (entry.share or self._space.journal.is_full)
        if may_leave and self.size_bytes + entry.size_bytes > RESIDENT_BYTES:
            self._count_unread(1, _own_bytes(entry, shared))
        else:
            self._keep(self.last, entry, shared)
        if self.partition:
            if shared is not None:
                entry = replace(entry, message=replace(entry.message, payload=b"%d" % shared.partition))
            meta = _META if shared is None else _SHARED_META
            self._space.journal.append(MessageRow(self.partition, self.last, meta, encode_record(entry)))
        return True

    def _hold(self, seq: int, shared: SharedPayload, data: bytes) -> None:
        self.shared[seq] = shared
        self.size_bytes += shared.size_bytes
        self._space.hold(shared, data, self._token, is_stored=bool(self.partition))

    def _release(self, seq: int) -> None:
        if (shared := self.shared.pop(seq, None)) is not None:
            self.size_bytes -= shared.size_bytes
            self._space.release(shared)

    def _count_unread(self, count: int, size_bytes: int) -> None:
        self.unread += count
        if not self.unread:  # the size of a damaged entry is not known
            size_bytes = -self._unread_bytes
        self._unread_bytes += size_bytes
        self.size_bytes += size_bytes
        self._space.charge(size_bytes, self._token)

    def _keep(self, seq: int, entry: BacklogEntry, shared: SharedPayload | None) -> None:
        self.entries[seq], size = entry, entry.size_bytes
        if job_id := entry.message.job_id:
            self._space.held_jobs[job_id] += 1
        if shared is not None:
            shared.data, size = entry.message.payload, size - shared.size_bytes
            shared.residents += 1
        self.size_bytes += size
        self._space.charge(size, self._token)

    def _forget(self, seq: int) -> None:
        entry, held = self.entries.pop(seq), self._space.held_jobs
        if (job_id := entry.message.job_id) and (left := held.pop(job_id) - 1):
            held[job_id] = left
        elif job_id:
            for notify in self._space.on_job_left:
                notify(entry.share, job_id)
        size = entry.size_bytes
        if self.shared and (shared := self.shared.get(seq)) is not None:
            size -= shared.size_bytes
            shared.residents -= 1
            if not shared.residents:
                shared.data = b""
            self._release(seq)
        self.size_bytes -= size
        self._space.charge(-size, self._token)

    def page_from(self, first: int) -> tuple[range, list[int]]:
        """Return the numbers of the next page, and the partitions of its shared payloads."""
        end, size, partitions = first, 0, list[int]()
        while self.is_unread(end) and size < PAGE_BYTES:
            if (shared := self.shared.get(end)) is not None:
                size += shared.size_bytes
                partitions.append(shared.partition)
            end, size = end + 1, size + _ENTRY_BYTES
        return range(first, end), partitions

    def load(self, seq: int, entry: BacklogEntry | None, payloads: Mapping[int, bytes]) -> None:
        """Take an unread entry from the store; None if it is damaged."""
        self._count_unread(-1, 0 if entry is None else -entry.size_bytes)
        if entry is not None and (shared := self.shared.get(seq)) is not None:
            entry.message.payload = shared.data or payloads[shared.partition]
            entry = entry if entry.message.payload else None
        if entry is None:
            self._space.counts["messages_dropped_damaged"] += 1
            self._release(seq)
            self.finish(seq)
        else:
            self._keep(seq, entry, self.shared.get(seq))

    def finish(self, seq: int) -> None:
        """Remove an entry above the floor."""
        if seq in self.entries:
            self._forget(seq)
        if seq == self.floor + 1:
            self._raise_floor(seq)
        else:
            self.holes[seq] = None
        if self._expiries and len(self._expiries) > 2 * self.count:
            self._expiries = sorted(each for each in self._expiries if self._has(each.seq))

    def drop_expired(self, now: float, sent: int = 0, report: Callable[[int], None] = lambda _seq: None) -> None:
        """Free the room of expired entries, and ``report`` each first. Those up to ``sent`` stay, as MQTT demands."""
        while self._expiries and self._expiries[0].at_s < now:
            expiry = heapq.heappop(self._expiries)
            if expiry.seq <= sent or not self._has(expiry.seq):
                continue
            report(expiry.seq)
            self._space.counts["messages_expired"] += 1
            if expiry.seq in self.entries:
                self._forget(expiry.seq)
            else:
                self._count_unread(-1, -expiry.own_bytes)
                self._release(expiry.seq)
            self._note_cut(expiry.seq, expiry.seq)
            if self.partition and (whole := self._cut.around(expiry.seq)):
                self._space.journal.cut(self.partition, *whole)

    def _note_cut(self, low: int, high: int) -> None:
        if low == self.floor + 1:
            self._raise_floor(high)
        else:
            self._cut.add_range(low, high)

    def _raise_floor(self, seq: int) -> None:
        """Move the floor to a number, and on to just before the next entry."""
        seq = self._cut.take_after(seq)
        while seq + 1 in self.holes:
            del self.holes[seq + 1]
            seq = self._cut.take_after(seq + 1)
        self.floor = seq
        if not self.entries:
            self.entries = {}  # a dict never shrinks
        if self.partition:
            self._space.journal.trim(self.partition, seq)

    def restore(self, stored: StoredBacklog, payloads: Mapping[int, SharedPayload]) -> None:
        """Take what the store holds, whatever the limits are now."""
        self.floor, self.last = stored.floor, stored.last
        self._space.counts["messages_dropped_damaged"] += stored.damaged
        self._count_unread(stored.unread, stored.unread_bytes)
        for seq, partition in stored.shared.items():
            self._hold(seq, payloads[partition], b"")
        for seq, entry in stored.entries.items():
            if (shared := self.shared.get(seq)) is not None:
                entry.message.payload = shared.data
            self._keep(seq, entry, shared)
        for seq in stored.gone:
            self.finish(seq)
        for low, high in stored.cut:
            self._note_cut(low, high)
        self._expiries = sorted(stored.expiries)

    def discard(self) -> None:
        """Remove everything for good."""
        for seq in list(self.entries):
            self._forget(seq)
        for seq in list(self.shared):
            self._release(seq)
        self._count_unread(-self.unread, 0)
        self.entries, self.floor = {}, self.last
        if self.partition:
            self._space.journal.remove(self.partition)
            self.partition = 0


def stored_payload(rows: Iterable[MessageRow]) -> bytes:
    """Return the payload of a partition; nothing if it is damaged."""
    return next((row.body for row in rows if row.meta == _META), b"")
