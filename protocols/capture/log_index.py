"""Which messages a copy has, by author and seqno, and what it has removed. Pure.

A *stream* is the reliable messages of one author, or its plain ones. It has the name of its mark in a position.
"""

from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator
from itertools import islice, takewhile
from typing import Final

from msgspec import Struct

from dep2p.protocols.capture.key_set import KeySet
from dep2p.protocols.capture.position import RUN_SEQNOS
from dep2p.protocols.capture.wire import KEY_BYTES, Place

_PREFIX_BYTES: Final = KEY_BYTES - 8
_SEQ_BITS: Final = 40
_SEQ_MASK: Final = (1 << _SEQ_BITS) - 1
_TOPICS_MAX: Final = (1 << 15) - 1
_LATE: Final = 1 << 55
"""A key's value has the message's number in the log, the number of its topic, and this bit if it was overtaken."""
_REMOVED_TOPICS_MAX: Final = 4_096
_FLOORS_MAX: Final = 16_384
_STEP_KEYS: Final = 1_024


def key_of(stream: bytes, seqno: int) -> bytes:
    """Return the key under which copies compare a message."""
    return stream[-_PREFIX_BYTES:] + seqno.to_bytes(8)


class Floors(Struct, array_like=True):
    """For each stream, the key up to which a copy wants no message."""

    seqnos: dict[bytes, bytes] = {}

    def raise_to(self, key: bytes) -> None:
        """Rule out a message and those before it."""
        prefix = key[:_PREFIX_BYTES]
        self.seqnos[prefix] = max(self.seqnos.pop(prefix, b""), key[_PREFIX_BYTES:])
        if len(self.seqnos) > _FLOORS_MAX:
            del self.seqnos[next(iter(self.seqnos))]

    def covers(self, low: bytes, high: bytes) -> bool:
        """Return whether all keys from one to another are ruled out."""
        prefix = low[:_PREFIX_BYTES]
        return prefix in self.seqnos and high.startswith(prefix) and high[_PREFIX_BYTES:] <= self.seqnos[prefix]


class Removals(Struct):
    """What a copy stores about the messages that have left its log."""

    floors: Floors
    trimmed: int = 0
    """The log's trimmed part that is accounted for here."""
    topics: dict[str, Place] = {}
    """The last removed message of each topic."""
    unknown_until: int = 0
    """Up to this number, messages may have been removed whose topics are not known."""
    highest: int = 0
    forgotten_us: int = 0
    """Messages that were first stored before this Unix time may have been removed without raising a floor."""


