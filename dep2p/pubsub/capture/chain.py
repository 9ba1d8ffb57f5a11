"""The signed headers of a reliable publish that queues capture.

One lists the members to which the author brings it. They ignore the copy that pub/sub brings, which could overtake
earlier messages in the author's outbox. Another names the author's previous such messages, so that a subscriber
notices when one member's log lacks a message, and asks another.
"""

import zlib
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, lru_cache
from itertools import islice
from typing import Final, Protocol

from dep2p.base.encoding.shapes import is_list
from dep2p.base.topic_patterns import has_wildcard
from dep2p.gossipsub.chained_headers import chained_headers
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.pubsub.logged import mark_of
from dep2p.types import PeerId

_PATTERNS_MAX: Final = 16
_TOPICS_MAX: Final = 16_384
_NOTE: Final = "chain "
_STORED_MAX: Final = 256
"""Further topics are remembered only for this run, because each stored one costs a row in its commits."""


class ChainStore(Protocol):
    """Small values that are committed with the outbox."""

    notes: dict[str, bytes]

    def note(self, key: str, value: bytes | None) -> None: ...


def is_brought_to(headers: MessageHeaders, mark: bytes) -> bool:
    """Return whether the author brings the message to this member itself."""
    marks = headers.own.get(OwnHeader.CAPTURED_BY)
    return isinstance(marks, bytes) and mark in marks


@lru_cache(maxsize=2)  # a reader asks three times about each message
def _previous(headers: MessageHeaders, pattern: str) -> tuple[int, int]:
    """Return the author's previous seqnos on the topic and under a captured pattern; 0: not known."""
    value = headers.own.get(OwnHeader.PREVIOUS)
    numbers = [each for each in value if type(each) is int and 0 <= each < 2**64] if is_list(value) else []
    if len(numbers) == 3:  # one captured pattern
        return numbers[0], numbers[2] if numbers[1] == zlib.crc32(pattern.encode()) else 0
    by_pattern = dict(zip(numbers[1::2], numbers[2::2], strict=False))
    return (numbers[0], by_pattern.get(zlib.crc32(pattern.encode()), 0)) if numbers else (0, 0)


def previous_seqno(headers: MessageHeaders, subscribed: str) -> int:
    """Return the latest earlier message of the author that a subscription is known to get; 0: none is known."""
    return max(_previous(headers, subscribed))


def exact_previous(headers: MessageHeaders, name: str) -> int:
    """Return the author's previous message on a topic, or under a captured pattern; 0: it is not known."""
    return _previous(headers, name)[has_wildcard(name)]


class Chain:
    """The last captured reliable publishes, by topic and by captured pattern. They are stored, so that a subscriber
    also notices the loss of the last messages before a restart."""

    def __init__(self, now_us: Callable[[], int], store: ChainStore) -> None:
        self._now_us = now_us
        self._store = store
        self._stored_count = 0

    @cached_property
    def _seqnos(self) -> dict[str, int]:
        """It is read at the first publish, when the outbox is loaded."""
        notes = self._store.notes.items()
        seqnos = {key.removeprefix(_NOTE): int.from_bytes(raw) for key, raw in notes if key.startswith(_NOTE)}
        self._stored_count = len(seqnos)
        return seqnos

    def headers(
        self, given: MessageHeaders, topic: str, patterns: Sequence[str], members: Iterable[PeerId]
    ) -> MessageHeaders:
        """Return the headers of the next publish. Raises ``ValueError`` when they are too large."""
        previous = [self._seqnos.get(topic, 0)]
        for pattern in patterns[:_PATTERNS_MAX]:
            previous += (zlib.crc32(pattern.encode()), self._seqnos.get(pattern, 0))
        return chained_headers(given, b"".join(map(mark_of, members)), previous, self._now_us())

    def published(self, topic: str, patterns: Sequence[str], seqno: int) -> None:
        """Note a publish."""
        seqnos, store = self._seqnos, self._store
        for name in (topic, *patterns):
            seqnos.pop(name, None)
            seqnos[name] = seqno
            is_new = (key := _NOTE + name) not in store.notes
            if not is_new or self._stored_count < _STORED_MAX or name in patterns:
                self._stored_count += is_new
                store.note(key, seqno.to_bytes(8))
        if len(seqnos) > _TOPICS_MAX:
            for name in list(islice(seqnos, _TOPICS_MAX // 16)):
                del seqnos[name]
                self._stored_count -= _NOTE + name in store.notes
                store.note(_NOTE + name, None)
