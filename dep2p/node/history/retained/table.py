"""One keeper's copy of a realm's retained values, in memory. It does no I/O, and time is an argument."""

import hashlib
import operator
from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct

from dep2p.base.topic_patterns import has_wildcard, matcher
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.last_values import NEVER_MS, LastValues, Version, life_ms, stamp_of
from dep2p.node.history.retained.site_tags import lost_site_tag
from dep2p.node.history.retained.token_index import TokenIndex
from dep2p.protocols.capture.key_set import KeySet
from dep2p.protocols.capture.retained_wire import ValueRow

KEY_BYTES: Final = 16
_AGE_MAX_MS: Final = 1 << 48
"""A sender can state any age. One that grew beyond the wire's numbers would make its whole page malformed."""
_WAITING_KEYS_MAX: Final = 1_024
"""More would hold up the node when they enter the set."""
_SWEEP_MS: Final = 1_000
_DEAD_ITEMS_MIN: Final = 100_000
_DEAD_BYTES_MIN: Final = 16 << 20


def stored_size(topic: str, data: bytes, headers: MessageHeaders) -> int:
    """Return the bytes that a value counts against the limit."""
    return len(topic.encode()) + len(data) + headers.size_bytes


class KeptValue(Struct, gc=False):
    """A value or a deletion, as its author signed it."""

    topic: str
    version: Version
    envelope: bytes
    data: bytes
    size_bytes: int
    published_ms: int
    """Unix time on this node's clock, as is ``ends_ms``."""
    ends_ms: int
    key: bytes
    """Its name when copies are compared."""
    lost_site: bytes
    """For a will that was published in a lost site's place: the tag of that site."""
    is_dead: bool = False
    """Whether it is counted as deleted or expired. It stays, so that an earlier value cannot come back."""

    @classmethod
    def of(cls, message: RpcMessage, envelope: bytes, published_ms: int) -> "KeptValue":
        """Return the value that a signed message sets."""
        topic, data, headers = message.topic, message.data, message.headers
        version = (stamp_of(headers), int.from_bytes(message.seqno), message.author)
        key = version[0].to_bytes(8) + hashlib.sha256(message.author + message.seqno + topic.encode()).digest()[:8]
        size, ends_ms = stored_size(topic, data, headers), published_ms + life_ms(data, headers)
        return cls(topic, version, envelope, data, size, published_ms, ends_ms, key, lost_site_tag(headers))

    def row(self, now_ms: int) -> ValueRow:
        """Return it as it is sent. An age, unlike a time, does not depend on the receiver's clock."""
        return min(max(0, now_ms - self.published_ms), _AGE_MAX_MS), self.envelope, self.data


