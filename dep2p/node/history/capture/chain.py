"""Writes and reads the signed headers by which a reader of history detects missing reliable publishes.

``CAPTURED_BY`` lists the capturing members that get the message from the author's outbox. They ignore the copy that
gossip brings, which could overtake earlier messages. ``PREVIOUS`` has the seqnos of the author's previous captured
messages, so that a subscriber notices when one copy lacks a message, and asks another copy. ``CHAIN_INDEXES`` numbers
the messages, so that a loss can be counted; see `ReadChains`.
"""

import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import islice
from typing import Final, Protocol

from msgspec import Struct, structs

from dep2p.base.shapes import is_list
from dep2p.base.topic_patterns import has_wildcard
from dep2p.gossipsub.chained_headers import ChainedHeaders, chained_encoder, chained_headers, previous_seqnos
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.pubsub.logged import mark_of
from dep2p.protocols.capture.chains import ChainPlace
from dep2p.types import PeerId

_PATTERNS_MAX: Final = 16
_TOPICS_MAX: Final = 16_384
_NOTE: Final = "chain "
_STORED_MAX: Final = 256
"""The most topics whose chains are stored. Further ones are kept only in memory, because each costs a row in every
commit that uses it."""
_INDEX: Final = struct.Struct(">I")
_SWITCHED: Final = 1 << 31
"""The bit of an index which says that the previous message on that topic or pattern is in the author's other chain."""
_WITHOUT_TOPIC_INDEX: Final = _SWITCHED << 32 | 0xFFFF_FFFF
"""A mask for a message's two packed chain indexes, on its topic and under one pattern.

It clears the topic's index, and keeps the pattern's index and both `_SWITCHED` bits.
"""
_STORED: Final = struct.Struct(">Q?II")
_MQTT_QOS: Final = int(OwnHeader.MQTT_QOS)


class ChainStore(Protocol):
    """The outbox's notes, in which an author keeps the ends of its chains across restarts."""

    notes: dict[str, bytes]

    def note(self, key: str, value: bytes | None) -> None: ...
    def note_all(self, values: dict[str, bytes]) -> None: ...


def is_brought_to(headers: MessageHeaders, mark: bytes) -> bool:
    """Return whether the author's outbox delivers the message to the capturing member with the short id ``mark``."""
    marks = headers.own.get(OwnHeader.CAPTURED_BY)
    return isinstance(marks, bytes) and mark in marks


def previous_seqno(headers: MessageHeaders, subscribed: str) -> int:
    """Return the seqno of the author's latest earlier message that certainly matches a subscription; 0 if none is
    known."""
    return max(previous_seqnos(headers, subscribed))


def exact_previous(headers: MessageHeaders, name: str) -> int:
    """Return the seqno of the author's previous message on a topic, or under a captured pattern; 0 if it is not
    known."""
    return previous_seqnos(headers, name)[has_wildcard(name)]


def chain_place(headers: MessageHeaders, stream: bytes, seqno: int, subscribed: str) -> ChainPlace | None:
    """Return a message's index and predecessor as one subscription sees them, or None if its headers have no
    indexes."""
    packed, listed = headers.own.get(OwnHeader.CHAIN_INDEXES), headers.own.get(OwnHeader.PREVIOUS)
    if not (isinstance(packed, bytes) and is_list(listed)):
        return None
    patterns = listed[1::2]
    if len(packed) != _INDEX.size * (1 + len(patterns)):
        return None
    indexes: list[int] = [each for (each,) in _INDEX.iter_unpack(packed)]
    if (checksum := zlib.crc32(subscribed.encode())) in patterns:
        value, is_counted = indexes[1 + patterns.index(checksum)], True
    else:
        value, is_counted = indexes[0], not has_wildcard(subscribed)
    return ChainPlace(
        stream,
        seqno,
        is_from_client=_MQTT_QOS in headers.own,
        index=value % _SWITCHED if is_counted else 0,
        previous=previous_seqno(headers, subscribed),
        may_pass_previous=value >= _SWITCHED,
        is_mixed=max(indexes) >= _SWITCHED,
    )


