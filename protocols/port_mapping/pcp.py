"""The messages of PCP, the Port Control Protocol (RFC 6887), for IPv4. Pure."""

import hashlib
import hmac
import struct
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from msgspec import Struct

from dep2p.errors import ProtocolError
from dep2p.protocols.port_mapping.model import NO_EXTERNAL_HOST, ExternalPort, InternalPort, checked_host

PCP_PORT: Final = 5351
"""The UDP port of a router for PCP and NAT-PMP (section 19)."""
MESSAGE_BYTES_MAX: Final = 1_100
"""Section 7."""
NONCE_BYTES: Final = 12

_VERSION: Final = 2
_ANNOUNCE: Final = 0
_MAP: Final = 1
_RESPONSE: Final = 0x80
_HEADER: Final = struct.Struct("!BBxBII12x")  # version, opcode, result, lifetime, epoch: a response
_REQUEST: Final = struct.Struct("!BBxxI16s")
_MAPPING: Final = struct.Struct("!12sB3xHH16s")
_NUMBERS: Final = {"tcp": 6, "udp": 17}
_UNSUPPORTED_VERSION: Final = 1
_REASONS: Final = {
    2: "the router's settings do not allow it",
    3: "the router did not understand the request",
    4: "the router maps no ports",
    5: "the router does not support an option",
    6: "the router did not understand an option",
    7: NO_EXTERNAL_HOST,
    8: "the router has no free ports",
    9: "the router does not map this transport",
    10: "this machine has reached the router's quota of port mappings",
    11: "the router cannot give this external port",
    12: "another router stands between this machine and the one that answers",
    13: "too many peers",
}


class PcpMapping(Struct, frozen=True):
    """The part of an answer about one port. ``external``: None in an answer that refuses."""

    nonce: bytes
    transport_number: int
    internal_port: int
    external: ExternalPort | None


class PcpAnswer(Struct, frozen=True):
    """An answer. ``lifetime_s``: of the mapping, or of the refusal. ``epoch_s``: how long the router has its state."""

    result: int
    lifetime_s: int
    epoch_s: int
    mapping: PcpMapping | None = None

    @property
    def reason(self) -> str:
        """Why the router refuses; "" when it does not."""
        return "" if not self.result else _REASONS.get(self.result, f"the router answers with code {self.result}")


def mapping_nonce(secret: bytes, gateway: str, port: InternalPort) -> bytes:
    """Return the nonce of a port's mapping at a router: a secret of this node, and the same after a restart.

    A router changes a mapping only for the nonce that made it, so a node that was killed would have to wait for the end
    of the mapping (section 11.2).
    """
    text = f"dep2p port mapping {gateway} {port.transport} {port.port}"
    return hmac.digest(secret, text.encode(), hashlib.sha256)[:NONCE_BYTES]


def _mapped(host: str) -> bytes:
    """An IPv4 address as PCP writes it (section 5)."""
    return b"\0" * 10 + b"\xff\xff" + IPv4Address(host or "0.0.0.0").packed


def encode_announce(own_host: str) -> bytes:
    """Return the request that asks for nothing but the router's epoch (section 14.1)."""
    return _REQUEST.pack(_VERSION, _ANNOUNCE, 0, _mapped(own_host))


def encode_map(own_host: str, port: InternalPort, nonce: bytes, wanted: ExternalPort, lifetime_s: int) -> bytes:
    """Return the request for a mapping; ``lifetime_s`` 0 deletes it, and then ``wanted`` is not sent (section 11.1)."""
    external = wanted if lifetime_s else ExternalPort("", 0)
    head = _REQUEST.pack(_VERSION, _MAP, lifetime_s, _mapped(own_host))
    number = _NUMBERS[port.transport]
    return head + _MAPPING.pack(nonce, number, port.port, external.port, _mapped(external.host))


def decode_answer(data: bytes) -> PcpAnswer | None:
    """Read an answer; None when the router speaks another version only, such as NAT-PMP, which is version 0.

    Raises ProtocolError.
    """
    if 8 <= len(data) <= MESSAGE_BYTES_MAX and data[1] & _RESPONSE:
        if data[0] == 0 or (data[0] != _VERSION and data[3] == _UNSUPPORTED_VERSION):
            return None
    if not _HEADER.size <= len(data) <= MESSAGE_BYTES_MAX or len(data) % 4:
        raise ProtocolError(f"a PCP message has {len(data)} bytes")
    version, opcode, result, lifetime_s, epoch_s = _HEADER.unpack_from(data)
    if version != _VERSION or opcode not in (_RESPONSE | _ANNOUNCE, _RESPONSE | _MAP):
        raise ProtocolError(f"not a PCP response: version {version}, opcode {opcode}")
    if result == _UNSUPPORTED_VERSION:
        return None
    if opcode == _RESPONSE | _ANNOUNCE:
        return PcpAnswer(result, lifetime_s, epoch_s)
    if len(data) < _HEADER.size + _MAPPING.size:
        raise ProtocolError("a PCP answer about a mapping ends early")
    nonce, number, internal, port, packed = _MAPPING.unpack_from(data, _HEADER.size)
    external = None if result else _external(packed, port, lifetime_s)
    return PcpAnswer(result, lifetime_s, epoch_s, PcpMapping(nonce, number, internal, external))


def _external(packed: bytes, port: int, lifetime_s: int) -> ExternalPort | None:
    if not lifetime_s:
        return None  # a deletion
    host = IPv6Address(packed).ipv4_mapped
    if host is None or not port:
        raise ProtocolError("a PCP answer has no external IPv4 address and port")
    return ExternalPort(checked_host(host), port)


def is_about(answer: PcpAnswer, port: InternalPort, nonce: bytes) -> bool:
    """Whether an answer is the one to this node's request about a port (section 11.4)."""
    found = answer.mapping
    return (
        found is not None
        and hmac.compare_digest(found.nonce, nonce)
        and found.transport_number == _NUMBERS[port.transport]
        and found.internal_port == port.port
    )
