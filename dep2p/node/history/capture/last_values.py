"""Decides which message is a topic's last value, and indexes those messages, for captures and retained values."""

from bisect import bisect_right, insort
from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec import Struct

from dep2p.base.topic_patterns import has_wildcard, matcher
from dep2p.gossipsub.chained_headers import signed_time_of
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.protocols.capture.position import RUN_SEQNOS

TOPICS_MAX: Final = 1_000_000
_RETAIN: Final = int(OwnHeader.RETAIN)
_EXPIRY_MS: Final = int(OwnHeader.EXPIRY_MS)
_AHEAD_MAX_US: Final = 90 * 60 * 1_000_000
"""A publish time that is further in the future than this is ignored. With a tight bound, copies whose clocks differ
would disagree."""
NEVER_MS: Final = 1 << 63
_SEARCHED_MAX: Final = 8_192
"""The most index entries that `removed_until` scans. A reader that is further behind must assume that every removed
message matched its pattern."""

Version = tuple[int, int, bytes]
"""A message's timestamp (`stamp_of`), seqno and author. The message with the highest version is its topic's value."""


def stamp_of(headers: MessageHeaders) -> int:
    """Return the hybrid logical clock of a retained value, in Unix microseconds; 0 for any other message."""
    stamp = headers.own.get(_RETAIN)
    return stamp if type(stamp) is int and stamp > 0 else 0


def life_ms(body: bytes, headers: MessageHeaders) -> int:
    """Return how long a retained message stays valid after it is published. The result is negative for a deletion."""
    expiry = headers.own.get(_EXPIRY_MS)
    if not body or expiry == 0:
        return -NEVER_MS
    return expiry if type(expiry) is int else NEVER_MS


class CapturedVersion(NamedTuple):
    """The facts that decide which captured message of a topic is its last value, whether or not it was retained."""

    at_us: int
    """When the message was published; without a credible publish time, when it was first stored."""
    seqno: int
    author: bytes
    stamp: int
    is_dated: bool
    """Whether the author signed a publish time. The seqnos of an author that does so keep rising across restarts."""
    ends_us: int

    @classmethod
    def of(cls, author: bytes, seqno: int, headers: MessageHeaders, body: bytes, stored_us: int) -> "CapturedVersion":
        """Return the version of a message that a copy first stored at ``stored_us``."""
        stamp = stamp_of(headers) if _RETAIN in headers.own_keys else 0
        signed_us = signed_time_of(headers)  # only a reliable publish has it, and only that can be late
        at_us = signed_us if 0 < signed_us < stored_us + _AHEAD_MAX_US else stored_us
        ends_us = min(max(0, stored_us + 1_000 * life_ms(body, headers)), NEVER_MS) if stamp else NEVER_MS
        return cls(at_us, seqno, author, min(stamp, NEVER_MS), bool(signed_us), ends_us)

    def replaces_own(self, seqno: int) -> bool:
        """Return whether the seqnos alone show that this message supersedes the same author's message ``seqno``."""
        return not self.stamp and 0 < self.seqno - seqno < RUN_SEQNOS

    def is_earlier(self, other: "CapturedVersion") -> bool:
        """Return whether this message is no newer than ``other``. Clock times decide only if retained timestamps and
        seqnos cannot."""
        if self.stamp and other.stamp:
            return (self.stamp, self.seqno, self.author) <= (other.stamp, other.seqno, other.author)
        is_one_run = abs(self.seqno - other.seqno) < RUN_SEQNOS
        if self.author == other.author and (is_one_run or (self.is_dated and other.is_dated)):
            return self.seqno <= other.seqno
        return self <= other


