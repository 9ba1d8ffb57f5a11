"""Signed peer records: addresses of a peer, signed by it.

Format: https://github.com/libp2p/specs/blob/master/RFC/0002-signed-envelopes.md and 0003-routing-records.md there.
py-libp2p's reader is not used: it takes RSA private keys, and does not compare the signer with the peer of the record.
Its writer loads tables of 1 MB.
"""

from collections.abc import Sequence
from typing import Final

from libp2p.crypto.keys import KeyPair
from msgspec import Struct
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from dep2p.base.encoding.length_prefixed import encode_length_prefixed
from dep2p.base.encoding.protobuf import ProtoReader, encode_field, encode_uint
from dep2p.base.public_keys import KEY_BYTES_MAX, SIGNATURE_BYTES_MAX, parse_public_key
from dep2p.errors import ProtocolError
from dep2p.host.addresses import parse_address
from dep2p.types import PeerId, peer_id_bytes, peer_id_from_bytes

SIGNED_RECORD_BYTES_MAX: Final = 4_096
"""Bytes of the longest envelope that is read."""
_ADDRS_MAX: Final = 32
_ADDR_BYTES_MAX: Final = 512
_DOMAIN: Final = b"libp2p-peer-record"
_PAYLOAD_TYPE: Final = b"\x03\x01"


class SignedPeerRecord(Struct, frozen=True):
    """A record whose signature holds.

    ``seq``: grows with each record of its peer. ``addrs``: multiaddrs as text; those that this host cannot use are left
    out.
    """

    peer: PeerId
    seq: int
    addrs: tuple[str, ...]


def seal_signed_record(keys: KeyPair, seq: int, addrs: Sequence[str]) -> bytes:
    """Return the envelope with this node's own record."""
    key = parse_public_key(keys.public_key.serialize())
    infos = (encode_field(3, encode_field(1, Multiaddr(text).to_bytes())) for text in addrs)
    payload = b"".join((encode_field(1, key.peer_id_bytes), encode_uint(2, seq), *infos))
    fields = {1: key.encoded, 2: _PAYLOAD_TYPE, 3: payload, 5: keys.private_key.sign(_signed_bytes(payload))}
    return b"".join(encode_field(number, value) for number, value in fields.items())


def _signed_bytes(payload: bytes) -> bytes:
    return b"".join(map(encode_length_prefixed, (_DOMAIN, _PAYLOAD_TYPE, payload)))


def open_signed_record(envelope: bytes, peer: PeerId | None) -> SignedPeerRecord:
    """Read the record of ``peer`` out of its envelope; with None, that of whoever signed it.

    Raises :class:`ProtocolError`: malformed, over a bound, of another peer, or not signed by it.
    """
    if len(envelope) > SIGNED_RECORD_BYTES_MAX:
        raise ProtocolError(f"a signed record of {len(envelope)} bytes is over {SIGNED_RECORD_BYTES_MAX}")
    encoded_key = payload_type = payload = signature = b""
    reader = ProtoReader(envelope, 0, len(envelope))
    while reader.next():
        match reader.number:
            case 1:
                encoded_key = reader.bytes_(KEY_BYTES_MAX)
            case 2:
                payload_type = reader.bytes_(16)
            case 3:
                payload = reader.bytes_(SIGNED_RECORD_BYTES_MAX)
            case 5:
                signature = reader.bytes_(SIGNATURE_BYTES_MAX)
            case _:
                reader.skip()
    if payload_type != _PAYLOAD_TYPE:
        raise ProtocolError("the envelope does not contain a peer record")
    owner, seq, addrs = _read_record(payload)
    key = parse_public_key(encoded_key)
    peer = peer or peer_id_from_bytes(key.peer_id_bytes)
    if owner != peer_id_bytes(peer) or key.peer_id_bytes != owner:
        raise ProtocolError(f"the signed record does not belong to {peer}")
    if not key.verify(_signed_bytes(payload), signature):
        raise ProtocolError(f"a record of {peer} whose signature is wrong")
    return SignedPeerRecord(peer, seq, usable_addrs(addrs))


def _read_record(payload: bytes) -> tuple[bytes, int, list[bytes]]:
    owner, seq = b"", 0
    addrs: list[bytes] = []
    reader = ProtoReader(payload, 0, len(payload))
    while reader.next():
        match reader.number:
            case 1:
                owner = reader.bytes_(64)
            case 2:
                seq = reader.uint()
            case 3:
                info = reader.sub()
                while info.next():
                    if info.number == 1 and len(addrs) < _ADDRS_MAX:
                        addrs.append(info.bytes_(_ADDR_BYTES_MAX))
                    else:
                        info.skip()
            case _:
                reader.skip()
    return owner, seq, addrs


def usable_addrs(addrs: Sequence[bytes]) -> tuple[str, ...]:
    """Return binary multiaddrs as text, without those that this host cannot use."""
    return tuple(text for raw in addrs if len(raw) <= _ADDR_BYTES_MAX and (text := _usable(raw)) is not None)


def _usable(raw: bytes) -> str | None:
    try:
        return parse_address(str(Multiaddr(raw))).text
    except ValueError, TypeError, KeyError, MultiaddrError:  # not an offence: others speak other transports
        return None
