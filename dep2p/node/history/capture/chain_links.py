"""Reads the signed headers by which a reader of history detects missing reliable publishes. `chain` writes them.

A *chain* is one author's sequence of captured messages on a topic, or under a captured pattern. An author has two for
each, one of its programs and one of its MQTT clients, since these travel in separate lanes and can pass each other.

- ``CAPTURED_BY`` lists the capturing members that get the message from the author's outbox. They ignore the copy that
  gossip brings, which could overtake earlier messages.
- ``PREVIOUS`` has the seqno of the previous message on the topic, and then a checksum and a seqno for each pattern.
  A subscriber thus notices when one copy lacks a message, and asks another.
- ``CHAIN_INDEXES`` has an *index word* for the topic and for each pattern, so that a loss can be counted. Its low 31
  bits number the message in its chain, and its top bit is `AFTER_OTHER_CHAIN`.
"""

import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import Final

from dep2p.base.shapes import is_list
from dep2p.base.topic_patterns import has_wildcard
from dep2p.gossipsub.chained_headers import ChainedHeaders, previous_seqnos
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.protocols.capture.chains import ChainPlace

INDEX_WORD: Final = struct.Struct(">I")
INDEX_BITS: Final = (1 << 31) - 1
"""The bits of an index word that number the message. The number wraps around."""
AFTER_OTHER_CHAIN: Final = 1 << 31
"""The bit of an index word which says that the previous message is in the author's other chain."""
_TOPIC_INDEX_BITS: Final = INDEX_BITS << 32
"""The topic's number, in two index words that are read as one integer: the topic's, and then one pattern's."""
_MQTT_QOS: Final = int(OwnHeader.MQTT_QOS)


def is_from_client(headers: MessageHeaders) -> bool:
    """Return whether a message is in the chain of its author's MQTT clients, and not in that of its programs."""
    return _MQTT_QOS in headers.own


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
    on_topic, in_pattern = previous_seqnos(headers, name)
    return in_pattern if has_wildcard(name) else on_topic


def chain_place(headers: MessageHeaders, stream: bytes, seqno: int, subscribed: str) -> ChainPlace | None:
    """Return a message's index and predecessor as one subscription sees them; None if its headers have no indexes."""
    packed, listed = headers.own.get(OwnHeader.CHAIN_INDEXES), headers.own.get(OwnHeader.PREVIOUS)
    if not (isinstance(packed, bytes) and is_list(listed)):
        return None
    checksums = listed[1::2]
    if len(packed) != INDEX_WORD.size * (1 + len(checksums)):
        return None
    words: list[int] = [each for (each,) in INDEX_WORD.iter_unpack(packed)]
    if (checksum := zlib.crc32(subscribed.encode())) in checksums:
        word, is_counted = words[1 + checksums.index(checksum)], True
    else:  # the topic's number says nothing about a pattern that the author does not count
        word, is_counted = words[0], not has_wildcard(subscribed)
    return ChainPlace(
        stream,
        seqno,
        is_from_client=_MQTT_QOS in headers.own,
        index=word & INDEX_BITS if is_counted else 0,
        previous=previous_seqno(headers, subscribed),
        may_pass_previous=bool(word & AFTER_OTHER_CHAIN),
        is_mixed=bool(max(words) & AFTER_OTHER_CHAIN),
    )


def continuing(place: ChainPlace, pattern: str, messages: Iterable[RpcMessage]) -> Iterator[RpcMessage]:
    """Yield the leading ``messages`` that continue the chain of a captured pattern after ``place`` without a gap.

    This is the fast path of `chain_place`, so it compares the packed headers and decodes none.
    """
    chain, previous, template = (zlib.crc32(pattern.encode()), place.is_from_client), place.seqno.to_bytes(8), None
    for index, message in enumerate(messages, place.index + 1):
        if type(headers := message.headers) is not ChainedHeaders:
            return
        if headers.template is not template:  # messages with one template share all that is checked here
            template, keys = headers.template, headers.own_keys
            if (headers.pattern_checksum, _MQTT_QOS in keys) != chain or OwnHeader.CAPTURED_BY not in keys:
                return
        words, previous_on_topic, previous_in_pattern, _ = headers.chain
        # The rest is the pattern's number if neither word has `AFTER_OTHER_CHAIN`.
        if not words or int.from_bytes(words) & ~_TOPIC_INDEX_BITS != index:
            return
        if previous_in_pattern != previous or previous_on_topic > previous:
            return
        previous = message.seqno
        yield message
