"""An author's record of where its chains end, to which its next captured publish links. See `chain_links`.

A publish takes up to three steps: `Chain.headers` before it is signed, `Chain.published` just before its commit, and
`Chain.refused` if that fails. `Chain.extend` takes the first two for a whole batch.

Invariant: a chain counts no message whose commit has failed, since readers would report that message as lost.
"""

import struct
import zlib
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from itertools import islice
from typing import Final, Protocol

from msgspec import Struct, structs

from dep2p.gossipsub.chained_headers import chained_encoder, chained_headers
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.chain_links import (
    AFTER_OTHER_CHAIN,
    INDEX_BITS,
    INDEX_WORD,
    chain_place,
    exact_previous,
    is_from_client,
)
from dep2p.node.pubsub.logged import mark_of
from dep2p.types import PeerId

_PATTERNS_MAX: Final = 16
"""The most patterns that one message's headers count."""
_TOPICS_MAX: Final = 16_384
"""The most chains in memory. A forgotten one starts anew, so a loss just before that goes unnoticed."""
_NOTE: Final = "chain "
_STORED_MAX: Final = 256
"""The most topics whose chains are stored. Further ones are kept only in memory, because each costs a row in every
commit that uses it."""
_STORED: Final = struct.Struct(">Q?II")
"""A note: the first four fields of `_ChainEnd`."""


class ChainStore(Protocol):
    """The outbox's notes, in which an author keeps the ends of its chains across restarts."""

    notes: dict[str, bytes]

    def note(self, key: str, value: bytes | None) -> None: ...
    def note_all(self, values: dict[str, bytes]) -> None: ...


class _Refused(Struct, frozen=True, gc=False):
    """The last of consecutive publishes whose commits failed, and the last accepted publish before them."""

    seqno: int
    previous: int
    is_previous_from_client: bool


class _ChainEnd(Struct, gc=False):
    """The last publish on a topic or under a pattern, and the lengths of its two chains."""

    seqno: int = 0
    is_from_client: bool = False
    by_programs: int = 0
    by_clients: int = 0
    refused: _Refused | None = None

    def next_word(self, by_client: bool) -> bytes:
        """Return the index word of the next publish."""
        word = ((self.by_clients if by_client else self.by_programs) + 1) & INDEX_BITS
        if by_client != self.is_from_client and (self.by_clients or self.by_programs):
            word |= AFTER_OTHER_CHAIN
        return INDEX_WORD.pack(word)

    def withdraw(self, refused: _Refused, by_client: bool) -> None:
        """Undo `_append` for a publish whose commit has failed. If a later publish has followed, ``seqno`` stays."""
        if self.refused is not None and self.refused.seqno == refused.previous:  # its predecessor has failed too
            refused = structs.replace(self.refused, seqno=refused.seqno)
        self.refused = refused
        if self.seqno == refused.seqno:
            self.seqno, self.is_from_client = refused.previous, refused.is_previous_from_client
        if by_client:
            self.by_clients = max(0, self.by_clients - 1)
        else:
            self.by_programs = max(0, self.by_programs - 1)

    def stored(self) -> bytes:
        return _STORED.pack(self.seqno, self.is_from_client, self.by_programs, self.by_clients)


_NONE_YET: Final = _ChainEnd()


def _append(ends: Iterable[_ChainEnd], seqno: int, by_client: bool) -> None:
    """Make a publish the last one of these topics and patterns, in the chain of MQTT clients or in that of programs."""
    for end in ends:
        end.seqno, end.is_from_client = seqno, by_client
        if by_client:
            end.by_clients = (end.by_clients + 1) & INDEX_BITS
        else:
            end.by_programs = (end.by_programs + 1) & INDEX_BITS


