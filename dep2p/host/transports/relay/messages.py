"""Messages of circuit relay v2, and the host as a relay and its clients see it."""

import math
from collections.abc import Callable, Sequence
from typing import Protocol

from google.protobuf.message import DecodeError
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, StopMessage

from dep2p.base.encoding.length_prefixed import encode_length_prefixed, read_length_prefixed
from dep2p.errors import ProtocolError
from dep2p.host.connections.circuit_limit import CircuitLimit
from dep2p.host.interface import ByteStream, Connection, HostEvent, StreamHandler
from dep2p.types import PeerId

HOP = "/libp2p/circuit/relay/0.2.0/hop"
STOP = "/libp2p/circuit/relay/0.2.0/stop"
LOAD = "/dep2p/relay/load/1.0.0"
"""The relay writes one byte, the percentage of its slots that are taken, and closes. libp2p's protocol has no such
field."""
MESSAGE_BYTES_MAX = 4_096

RESERVATION_S = 3_600


class RelayHost(Protocol):
    """The host, as a relay and its clients use it."""

    @property
    def peer_id(self) -> PeerId: ...

    def listen_addrs(self) -> list[str]: ...

    def connections(self, peer: PeerId | None = None) -> Sequence[Connection]: ...

    def subscribe(self, on_event: Callable[[HostEvent], None]) -> Callable[[], None]: ...

    async def dial(self, peer: PeerId, addrs: Sequence[str], *, timeout_s: float | None = None) -> Connection: ...

    def set_stream_handler(self, protocol: str, handler: StreamHandler) -> None: ...

    def remove_stream_handler(self, protocol: str) -> None: ...

    def addrs(self, peer: PeerId) -> list[str]: ...

    def is_protected(self, connection: Connection) -> bool: ...

    def keep_place(self, connection: Connection, *, keeps: bool) -> None: ...

    def keep_connected(self, peer: PeerId, by: str) -> None: ...

    def forget(self, peer: PeerId, by: str | None = None) -> None: ...


def is_relayed(connection: Connection) -> bool:
    """Whether a connection goes through a relay itself."""
    return "/p2p-circuit" in connection.remote_addr


def direct_connection(host: RelayHost, peer: PeerId) -> Connection | None:
    """Return the direct connection to a peer that is in use; an older one may be dead since the peer has moved."""
    direct = [one for one in host.connections(peer) if not is_relayed(one)]
    return min(direct, key=lambda one: one.is_superseded, default=None)


async def send_message(stream: ByteStream, message: HopMessage | StopMessage) -> None:
    """Send one message. Raises StreamClosedError."""
    await stream.write(encode_length_prefixed(message.SerializeToString()))


async def read_hop(stream: ByteStream) -> HopMessage:
    """Read one message to a relay, or its answer. Raises ProtocolError, StreamClosedError."""
    message = HopMessage()
    try:
        message.ParseFromString(await read_length_prefixed(stream, MESSAGE_BYTES_MAX))
    except (DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"a relay message that cannot be read: {error}") from None
    return message


async def read_hop_status(stream: ByteStream) -> HopMessage:
    """Read a relay's answer. Raises ProtocolError, StreamClosedError."""
    answer = await read_hop(stream)
    if answer.type != HopMessage.STATUS:
        raise ProtocolError("the relay answered with something other than a status")
    return answer


async def read_stop(stream: ByteStream) -> StopMessage:
    """Read one message between a relay and the target of a circuit. Raises ProtocolError, StreamClosedError."""
    message = StopMessage()
    try:
        message.ParseFromString(await read_length_prefixed(stream, MESSAGE_BYTES_MAX))
    except (DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"a relay message that cannot be read: {error}") from None
    return message


def limit_of(message: HopMessage | StopMessage) -> CircuitLimit:
    """Return the limit that a relay names for a circuit."""
    return CircuitLimit(message.limit.data, float(message.limit.duration))


def write_limit(message: HopMessage | StopMessage, limit: CircuitLimit) -> None:
    """Write the limit of a circuit, as far as the fields hold it. No limit at all is an absent field."""
    if limit.data_bytes or limit.duration_s:
        message.limit.duration = math.ceil(min(limit.duration_s, 2**32 - 1))
        message.limit.data = min(limit.data_bytes, 2**63 - 1)