class LastValues[V]:
    """An index from each topic to the offset of its last value in the log."""

    def __init__(self, is_earlier: Callable[[V, V], bool]) -> None:
        self._is_earlier = is_earlier
        self.after: int = 0
        """The offset up to which the log is indexed."""
        self._by_topic: dict[str, tuple[int, V]] = {}
        self._topics: dict[int, str] = {}
        self._order: list[int] = []
        """The offsets of the last values in rising order. Superseded ones are removed lazily."""
        self._removed: dict[str, int] = {}
        """The highest offset among each topic's removed messages."""
        self.unknown_until: int = 0
        """Up to this offset, messages of unknown topics may have been removed."""

    @property
    def topic_count(self) -> int:
        """The number of indexed topics."""
        return len(self._by_topic)

    def has_room(self, topic: str) -> bool:
        """Return whether the topic is indexed, or can be."""
        return len(self._by_topic) < TOPICS_MAX or topic in self._by_topic

    def add(self, seq: int, topic: str, version: V) -> int:
        """Index the next message. Return the offset of the superseded message, which may be this one; 0 if the topic is
        new."""
        before = self._by_topic.get(topic)
        if before is not None and self._is_earlier(version, before[1]):
            return seq
        self._set(topic, seq, version)
        self._order.append(seq)
        if len(self._order) > 2 * len(self._topics) + 1_024:
            self._order = sorted(self._topics)
        return 0 if before is None else before[0]

    def _set(self, topic: str, seq: int, version: V) -> None:
        self._topics.pop(self.of(topic), None)
        self._by_topic[topic], self._topics[seq] = (seq, version), topic

    def discard(self, topic: str) -> None:
        """Forget a topic."""
        del self._topics[self._by_topic.pop(topic)[0]]

    def trim(self, up_to: int) -> None:
        """Forget the messages up to an offset."""
        count = bisect_right(self._order, up_to)
        for seq in self._order[:count]:
            if (topic := self._topics.pop(seq, None)) is not None:
                del self._by_topic[topic]
                self.note_removed(seq, topic)
        del self._order[:count]

    def note_removed(self, seq: int, topic: str) -> None:
        """Record, for `removed_until`, that the message of ``topic`` at the offset ``seq`` was removed from the log."""
        if seq < self.of(topic):
            self._removed[topic] = max(seq, self._removed.get(topic, 0))
        else:  # no later value of the topic leads `removed_until` to it
            self.unknown_until = max(self.unknown_until, seq, self._removed.pop(topic, 0))

    def removed_until(self, topic: str, after: int) -> int:
        """Return an offset above which no message of a topic or pattern was removed. Removals up to ``after`` may be
        left out."""
        start = bisect_right(self._order, after)
        if not has_wildcard(topic):
            topics = [topic]
        elif len(self._order) - start > _SEARCHED_MAX:
            return self.after
        else:
            topics = list(filter(matcher(topic), filter(None, map(self._topics.get, self._order[start:]))))
        return max([self.unknown_until, *(self._removed.get(each, 0) for each in topics)])

    def of(self, topic: str) -> int:
        """Return the offset of a topic's last value; 0 if it has none."""
        return self._by_topic.get(topic, (0,))[0]

    def version_at(self, seq: int) -> V | None:
        """Return the version of the message at the offset ``seq``; None unless it is its topic's last value."""
        return self._by_topic[self._topics[seq]][1] if seq in self._topics else None

    def find(self, after: int, until: int, count: int, is_wanted: Callable[[str], object]) -> tuple[list[int], int]:
        """Scan up to ``count`` entries above the offset ``after``, as far as ``until``. Return the offsets of the
        wanted topics' last values, and the next call's ``after``."""
        start, end = bisect_right(self._order, after), bisect_right(self._order, until)
        seqs, topics = self._order[start : min(end, start + count)], self._topics
        found = [seq for seq in seqs if seq in topics and is_wanted(topics[seq])]
        return found, until if start + count >= end else seqs[-1]


class StoredLastValues(Struct):
    """The stored form of `LastOfHistory`. Its other fields are rebuilt from these."""

    after: int
    by_topic: dict[str, tuple[int, CapturedVersion]]
    latest: dict[str, dict[bytes, tuple[CapturedVersion, int]]]


class LastOfHistory(LastValues[CapturedVersion]):
    """The index of last values for a capture that also keeps each topic's earlier messages.

    If an author's clock goes back, its new message replaces its old message, but may be older than another author's.
    All copies agree only if they compare the latest message of each author, so the index remembers each author's
    latest.
    """

    def __init__(self) -> None:
        super().__init__(CapturedVersion.is_earlier)
        self._latest: dict[str, dict[bytes, tuple[CapturedVersion, int]]] = {}
        """The version and offset of each author's latest message, only for topics with several authors."""
        self._trimmed = 0

    def for_storing(self) -> StoredLastValues:
        """Return the state to store. It shares its dictionaries with this index."""
        return StoredLastValues(self.after, self._by_topic, self._latest)

    def restore(self, stored: StoredLastValues) -> None:
        """Load the state that `for_storing` returned before a restart. The index must still be empty."""
        assert not self.after
        self.after: int = stored.after
        self._by_topic, self._latest = stored.by_topic, stored.latest
        self._topics = {seq: topic for topic, (seq, _) in stored.by_topic.items()}
        self._order = sorted(self._topics)

    def add(self, seq: int, topic: str, version: CapturedVersion) -> int:
        before_seq, before = self._by_topic.get(topic, (0, version))
        if topic not in self._latest and before.author == version.author:
            return super().add(seq, topic, version)
        latest = self._latest.setdefault(topic, {before.author: (before, before_seq)})
        if version.author in latest and version.is_earlier(latest[version.author][0]):
            return seq
        latest[version.author] = (version, seq)
        replaced = super().add(seq, topic, version)
        if replaced != seq and version < before and not version.stamp:
            version, seq = max(latest.values())
            self._set(topic, seq, version)
            if seq not in self._order:
                insort(self._order, seq)
        return replaced

    def trim(self, up_to: int) -> None:
        if up_to > self._trimmed:
            self._trimmed = up_to
            super().trim(up_to)
            self._latest = {
                topic: {author: each for author, each in latest.items() if each[1] > up_to}
                for topic, latest in self._latest.items()
                if topic in self._by_topic
            }
