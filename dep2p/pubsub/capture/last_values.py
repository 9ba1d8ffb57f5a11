"""Which message is a topic's last value, and an index of those, for capturing queues and retained values."""

from bisect import bisect_right, insort
from collections.abc import Callable
from typing import Final, Generic, NamedTuple, TypeVar

from msgspec import Struct

from dep2p.base.topic_patterns import has_wildcard, matcher
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.protocols.capture.position import RUN_SEQNOS

TOPICS_MAX: Final = 1_000_000
_RETAIN: Final = int(OwnHeader.RETAIN)
_EXPIRY_MS: Final = int(OwnHeader.EXPIRY_MS)
_AHEAD_MAX_US: Final = 90 * 60 * 1_000_000
"""A date that is further ahead is ignored. With a tight bound, copies whose own clocks differ would disagree."""
NEVER_MS: Final = 1 << 63
_SEARCHED_MAX: Final = 8_192
"""For a reader that is more values behind, every removed message counts as one of its topics."""

V = TypeVar("V")
Version = tuple[int, int, bytes]
"""A message's stamp, seqno and author. Of a topic's messages, the one with the highest version is its value."""


def stamp_of(headers: MessageHeaders) -> int:
    """Return the hybrid logical clock of a retained value, in Unix microseconds; 0 for any other message."""
    stamp = headers.own.get(_RETAIN)
    return stamp if type(stamp) is int and stamp > 0 else 0


def life_ms(body: bytes, headers: MessageHeaders) -> int:
    """Return for how long after its publishing a retained message is its topic's value. A deletion never is."""
    expiry = headers.own.get(_EXPIRY_MS)
    if not body or expiry == 0:
        return -NEVER_MS
    return expiry if type(expiry) is int else NEVER_MS


class CapturedVersion(NamedTuple):
    """The version of a captured message, which need not have a stamp."""

    at_us: int
    """When it was published, or without a credible date when it was first stored."""
    seqno: int
    author: bytes
    stamp: int
    is_dated: bool
    """Whether its author signed a time. Such an author's seqnos rise across restarts."""
    ends_us: int

    @classmethod
    def of(cls, author: bytes, seqno: int, headers: MessageHeaders, body: bytes, stored_us: int) -> "CapturedVersion":
        """Return the version of a message that a copy first stored at ``stored_us``."""
        stamp, dated = stamp_of(headers), headers.own.get(OwnHeader.PUBLISHED_US)
        signed_us = dated if type(dated) is int else 0  # only a reliable publish has it, and only that can be late
        at_us = signed_us if 0 < signed_us < stored_us + _AHEAD_MAX_US else stored_us
        ends_us = stored_us + 1_000 * life_ms(body, headers) if stamp else NEVER_MS
        return cls(at_us, seqno, author, min(stamp, NEVER_MS), bool(signed_us), min(max(0, ends_us), NEVER_MS))

    def replaces_own(self, seqno: int) -> bool:
        """Return whether it replaces its author's message with that seqno, whatever the other's headers say."""
        return not self.stamp and 0 < self.seqno - seqno < RUN_SEQNOS

    def is_earlier(self, other: "CapturedVersion") -> bool:
        """Return whether this message does not replace another. Times count only where nothing else gives an order."""
        if self.stamp and other.stamp:
            return (self.stamp, self.seqno, self.author) <= (other.stamp, other.seqno, other.author)
        is_one_run = abs(self.seqno - other.seqno) < RUN_SEQNOS
        if self.author == other.author and (is_one_run or (self.is_dated and other.is_dated)):
            return self.seqno <= other.seqno
        return self <= other


class LastValues(Generic[V]):
    """The last message of each topic, by its number in the log."""

    def __init__(self, is_earlier: Callable[[V, V], bool]) -> None:
        self._is_earlier = is_earlier
        self.after: int = 0
        """The number up to which the log is indexed."""
        self._by_topic: dict[str, tuple[int, V]] = {}
        self._topics: dict[int, str] = {}
        self._order: list[int] = []
        """The numbers in rising order, with some that are replaced."""
        self._removed: dict[str, int] = {}
        """The highest number among each topic's removed messages."""
        self.unknown_until: int = 0
        """Up to this number, messages may have been removed whose topics are not known."""

    @property
    def topic_count(self) -> int:
        """The number of indexed topics."""
        return len(self._by_topic)

    def has_room(self, topic: str) -> bool:
        """Return whether the topic is indexed, or can be."""
        return len(self._by_topic) < TOPICS_MAX or topic in self._by_topic

    def add(self, seq: int, topic: str, version: V) -> int:
        """Index the next message. Return the number of the message that is not the last any more; 0: none."""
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
        """Forget the messages up to a number."""
        count = bisect_right(self._order, up_to)
        for seq in self._order[:count]:
            if (topic := self._topics.pop(seq, None)) is not None:
                del self._by_topic[topic]
                self.note_removed(seq, topic)
        del self._order[:count]

    def note_removed(self, seq: int, topic: str) -> None:
        """Note that a message has left the log."""
        if seq < self.of(topic):
            self._removed[topic] = max(seq, self._removed.get(topic, 0))
        else:  # no later value of the topic leads `removed_until` to it
            self.unknown_until = max(self.unknown_until, seq, self._removed.pop(topic, 0))

    def removed_until(self, topic: str, after: int) -> int:
        """Return a number above which no message of a topic or pattern was removed. It holds only behind ``after``."""
        start = bisect_right(self._order, after)
        if not has_wildcard(topic):
            topics = [topic]
        elif len(self._order) - start > _SEARCHED_MAX:
            return self.after
        else:
            topics = list(filter(matcher(topic), filter(None, map(self._topics.get, self._order[start:]))))
        return max([self.unknown_until, *(self._removed.get(each, 0) for each in topics)])

    def of(self, topic: str) -> int:
        """Return the number of a topic's last message; 0: none."""
        return self._by_topic.get(topic, (0,))[0]

    def version_at(self, seq: int) -> V | None:
        """Return the version of a message if it is the last of its topic."""
        return self._by_topic[self._topics[seq]][1] if seq in self._topics else None

    def find(self, after: int, until: int, count: int, is_wanted: Callable[[str], object]) -> tuple[list[int], int]:
        """Look at ``count`` entries behind a number. Return the wanted ones, and the number at which to go on."""
        start, end = bisect_right(self._order, after), bisect_right(self._order, until)
        seqs, topics = self._order[start : min(end, start + count)], self._topics
        found = [seq for seq in seqs if seq in topics and is_wanted(topics[seq])]
        return found, until if start + count >= end else seqs[-1]


class StoredLastValues(Struct):
    """The fields of `LastOfHistory` from which the others follow."""

    after: int
    by_topic: dict[str, tuple[int, CapturedVersion]]
    latest: dict[str, dict[bytes, tuple[CapturedVersion, int]]]


class LastOfHistory(LastValues[CapturedVersion]):
    """The last values of a log that keeps replaced messages.

    If an author's clock goes back, its new message replaces its old one, but may be older than another author's. All
    copies agree only if they compare the latest message of each author, so this remembers those.
    """

    def __init__(self) -> None:
        super().__init__(CapturedVersion.is_earlier)
        self._latest: dict[str, dict[bytes, tuple[CapturedVersion, int]]] = {}
        """Only for topics with several authors."""
        self._trimmed = 0

    def for_storing(self) -> StoredLastValues:
        """Return its state, which is not copied."""
        return StoredLastValues(self.after, self._by_topic, self._latest)

    def restore(self, stored: StoredLastValues) -> None:
        """Begin with a stored state."""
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
