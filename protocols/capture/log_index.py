"""Finds a copy's messages by author and seqno, so that it can detect repeats and compare itself with other copies.
Pure.

A *stream* is the reliable messages of one author, or its plain ones. The index also remembers what was removed, so that
repair does not bring it back. If the index is on disk, its methods raise `PageNeededError`; call them again after
loading the page.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, takewhile
from operator import itemgetter
from typing import Final, NamedTuple

from msgspec import Struct, field

from dep2p.protocols.capture.key_set import KeySet, StoredKeys
from dep2p.protocols.capture.position import RUN_SEQNOS
from dep2p.protocols.capture.wire import KEY_BYTES, Place

_PREFIX_BYTES: Final = KEY_BYTES - 8
_SEQ_BYTES: Final = 5
_SEQNO_MAX: Final = 2**64 - 1
_PLACE_BYTES: Final = _SEQ_BYTES + 16 + 8
_TOPICS_MAX: Final = (1 << 15) - 1
_LATE: Final = 1 << 15
_SEQ_SHIFT: Final = 16
"""The bit position of a message's offset in its index value.

The lower bits hold the topic's number, and the flag `_LATE` for a message that arrived after a later message.
"""
_REMOVED_RUNS_MAX: Final = 20_000
_REMOVED_TOPICS_MAX: Final = 4_096
_FLOORS_MAX: Final = 16_384
_STEP_KEYS: Final = 1_024
_PRUNED_KEYS: Final = 256


def key_of(stream: bytes, seqno: int) -> bytes:
    """Return the key under which copies compare a message."""
    return stream[-_PREFIX_BYTES:] + seqno.to_bytes(8)


def is_reliable(key: bytes) -> bool:
    """Return whether a key is that of a reliable message."""
    return key[:_PREFIX_BYTES].endswith(b"r")


class Floors(Struct, array_like=True):
    """For each stream, the seqno up to which repair must not fetch messages, because they were removed or have
    expired."""

    seqnos: dict[bytes, bytes] = {}

    def raise_to(self, key: bytes) -> None:
        """Exclude the message with this key, and all earlier ones of its stream, from repair."""
        prefix = key[:_PREFIX_BYTES]
        self.seqnos[prefix] = max(self.seqnos.pop(prefix, b""), key[_PREFIX_BYTES:])
        if len(self.seqnos) > _FLOORS_MAX:
            del self.seqnos[next(iter(self.seqnos))]

    def covers(self, low: bytes, high: bytes) -> bool:
        """Return whether all keys from ``low`` to ``high`` are excluded from repair."""
        prefix = low[:_PREFIX_BYTES]
        return prefix in self.seqnos and high.startswith(prefix) and high[_PREFIX_BYTES:] <= self.seqnos[prefix]


class Removals(Struct):
    """What a copy stores about the messages that have left its log."""

    floors: Floors
    trimmed: int = 0
    """The offset up to which removals from the start of the log are recorded here."""
    topics: dict[str, Place] = {}
    """The offset, stream and seqno of the last removed message of each topic."""
    unknown_until: int = 0
    """Up to this offset, messages may have been removed whose topics are not known."""
    highest: int = 0
    forgotten_us: int = 0
    """Messages that were first stored before this Unix time may have been removed without an entry in ``floors``."""
    runs: dict[bytes, list[tuple[int, int]]] = {}
    """For each author's reliable stream: the latest ranges of seqnos that were removed from the log.

    Unlike ``floors``, these ranges prove that the copy once had each of their messages.
    """


class RepairedRun(Struct, array_like=True):
    """A range of offsets that repair has filled with messages of about the same age, which expire together."""

    low: int
    high: int
    period: int
    stored_us: int


class PruneStep(NamedTuple):
    """The result of `LogIndex.prune_stream`. ``goes_on_at`` is the next call's ``start``, or None at the end."""

    kept: int
    """How many of the examined keys stay, because their messages are still stored."""
    goes_on_at: int | None


class StreamRun(Struct):
    """Messages of one stream with rising seqnos, in the order of the log."""

    stream: bytes
    is_repaired: bool
    seqnos: list[int] = []
    values: list[int] = []