class Chain:
    """The ends of an author's chains.

    They are stored, so that a subscriber also notices the loss of the last messages before a restart.
    """

    def __init__(self, now_us: Callable[[], int], store: ChainStore) -> None:
        self._now_us = now_us
        self._store = store
        self._stored_count = 0

    @cached_property
    def _ends(self) -> dict[str, _ChainEnd]:
        """The ends by topic or pattern, least recently used first. They are loaded at the first publish."""
        found = {
            key.removeprefix(_NOTE): _ChainEnd(*_STORED.unpack(raw.ljust(_STORED.size, b"\0")))  # 0.5.0 stored a seqno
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
        by_client, end = is_from_client(given), self._ends.get(topic, _NONE_YET)
        previous, words = [end.seqno], end.next_word(by_client)
        for pattern in patterns[:_PATTERNS_MAX]:
            end = self._ends.get(pattern, _NONE_YET)
            previous += (zlib.crc32(pattern.encode()), end.seqno)
            words += end.next_word(by_client)
        return chained_headers(given, b"".join(map(mark_of, members)), previous, words, self._now_us())

    def published(self, message: RpcMessage, patterns: Sequence[str]) -> None:
        """Append a published message to the chains of its topic and of the captured patterns."""
        ends = self._recently_used(patterns if message.topic in patterns else (message.topic, *patterns))
        _append(ends.values(), int.from_bytes(message.seqno), is_from_client(message.headers))
        self._save(ends, patterns)

    def extend(
        self, given: MessageHeaders, topics: Sequence[str], first: int, pattern: str, members: Iterable[PeerId]
    ) -> list[bytes]:
        """Append a batch of publishes to the chains, and return the encoded headers of each message.

        ``topics`` has each message's topic, and the seqnos count up from ``first``. ``pattern`` must be the only
        captured pattern that matches these topics. The messages share one signed time.
        """
        marks, by_client = b"".join(map(mark_of, members)), is_from_client(given)
        encode = chained_encoder(given, marks, zlib.crc32(pattern.encode()), self._now_us())
        ends = self._recently_used((topics[0], pattern, *topics))
        in_pattern, encoded = ends[pattern], list[bytes]()
        for seqno, topic in enumerate(topics, first):
            on_topic = ends[topic]
            words = on_topic.next_word(by_client) + in_pattern.next_word(by_client)
            encoded.append(encode(words, on_topic.seqno, in_pattern.seqno))
            _append((on_topic,) if on_topic is in_pattern else (on_topic, in_pattern), seqno, by_client)
        self._save(ends, (pattern,))
        return encoded

    def refused(self, message: RpcMessage, patterns: Sequence[str]) -> None:
        """Undo `published` for a message whose commit has failed, so that no reader takes it for lost."""
        seqno = int.from_bytes(message.seqno)
        for name in {message.topic, *patterns} & self._ends.keys():
            place = chain_place(message.headers, b"", seqno, name)
            assert place is not None
            is_previous_from_client = place.is_from_client != place.may_pass_previous
            refused = _Refused(seqno, exact_previous(message.headers, name), is_previous_from_client)
            self._ends[name].withdraw(refused, place.is_from_client)
            if _NOTE + name in self._store.notes:
                self._store.note(_NOTE + name, self._ends[name].stored())

    def _recently_used(self, names: Iterable[str]) -> dict[str, _ChainEnd]:
        """Return the ends of these topics and patterns, creating any that are new, and mark them as recently used."""
        by_name = self._ends
        ends = {name: by_name.pop(name) if name in by_name else _ChainEnd() for name in dict.fromkeys(names)}
        by_name.update(ends)
        return ends

    def _save(self, ends: dict[str, _ChainEnd], patterns: Sequence[str]) -> None:
        """Store changed ends with the next commit, and forget the least recently used ones if there are too many."""
        by_name, store, changed = self._ends, self._store, dict[str, bytes]()
        for name, end in ends.items():
            is_new = (key := _NOTE + name) not in store.notes
            if not is_new or self._stored_count < _STORED_MAX or name in patterns:  # patterns are few, and always fit
                self._stored_count += is_new
                changed[key] = end.stored()
        store.note_all(changed)
        if len(by_name) > _TOPICS_MAX:
            for name in list(islice(by_name, _TOPICS_MAX // 16)):
                del by_name[name]
                self._stored_count -= _NOTE + name in store.notes
                store.note(_NOTE + name, None)