def continuing(place: ChainPlace, pattern: str, messages: Iterable[RpcMessage]) -> Iterator[RpcMessage]:
    """Yield the leading ``messages`` that continue the chain of a captured pattern after ``place`` without a gap."""
    chain, previous, template = (zlib.crc32(pattern.encode()), place.is_from_client), place.seqno.to_bytes(8), None
    for index, message in enumerate(messages, place.index + 1):
        if type(headers := message.headers) is not ChainedHeaders:
            return
        if headers.template is not template:
            template, keys = headers.template, headers.own_keys
            if (headers.pattern_checksum, _MQTT_QOS in keys) != chain or OwnHeader.CAPTURED_BY not in keys:
                return
        indexes, on_topic, in_pattern, _ = headers.chain
        if not indexes or int.from_bytes(indexes) & _WITHOUT_TOPIC_INDEX != index:
            return
        if in_pattern != previous or on_topic > previous:
            return
        previous = message.seqno
        yield message


class _Refused(Struct, frozen=True, gc=False):
    """The last of consecutive publishes whose commits failed, and the last accepted publish before them."""

    seqno: int
    previous: int
    is_previous_from_client: bool


class _Published(Struct, gc=False):
    """The last publish on a topic or under a pattern, and the length of each chain."""

    seqno: int = 0
    is_from_client: bool = False
    by_programs: int = 0
    by_clients: int = 0
    refused: _Refused | None = None

    def next_index(self, is_from_client: bool) -> bytes:
        index = ((self.by_clients if is_from_client else self.by_programs) + 1) % _SWITCHED
        is_counted = self.by_clients or self.by_programs
        return _INDEX.pack(index + _SWITCHED if is_counted and is_from_client != self.is_from_client else index)

    def advance(self, seqno: int, is_from_client: bool) -> None:
        """Record ``seqno`` as the latest publish, and count it in the chain of MQTT clients or of programs."""
        self.seqno, self.is_from_client = seqno, is_from_client
        if is_from_client:
            self.by_clients = (self.by_clients + 1) % _SWITCHED
        else:
            self.by_programs = (self.by_programs + 1) % _SWITCHED

    def withdraw(self, refused: _Refused, is_from_client: bool) -> None:
        """Undo `advance` for a publish whose commit has failed. If a later publish has followed, ``seqno`` stays."""
        if self.refused is not None and self.refused.seqno == refused.previous:
            refused = structs.replace(self.refused, seqno=refused.seqno)
        self.refused = refused
        if self.seqno == refused.seqno:
            self.seqno, self.is_from_client = refused.previous, refused.is_previous_from_client
        if is_from_client:
            self.by_clients = max(0, self.by_clients - 1)
        else:
            self.by_programs = max(0, self.by_programs - 1)

    def stored(self) -> bytes:
        return _STORED.pack(self.seqno, self.is_from_client, self.by_programs, self.by_clients)


_NONE_YET: Final = _Published()