class ValueTable:
    """The latest value of each topic. ``on_forgotten`` is called with the topic of each deletion that is dropped."""

    def __init__(self, items_max: int, bytes_max: int, on_forgotten: Callable[[str], None]) -> None:
        self.end: int = 0
        """The number of the last change."""
        self.items: list[int] = [0, 0]
        self.bytes: list[int] = [0, 0]
        """Both are indexed by `KeptValue.is_dead`."""
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._on_forgotten = on_forgotten
        self._index = LastValues[Version](operator.le)
        self._values: dict[int, KeptValue] = {}
        self._keys = KeySet(KEY_BYTES)
        self._new_keys: dict[bytes, int] = {}
        self._gone_keys: list[bytes] = []
        """Both wait for `keys`, so a value that is soon replaced never enters the set, and others enter it in runs."""
        self._tokens = TokenIndex()
        self._swept_ms = -NEVER_MS
        self._next_end_ms = NEVER_MS
        self._forgotten_ms = -NEVER_MS
        """Deletions that were published up to this time have been dropped."""

    @property
    def keys(self) -> KeySet:
        """The key of each value and deletion, with its number. A caller that keeps the set sees later changes late."""
        self._update_keys()
        return self._keys

    def _update_keys(self) -> None:
        if self._gone_keys or self._new_keys:
            self._keys.discard_all(sorted(self._gone_keys))
            added = sorted(self._new_keys)
            self._keys.add_all(added, [self._new_keys[each] for each in added])
            self._new_keys, self._gone_keys = {}, []

    def get(self, topic: str) -> KeptValue | None:
        """Return a topic's value or deletion."""
        return self._values.get(self._index.of(topic))

    def by_key(self, key: bytes) -> KeptValue | None:
        """Return the value or deletion with a key."""
        return self._values.get(self.keys.get(key) or 0)

    def values(self) -> list[KeptValue]:
        """Return all values and deletions."""
        return list(self._values.values())

    def is_news(self, value: KeptValue, now_ms: int) -> bool:
        """Return whether a value is later than what this table has, or had, for its topic."""
        if (before := self.get(value.topic)) is not None:
            return value.version > before.version
        return value.ends_ms > now_ms or value.published_ms > self._forgotten_ms

    def refusal(self, topic: str, size_bytes: int, now_ms: int, slack: int = 1) -> str:
        """Describe the limit, times ``slack``, that a value would exceed; return "" if it fits."""
        before = self.get(topic)
        freed = 0 if before is None or before.is_dead else before.size_bytes
        if size_bytes <= freed:
            return ""
        if not freed and self.items[False] >= self._items_max * slack:
            limit = f"{self._items_max} retained values (limits.retained_items_max)"
        elif self.bytes[False] - freed + size_bytes > self._bytes_max * slack:
            limit = f"{self._bytes_max} bytes of retained values (limits.retained_bytes_max)"
        else:
            return ""
        return self.refusal(topic, size_bytes, now_ms, slack) if self.sweep(now_ms) else limit

    def put(self, value: KeptValue, now_ms: int) -> None:
        """Store a value that `is_news`."""
        self._forget_oldest_dead()
        self.end += 1
        value.is_dead = value.ends_ms <= now_ms
        self._values[self.end] = value
        if len(self._new_keys) + len(self._gone_keys) >= _WAITING_KEYS_MAX:
            self._update_keys()
        self._new_keys[value.key] = self.end
        self._count(value, 1)
        if replaced := self._index.add(self.end, value.topic, value.version):
            self._remove(replaced)
        else:
            self._tokens.add(value.topic)

    def discard(self, topic: str) -> None:
        """Forget a topic's value without a trace, so that an earlier one can come back."""
        self._remove(self._index.of(topic))
        self._index.discard(topic)
        if self._tokens.count > 2 * len(self._values):
            self._tokens = TokenIndex()
            for each in self._values.values():
                self._tokens.add(each.topic)

    def changed(self, topic: str, after: int, count: int) -> tuple[Iterator[tuple[int, KeptValue]], int]:
        """Return up to ``count`` changes of a topic or pattern after a number, and where to go on."""
        if has_wildcard(topic):
            seqs, end = self._matching(topic, after, count)
        else:
            seqs, end = [seq for seq in [self._index.of(topic)] if seq > after], self.end
        return zip(seqs, map(self._values.__getitem__, seqs), strict=True), end

    def _matching(self, pattern: str, after: int, count: int) -> tuple[list[int], int]:
        """Search the topics that have the pattern's rarest token, or else the changes, whichever costs less."""
        is_wanted, topics = matcher(pattern), self._tokens.candidates(pattern)
        # Each page searches all those topics again, whereas the pages share one pass over the changes.
        changes = min(self.end - after, len(self._values))
        if topics is None or len(topics) * (1 + len(topics) // max(1, count)) >= changes:
            return self._index.find(after, self.end, count, is_wanted)
        seqs = sorted({seq for seq in map(self._index.of, filter(is_wanted, topics)) if seq > after})
        return seqs[:count], self.end if len(seqs) <= count else seqs[count - 1]

    def _count(self, value: KeptValue, sign: int) -> None:
        if sign > 0 and not value.is_dead:
            self._next_end_ms = min(self._next_end_ms, value.ends_ms)
        self.items[value.is_dead] += sign
        self.bytes[value.is_dead] += sign * value.size_bytes

    def _remove(self, seq: int) -> None:
        value = self._values.pop(seq)
        if self._new_keys.pop(value.key, None) is None:
            self._gone_keys.append(value.key)
        self._count(value, -1)

    def sweep(self, now_ms: int) -> bool:
        """Count expired values as dead. Return False if that is not due."""
        if now_ms < self._next_end_ms or abs(now_ms - self._swept_ms) < _SWEEP_MS:
            return False
        self._swept_ms = now_ms
        for value in self._values.values():
            if value.ends_ms <= now_ms and not value.is_dead:
                self._count(value, -1)
                value.is_dead = True
                self._count(value, 1)
        self._next_end_ms = min((each.ends_ms for each in self._values.values() if not each.is_dead), default=NEVER_MS)
        return True

    def _has_dead_above(self, share: float) -> bool:
        items_max, bytes_max = max(self._items_max, _DEAD_ITEMS_MIN), max(self._bytes_max, _DEAD_BYTES_MIN)
        return self.items[True] > share * items_max or self.bytes[True] > share * bytes_max

    def _forget_oldest_dead(self) -> None:
        if not self._has_dead_above(1):
            return
        for published_ms, seq in sorted((each.published_ms, seq) for seq, each in self._values.items() if each.is_dead):
            topic, self._forgotten_ms = self._values[seq].topic, published_ms
            self.discard(topic)
            self._on_forgotten(topic)
            if not self._has_dead_above(0.9):
                return