class IndexTables(Struct):
    """The parts of an index that grow with its authors and topics, and not with its messages."""

    highest: dict[bytes, int] = {}
    """For each stream: an upper bound of its indexed seqnos."""
    topics: list[str] = field(default_factory=lambda: [""])
    """The topic names by their numbers. 0 stands for all topics beyond the limit; any other empty entry is unused."""
    topic_ends: list[int] = field(default_factory=lambda: [0])
    """The offset of the last message of each topic, by the topic's number."""


def _is_in_runs(runs: list[tuple[int, int]], seqno: int) -> bool:
    at = bisect_right(runs, seqno, key=itemgetter(0))
    return at > 0 and seqno <= runs[at - 1][1]


def _extend_runs(runs: list[tuple[int, int]], seqnos: Iterable[int]) -> None:
    for seqno in seqnos:
        at = bisect_right(runs, seqno, key=itemgetter(0))
        if not at or seqno > runs[at - 1][1] + 1:
            runs.insert(at, (seqno, seqno))
        elif seqno > runs[at - 1][1]:
            runs[at - 1] = (runs[at - 1][0], seqno)


def _place_key(seq: int, stream: bytes = b"", seqno: int = 0) -> bytes:
    return seq.to_bytes(_SEQ_BYTES) + stream + seqno.to_bytes(8)