class Chain:
    """An author's record of its latest captured publish on each topic and pattern, to which the next publish links.

    The record is stored, so that a subscriber also notices the loss of the last messages before a restart.
    """

    def __init__(self, now_us: Callable[[], int], store: ChainStore) -> None:
        self._now_us = now_us
        self._store = store
        self._stored_count = 0

    @cached_property
    def _last(self) -> dict[str, _Published]:
        """The chains by topic or pattern, loaded from the outbox at the first publish. Release 0.5.0 has stored only
        seqnos."""
        found = {
            key.removeprefix(_NOTE): _Published(*_STORED.unpack(raw.ljust(_STORED.size, b"\0")))
            for key, raw in self._store.notes.items()
            if key.startswith(_NOTE)
        }
        self._stored_count = len(found)
        return found

    def headers(
        self, given: MessageHeaders, topic: str, patterns: Sequence[str], members: Iterable[PeerId]
    ) -> MessageHeaders:
        """Return ``given`` plus the headers that link the next publish to its chains and list the capturing members.

        Raises ``ValueError`` when the headers are too large.
        """
        is_from_client, last = _MQTT_QOS in given.own, self._last.get(topic, _NONE_YET)
        previous, indexes = [last.seqno], last.next_index(is_from_client)
        for pattern in patterns[:_PATTERNS_MAX]:
            last = self._last.get(pattern, _NONE_YET)
            previous += (zlib.crc32(pattern.encode()), last.seqno)
            indexes += last.next_index(is_from_client)
        return chained_headers(given, b"".join(map(mark_of, members)), previous, indexes, self._now_us())

    def published(self, message: RpcMessage, patterns: Sequence[str]) -> None:
        """Append a published message to the chains of its topic and of the captured patterns."""
        seqno, is_from_client = int.from_bytes(message.seqno), _MQTT_QOS in message.headers.own
        names = patterns if message.topic in patterns else (message.topic, *patterns)
        chains = self._recently_used(names)
        for last in chains.values():
            last.advance(seqno, is_from_client)
        self._save(chains, patterns)

    def extend(
        self, given: MessageHeaders, topics: Sequence[str], first: int, pattern: str, members: Iterable[PeerId]
    ) -> list[bytes]:
        """Append a batch of publishes to the chains, and return the encoded headers of each message.

        ``topics`` has each message's topic, and the seqnos count up from ``first``. ``pattern`` must be the only
        captured pattern that matches these topics. The messages share one signed time.
        """
        marks, is_from_client = b"".join(map(mark_of, members)), _MQTT_QOS in given.own
        encode = chained_encoder(given, marks, zlib.crc32(pattern.encode()), self._now_us())
        chains = self._recently_used((topics[0], pattern, *topics))
        in_pattern, encoded = chains[pattern], list[bytes]()
        for seqno, topic in enumerate(topics, first):
            on_topic = chains[topic]
            indexes = on_topic.next_index(is_from_client) + in_pattern.next_index(is_from_client)
            encoded.append(encode(indexes, on_topic.seqno, in_pattern.seqno))
            on_topic.advance(seqno, is_from_client)
            if in_pattern is not on_topic:
                in_pattern.advance(seqno, is_from_client)
        self._save(chains, (pattern,))
        return encoded

    def _recently_used(self, names: Iterable[str]) -> dict[str, _Published]:
        """Return the chains of these topics and patterns, creating any that are new, and mark them as recently used."""
        by_name = self._last
        chains = {name: by_name.pop(name) if name in by_name else _Published() for name in dict.fromkeys(names)}
        by_name.update(chains)
        return chains

    def _save(self, chains: dict[str, _Published], patterns: Sequence[str]) -> None:
        by_name, store, changed = self._last, self._store, dict[str, bytes]()
        for name, last in chains.items():
            is_new = (key := _NOTE + name) not in store.notes
            if not is_new or self._stored_count < _STORED_MAX or name in patterns:
                self._stored_count += is_new
                changed[key] = last.stored()
        store.note_all(changed)
        if len(by_name) > _TOPICS_MAX:
            for name in list(islice(by_name, _TOPICS_MAX // 16)):
                del by_name[name]
                self._stored_count -= _NOTE + name in store.notes
                store.note(_NOTE + name, None)

    def refused(self, message: RpcMessage, patterns: Sequence[str]) -> None:
        """Undo `published` for a message whose commit has failed, so that no reader takes it for lost."""
        seqno = int.from_bytes(message.seqno)
        for name in {message.topic, *patterns} & self._last.keys():
            place = chain_place(message.headers, b"", seqno, name)
            assert place is not None
            is_previous_from_client = place.is_from_client != place.may_pass_previous
            refused = _Refused(seqno, exact_previous(message.headers, name), is_previous_from_client)
            self._last[name].withdraw(refused, place.is_from_client)
            if _NOTE + name in self._store.notes:
                self._store.note(_NOTE + name, self._last[name].stored())