class LogIndex:
    """The index of one log. Messages are added in the order of the log."""

    def __init__(self, removals: Removals) -> None:
        self.keys: KeySet = KeySet(KEY_BYTES)
        self.removals = removals
        self._highest: dict[bytes, int] = {}
        self._topic_numbers: dict[str, int] = {"": 0}
        self._topics = [""]
        self._seqs = [array("I")]
        """The numbers of each topic's messages. The first has those of all topics beyond the limit."""
        self._overtakers: list[Place] = []

    def seq_of(self, key: bytes) -> int:
        """Return a message's number in the log; 0 if it is not there."""
        return (self.keys.get(key) or 0) & _SEQ_MASK

    def has(self, stream: bytes, seqno: int) -> bool:
        """Return whether a message is indexed."""
        return seqno <= self._highest.get(stream, -1) and key_of(stream, seqno) in self.keys

    def has_earlier(self, stream: bytes, seqno: int) -> bool:
        """Return whether an earlier message of a stream is indexed."""
        return next(self._stream(stream, 0), (seqno,))[0] < seqno

    def add(self, place: Place, topic: str, *, is_repaired: bool) -> None:
        """Index the next message."""
        seq, stream, seqno = place
        key, numbers = key_of(stream, seqno), self._topic_numbers
        if topic not in numbers and len(numbers) <= _TOPICS_MAX:
            numbers[topic] = len(self._topics)
            self._topics.append(topic)
            self._seqs.append(array("I"))
        seqs = self._seqs[numbers.get(topic, 0)]
        if seq >> 32 and seqs.typecode == "I":
            seqs = self._seqs[numbers.get(topic, 0)] = array("Q", seqs)
        if not seqs or seqs[-1] < seq:
            seqs.append(seq)
        value = seq | numbers.get(topic, 0) << _SEQ_BITS
        if seqno >= self._highest.get(stream, 0):
            self._highest[stream] = seqno
            self.keys.add(key, value)
        elif self.keys.add(key, value | _LATE) and (is_repaired or stream.endswith(b"r")):
            for later, its_value in islice(self._stream(stream, seqno), 1, 2):
                found, known = (its_value & _SEQ_MASK, stream, later), self._overtakers
                at = bisect_left(known, found)
                # A much lower seqno that the author brings itself is of a later run with a wrong clock.
                if (is_repaired or later - seqno < RUN_SEQNOS) and known[at : at + 1] != [found]:
                    insort(known, found)

    def candidates(self, wanted: str | Callable[[str], object], after: int, most: int, count: int) -> list[int] | None:
        """Return the next ``count`` numbers that may be of a topic, or of those that pass a test. Return None if more
        than ``most`` follow, so that a scan of the log is cheaper."""
        if isinstance(wanted, str):
            numbers: Iterable[int] = [self._topic_numbers.get(wanted, 0)]
        else:
            numbers = (number for number, topic in enumerate(self._topics) if not number or wanted(topic))
        found: list[int] = []
        for seqs in map(self._seqs.__getitem__, numbers):
            start = bisect_right(seqs, after)
            if (most := most - len(seqs) + start) < 0:
                return None
            found += seqs[start : start + count]
        return sorted(found)[:count]

    def _stream(self, stream: bytes, seqno: int) -> Iterator[tuple[int, int]]:
        """Yield a stream's seqnos from one on, with their values."""
        prefix = stream[-_PREFIX_BYTES:]
        for key, value in takewhile(lambda item: item[0].startswith(prefix), self.keys.items(key_of(stream, seqno))):
            yield int.from_bytes(key[_PREFIX_BYTES:]), value

    def overtakers(self, after: int, end: int) -> list[Place]:
        """Return the messages of a part of the log that are followed by earlier ones of their streams."""
        known = self._overtakers
        low, high = (bisect_left(known, (seq + 1, b"", 0)) for seq in (after, end))
        return known[low:high]

    def overtaken(self, by: Place, start: int) -> tuple[list[int], int]:
        """Return the numbers of messages that one has overtaken, from a seqno on; and the seqno at which to go on."""
        seq, stream, end = by
        found = list(takewhile(lambda each: each[0] < end, islice(self._stream(stream, start), _STEP_KEYS)))
        seqs = [value & _SEQ_MASK for _, value in found if value & _SEQ_MASK > seq]
        return seqs, found[-1][0] + 1 if len(found) == _STEP_KEYS else end

    def prune(self, is_gone: Callable[[int], bool], trimmed: int, *, are_replaced: bool) -> Iterator[int]:
        """Forget removed messages, in steps that each yield their number of keys.

        ``are_replaced``: they are last values, which leave from anywhere in the log. Else a log loses its start.
        """
        for stream in list(self._highest):
            start = 0
            while True:
                rest = islice(self._stream(stream, start), _STEP_KEYS)
                step = list(
                    takewhile(lambda each: are_replaced or each[1] & _LATE or is_gone(each[1] & _SEQ_MASK), rest)
                )
                for seqno, value in step:
                    if is_gone(value & _SEQ_MASK):
                        self.keys.discard(key_of(stream, seqno))
                        if not are_replaced:
                            topic = self._topics[value >> _SEQ_BITS & _TOPICS_MAX]
                            self._note_removed((value & _SEQ_MASK, stream, seqno), topic)
                yield len(step)
                if len(step) < _STEP_KEYS or step[-1][0] >= self._highest[stream]:
                    break
                start = step[-1][0] + 1
            if next(self._stream(stream, 0), None) is None:
                del self._highest[stream]
        self._overtakers = [each for each in self._overtakers if not is_gone(each[0])]
        self.removals.trimmed = trimmed
        if sum(map(len, self._seqs)) > 1.25 * len(self.keys):
            for seqs in self._seqs:
                del seqs[: bisect_right(seqs, trimmed)]
        if sum(map(len, self._seqs)) > 2 * len(self.keys):  # they have left from the middle of the log
            for seqs in filter(None, self._seqs):
                seqs[:] = array(seqs.typecode, [seq for seq in seqs if not is_gone(seq)])
                yield len(seqs)

    def _note_removed(self, place: Place, topic: str) -> None:
        removals = self.removals
        removals.floors.raise_to(key_of(*place[1:]))
        removals.highest = max(removals.highest, place[0])
        removals.topics[topic] = max(removals.topics.pop(topic, place), place)
        if not topic or len(removals.topics) > _REMOVED_TOPICS_MAX:
            forgotten = removals.topics.pop(topic and next(iter(removals.topics)))
            removals.unknown_until = max(removals.unknown_until, forgotten[0])