class LogIndex:
    """The index of one log. Messages are added in the order of the log, and adding one again changes nothing."""

    def __init__(
        self,
        removals: Removals,
        tables: IndexTables | None = None,
        keys: StoredKeys | None = None,
        overtakers: StoredKeys | None = None,
        *,
        has_blocks: bool = False,
    ) -> None:
        """``has_blocks``: the store keeps history in blocks. It can then search by topic itself, but may keep no
        message ids."""
        self.keys: KeySet = KeySet(KEY_BYTES, keys)
        self.overtaking: KeySet = KeySet(_PLACE_BYTES, overtakers)
        self.removals = removals
        self.tables: IndexTables = tables or IndexTables()
        self._has_blocks = has_blocks
        self._removed_streams = {stream[-_PREFIX_BYTES:]: stream for stream in removals.runs}
        """The streams in `Removals.runs`, by the part of their names that a key has."""
        self._highest = self.tables.highest
        self._topics = self.tables.topics
        self._topic_numbers = {topic: number for number, topic in enumerate(self._topics) if topic}
        self._free_numbers = [number for number, topic in enumerate(self._topics) if number and not topic]
        self._seqs: dict[int, array[int]] = {}
        """For a store without blocks: the offsets of each topic's messages."""

    def seq_of(self, key: bytes) -> int:
        """Return the offset of the message with this key; 0 if it is not indexed."""
        return (self.keys.get(key) or 0) >> _SEQ_SHIFT

    def keys_at(self, seqs: range, low: bytes) -> Iterator[tuple[bytes, int]]:
        """Yield the key and offset of each message in a range of offsets, in key order, beginning at the key
        ``low``."""
        for key, value in self.keys.with_values(range(seqs.start << _SEQ_SHIFT, seqs.stop << _SEQ_SHIFT), low):
            yield key, value >> _SEQ_SHIFT

    def has(self, stream: bytes, seqno: int) -> bool:
        """Return whether a message is indexed."""
        return seqno <= self._highest.get(stream, -1) and key_of(stream, seqno) in self.keys

    def has_had(self, stream: bytes, seqno: int) -> bool:
        """Return whether a message is in the index, or is known to have been stored here and removed since."""
        return _is_in_runs(self.removals.runs.get(stream, []), seqno) or self.has(stream, seqno)

    def has_had_key(self, key: bytes) -> bool:
        """Do `has_had` for the key of a message."""
        return key in self.keys or _is_in_runs(self._removed_runs(key), int.from_bytes(key[_PREFIX_BYTES:]))

    def has_never_had(self, key: bytes) -> bool:
        """Return whether a reliable message has certainly never been stored here, even if later ones were removed."""
        if self.has_had_key(key):
            return False
        if not self.removals.floors.covers(key, key):
            return True
        if not (runs := self._removed_runs(key)):
            return False
        has_all_runs = len(runs) < self._runs_max() and len(self.removals.runs) < _FLOORS_MAX
        return has_all_runs or int.from_bytes(key[_PREFIX_BYTES:]) > runs[0][0]

    def _removed_runs(self, key: bytes) -> list[tuple[int, int]]:
        return self.removals.runs.get(self._removed_streams.get(key[:_PREFIX_BYTES], b""), [])

    def _runs_max(self) -> int:
        """Return how many ranges of removed seqnos are kept of each stream."""
        return max(1, _REMOVED_RUNS_MAX // (len(self.removals.runs) + 8))

    def has_earlier(self, stream: bytes, seqno: int) -> bool:
        """Return whether an earlier message of a stream is indexed."""
        return next(self._stream(stream, 0), (seqno,))[0] < seqno

    def had_of(self, stream: bytes, seqnos: Sequence[int]) -> list[int]:
        """Return those of the seqnos that the log has or has had. If all are new, that takes a single lookup."""
        low, high, runs = min(seqnos), max(seqnos), self.removals.runs.get(stream)
        may_be_indexed = (
            low <= self._highest.get(stream, -1) and next(self._stream(stream, low), (high + 1,))[0] <= high
        )
        if may_be_indexed or (runs and low <= runs[-1][1]):
            return [seqno for seqno in seqnos if self.has_had(stream, seqno)]
        return []

    def runs_of(self, messages: Iterable[tuple[int, bytes, int, str, bool]]) -> list[StreamRun]:
        """Group new messages by stream for `add`. Each is an offset, stream, seqno, topic, and whether repair brought
        it."""
        runs: list[StreamRun] = []
        last_of: dict[bytes, StreamRun] = {}
        for seq, stream, seqno, topic, is_repaired in messages:
            run = last_of.get(stream)
            if run is None or seqno <= run.seqnos[-1] or run.is_repaired != is_repaired:
                run = last_of[stream] = StreamRun(stream, is_repaired)
                runs.append(run)
            run.seqnos.append(seqno)
            run.values.append(seq << _SEQ_SHIFT | self._note_topic(topic, seq))
        return runs

    def add(self, run: StreamRun) -> None:
        """Add one of the groups from `runs_of` to the index."""
        stream, seqnos = run.stream, run.seqnos
        late = bisect_left(seqnos, self._highest.get(stream, 0))
        if late and (run.is_repaired or stream.endswith(b"r")):
            self._note_overtakers(stream, seqnos[:late], run.is_repaired)
        values = [value | _LATE for value in run.values[:late]] + run.values[late:]
        self.keys.add_all([key_of(stream, seqno) for seqno in seqnos], values)
        if late < len(seqnos):
            self._highest[stream] = seqnos[-1]

    def _note_overtakers(self, stream: bytes, seqnos: list[int], is_repaired: bool) -> None:
        """Record the overtakers of ``seqnos``, which have arrived after later messages of their stream.

        Each overtaker is the indexed message with the next higher seqno. A reader that reaches it first fetches the
        late messages.
        """
        at = 0
        while at < len(seqnos) and (following := next(self._stream(stream, seqnos[at]), None)):
            later, its_value = following
            end = bisect_left(seqnos, later, at)
            # A much lower seqno that the author brings itself is of a later run with a wrong clock.
            if end > at and (is_repaired or later - seqnos[end - 1] < RUN_SEQNOS):
                self.overtaking.add(_place_key(its_value >> _SEQ_SHIFT, stream, later))
            at = max(end, at + 1)

    # Topics

    def _note_topic(self, topic: str, seq: int) -> int:
        """Record the offset of a topic's latest message, and return the topic's number."""
        number = self._topic_numbers.get(topic) or self._new_number(topic)
        if self.tables.topic_ends[number] < seq:
            self.tables.topic_ends[number] = seq
            if not self._has_blocks:
                self._seqs.setdefault(number, array("Q")).append(seq)
        return number

    def _new_number(self, topic: str) -> int:
        if not topic or len(self._topic_numbers) >= _TOPICS_MAX:
            return 0
        if not self._free_numbers:
            self._free_numbers.append(len(self._topics))
            self._topics.append("")
            self.tables.topic_ends.append(0)
        number = self._topic_numbers[topic] = self._free_numbers.pop()
        self._topics[number] = topic
        return number

    def candidates(self, wanted: str | Callable[[str], object], after: int, most: int, count: int) -> list[int] | None:
        """Return the next ``count`` offsets whose messages may have the wanted topics. Return None if more than
        ``most`` such messages follow, since a scan of the log is then cheaper."""
        assert not self._has_blocks
        if isinstance(wanted, str):
            numbers: Iterable[int] = [self._topic_numbers.get(wanted, 0)]
        else:
            numbers = (number for number, topic in enumerate(self._topics) if not number or wanted(topic))
        found: list[int] = []
        for seqs in filter(None, map(self._seqs.get, numbers)):
            start = bisect_right(seqs, after)
            if (most := most - len(seqs) + start) < 0:
                return None
            found += seqs[start : start + count]
        return sorted(found)[:count]

    # Order

    def _stream(self, stream: bytes, seqno: int) -> Iterator[tuple[int, int]]:
        """Yield the indexed seqnos of a stream from ``seqno`` upwards, each with its packed value."""
        prefix = stream[-_PREFIX_BYTES:]
        for key, value in takewhile(lambda item: item[0].startswith(prefix), self.keys.items(key_of(stream, seqno))):
            yield int.from_bytes(key[_PREFIX_BYTES:]), value

    def places_in(self, stream: bytes, seqno: int, seqs: range) -> Iterator[tuple[int, int]]:
        """Yield the offset and seqno of a stream's messages in a range of offsets, from ``seqno`` upwards."""
        prefix, values = stream[-_PREFIX_BYTES:], range(seqs.start << _SEQ_SHIFT, seqs.stop << _SEQ_SHIFT)
        for key, value in self.keys.with_values(values, key_of(stream, min(seqno, _SEQNO_MAX))):
            if not key.startswith(prefix) or seqno > _SEQNO_MAX:
                return
            yield value >> _SEQ_SHIFT, int.from_bytes(key[_PREFIX_BYTES:])

    def has_earlier_from(self, stream: bytes, seqno: int, start: int) -> bool:
        """Return whether a message that its author published before ``seqno`` lies at the offset ``start`` or later."""
        later = range(start, 1 << 8 * _SEQ_BYTES)
        if not self.overtaking or (lowest := next(self.places_in(stream, 0, later), None)) is None:
            return False
        if lowest[1] >= seqno:
            return False
        if next(self.places_in(stream, max(0, seqno - RUN_SEQNOS), later), (0, seqno))[1] < seqno:
            return True
        # It is of another run. That may be a later one with a wrong clock, which has overtaken nothing.
        return any(its == stream and lowest[1] < each <= seqno for _, its, each in self._overtakers(0, lowest[0]))

    def overtakers(self, after: int, end: int) -> list[Place]:
        """Return the messages in a range of offsets that were stored before an earlier message of their own stream."""
        return list(self._overtakers(after, end)) if self.overtaking and after < end else []

    def _overtakers(self, after: int, end: int) -> Iterator[Place]:
        for key, _ in self.overtaking.items(_place_key(after + 1)):
            if (seq := int.from_bytes(key[:_SEQ_BYTES])) > end:
                return
            yield seq, key[_SEQ_BYTES:-8], int.from_bytes(key[-8:])

    def overtaken(self, by: Place, start: int) -> tuple[list[int], int]:
        """Return the offsets of the messages that have a lower seqno than ``by``, but were stored after it.

        The search begins at the seqno ``start``. The second result is the seqno at which the next call continues.
        """
        seq, stream, end = by
        if start >= end:
            return [], end
        later, last = range((seq + 1) << _SEQ_SHIFT, 1 << 64), key_of(stream, end - 1)
        keys = takewhile(lambda each: each[0] <= last, self.keys.with_values(later, key_of(stream, start)))
        found = list(islice(keys, _STEP_KEYS))
        seqs = [value >> _SEQ_SHIFT for _, value in found]
        return seqs, int.from_bytes(found[-1][0][_PREFIX_BYTES:]) + 1 if len(found) == _STEP_KEYS else end

    # Removed messages

    def prune_stream(self, stream: bytes, start: int, is_gone: Callable[[int], bool], are_replaced: bool) -> PruneStep:
        """Drop a batch of a stream's removed messages from the index, beginning at the seqno ``start``.

        ``are_replaced``: they are last values, which are removed anywhere in the log. Otherwise only its start is
        removed.
        """
        gone: dict[int, int] = {}
        kept, goes_on_at = 0, None
        for seqno, value in self._stream(stream, start):
            if len(gone) + kept == _PRUNED_KEYS:
                goes_on_at = seqno
                break
            if is_gone(value >> _SEQ_SHIFT):
                gone[seqno] = value
                continue
            kept += 1
            if not are_replaced and not value & _LATE:
                break
        self.keys.discard_all([key_of(stream, seqno) for seqno in gone])
        if gone and not are_replaced:
            self._note_removed(stream, gone)
        return PruneStep(kept, goes_on_at)

    def forget_if_empty(self, stream: bytes) -> None:
        """Forget a stream that has no message left."""
        if next(self._stream(stream, 0), None) is None:
            del self._highest[stream]

    def prune_overtakers(self, low: int, high: int) -> bool:
        """Drop a batch of the `overtakers` in a removed range of offsets; return whether there were any."""
        gone = [_place_key(*each) for each in islice(self._overtakers(low - 1, high), _STEP_KEYS)]
        self.overtaking.discard_all(gone)
        return bool(gone)

    def prune_topics(self, is_gone: Callable[[int], bool], trimmed: int) -> Iterator[int]:
        """Drop removed messages from the index by topic. Call this after `prune_stream` has finished for all streams.

        It yields after compacting each topic, so that the caller can pause. The value is the number of offsets kept.
        """
        self.removals.trimmed = trimmed
        if self._has_blocks:  # no start builds this index again, so it must reuse the numbers of past topics
            for topic, number in list(self._topic_numbers.items()):
                if self.tables.topic_ends[number] <= trimmed:
                    self._topics[number] = ""
                    self._free_numbers.append(self._topic_numbers.pop(topic))
        lists = list(self._seqs.values())
        if sum(map(len, lists)) > 1.25 * len(self.keys):
            for seqs in lists:
                del seqs[: bisect_right(seqs, trimmed)]
        if sum(map(len, lists)) > 2 * len(self.keys):  # they have left from the middle of the log
            for seqs in filter(None, lists):
                seqs[:] = array("Q", [seq for seq in seqs if not is_gone(seq)])
                yield len(seqs)

    def _note_removed(self, stream: bytes, gone: dict[int, int]) -> None:
        """Record removed messages in `removals`. ``gone`` has their packed values, by ascending seqno."""
        removals = self.removals
        removals.floors.raise_to(key_of(stream, max(gone)))
        last_of_topic = {gone[seqno] & _TOPICS_MAX: seqno for seqno in sorted(gone, key=gone.__getitem__)}
        for number, seqno in last_of_topic.items():
            topic, place = self._topics[number], (gone[seqno] >> _SEQ_SHIFT, stream, seqno)
            removals.highest = max(removals.highest, place[0])
            removals.topics[topic] = max(removals.topics.pop(topic, place), place)
            if not topic or len(removals.topics) > _REMOVED_TOPICS_MAX:
                forgotten = removals.topics.pop(topic and next(iter(removals.topics)))
                removals.unknown_until = max(removals.unknown_until, forgotten[0])
        if stream.endswith(b"r"):
            runs = removals.runs[stream] = removals.runs.pop(stream, [])
            self._removed_streams[stream[-_PREFIX_BYTES:]] = stream
            _extend_runs(runs, gone)
            del runs[: -self._runs_max()]
            if len(removals.runs) > _FLOORS_MAX:
                del removals.runs[oldest := next(iter(removals.runs))]
                self._removed_streams.pop(oldest[-_PREFIX_BYTES:], None)
