"""The parts of an RPC that concern hubs: role, reports and watches (docs/spec/pubsub.md §5.3)."""

from collections.abc import Iterator
from enum import IntEnum
from typing import Final

from dep2p.base.encoding.cbor import ARRAY, MAP, UINT, CborReader, encode_bytes, encode_text, head
from dep2p.base.topic_patterns import has_wildcard, pattern_tokens
from dep2p.errors import ProtocolError
from dep2p.gossipsub.codecs.interface import DecodeLimits
from dep2p.gossipsub.codecs.realm_batch import AUTHOR_BYTES, AUTHOR_PREFIX
from dep2p.gossipsub.rpc import PAUSED_MAX, Extent, ReaderReport, ReaderState, RouterRole, Rpc, Watch
from dep2p.types import PeerId, peer_id_bytes, peer_id_from_bytes

ROLE: Final = 11
REPORTS: Final = 12
WATCHES: Final = 13
PAUSED: Final = 14
GRAYLISTED: Final = 15
_READERS_PER_REPORT: Final = 256


def encode_hub_parts(rpc: Rpc, bytes_max: int) -> list[bytes]:
    """Encode the role, reports and watches of an RPC as payloads of about ``bytes_max``; the first has the role."""
    groups: list[dict[int, list[bytes]]] = [{}]
    size = 0
    for key, item in _items(rpc):
        if size and size + len(item) > bytes_max:
            groups.append({})
            size = 0
        groups[-1].setdefault(key, []).append(item)
        size += len(item)
    maps = [
        [head(UINT, key) + head(ARRAY, len(items)) + b"".join(items) for key, items in each.items()] for each in groups
    ]
    if rpc.role is not None:
        maps[0].insert(0, bytes((ROLE, rpc.role)))
    if rpc.paused is not None:
        maps[-1].append(bytes((PAUSED,)) + head(ARRAY, len(rpc.paused)) + b"".join(map(encode_text, rpc.paused)))
    if rpc.is_graylisted is not None:
        maps[-1].append(bytes((GRAYLISTED, 0xF5 if rpc.is_graylisted else 0xF4)))
    return [head(MAP, len(entries)) + b"".join(entries) for entries in maps]


def _items(rpc: Rpc) -> Iterator[tuple[int, bytes]]:
    for report in rpc.reports:
        readers = [b"\x82" + encode_bytes(peer_id_bytes(peer)) + bytes((how,)) for peer, how in report.readers]
        for start in range(0, len(readers) or 1, _READERS_PER_REPORT):
            part = readers[start : start + _READERS_PER_REPORT]
            answers = report.answers if start + len(part) == len(readers) else Extent.NONE
            tail = bytes((answers,)) + head(UINT, report.hops)
            yield REPORTS, b"".join((b"\x84", encode_text(report.topic), head(ARRAY, len(part)), *part, tail))
    for watch in rpc.watches:
        yield WATCHES, b"\x82" + encode_text(watch.topic) + bytes((watch.extent,))


def read_hub_part(reader: CborReader, key: int, limits: DecodeLimits, rpc: Rpc) -> None:
    """Read the value of one of these keys into an RPC that is being decoded. Raises ProtocolError."""
    if key == ROLE:
        rpc.role = _member(reader, RouterRole)
    elif key == PAUSED:
        rpc.paused = tuple([_name(reader, limits) for _ in range(reader.array(PAUSED_MAX))])
    elif key == GRAYLISTED:
        rpc.is_graylisted = reader.boolean()
    elif key == REPORTS:
        rpc.reports = tuple([_report(reader, limits) for _ in range(reader.array(limits.subscriptions_max))])
    else:
        rpc.watches = tuple([_watch(reader, limits) for _ in range(reader.array(limits.subscriptions_max))])


def _report(reader: CborReader, limits: DecodeLimits) -> ReaderReport:
    reader.exact_array(4)
    name = _name(reader, limits)
    readers = tuple([_subscriber(reader) for _ in range(reader.array(_READERS_PER_REPORT))])
    return ReaderReport(name, readers, _member(reader, Extent), reader.uint())


def _subscriber(reader: CborReader) -> tuple[PeerId, ReaderState]:
    reader.exact_array(2)
    peer = reader.bytes_(AUTHOR_BYTES)
    if len(peer) != AUTHOR_BYTES or not peer.startswith(AUTHOR_PREFIX):
        raise ProtocolError("a reported subscriber has no Ed25519 peer id")
    return peer_id_from_bytes(peer), _member(reader, ReaderState)


def _watch(reader: CborReader, limits: DecodeLimits) -> Watch:
    reader.exact_array(2)
    return Watch(_name(reader, limits), _member(reader, Extent))


def _name(reader: CborReader, limits: DecodeLimits) -> str:
    name = reader.text(limits.topic_bytes_max)
    if has_wildcard(name):
        try:
            pattern_tokens(name)
        except ValueError as error:
            raise ProtocolError(str(error)) from None
    return name


def _member[E: IntEnum](reader: CborReader, kind: type[E]) -> E:
    number = reader.uint()
    if number >= len(kind):
        raise ProtocolError(f"{number} is no known {kind.__name__}")
    return kind(number)
