"""What `test_relay_limits.py` shares with other tests."""

from contextlib import suppress

from libp2p.relay.circuit_v2.pb import circuit_pb2
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, StopMessage

from dep2p.base.encoding.length_prefixed import encode_length_prefixed, read_length_prefixed
from dep2p.errors import StreamClosedError
from dep2p.host.counters import Counters
from dep2p.host.interface import ByteStream
from dep2p.host.transports.relay import server as relay
from dep2p.host.transports.relay.messages import HOP, STOP
from dep2p.protocols.relay.bounds import CircuitBounds, ReservationBounds
from dep2p.testing import MemoryHost, MemoryNetwork
from dep2p.types import peer_id_bytes


async def serve_circuit(stream: ByteStream) -> None:
    """Accept a circuit, and echo what comes through it."""
    await read_length_prefixed(stream, 4_096)
    await stream.write(
        encode_length_prefixed(StopMessage(type=StopMessage.STATUS, status=circuit_pb2.OK).SerializeToString())
    )
    with suppress(StreamClosedError):  # the relay ends circuits
        while data := await stream.read():
            await stream.write(data)
        await stream.close()


class Relayed:
    """A relay and a target that holds a reservation."""

    def __init__(self, reservations: ReservationBounds | None = None, circuits: CircuitBounds | None = None) -> None:
        self.network = MemoryNetwork()
        self.middle, self.target, self.counters = self.network.host(), self.network.host(), Counters()
        self.server = relay.RelayServer(
            self.middle, self.counters, timeout_s=5.0, reservations=reservations, circuits=circuits
        )
        self.target.set_stream_handler(STOP, serve_circuit)

    async def ask(self, host: MemoryHost, message: HopMessage) -> tuple[int, ByteStream]:
        stream = await (await host.dial(self.middle.peer_id, [self.middle.addr])).open_stream(HOP)
        stream.write_nowait(encode_length_prefixed(message.SerializeToString()))
        return HopMessage.FromString(await read_length_prefixed(stream, 4_096)).status, stream

    async def reserve(self, host: MemoryHost) -> int:
        return (await self.ask(host, HopMessage(type=HopMessage.RESERVE)))[0]

    async def become_member(self, host: MemoryHost) -> None:
        """The relay verifies a host as a member of one of its realms."""
        await host.dial(self.middle.peer_id, [self.middle.addr])
        for connection in self.middle.connections(host.peer_id):
            self.middle.protect(connection, "realm")

    def keeps_place(self, host: MemoryHost) -> bool:
        """Whether all connections of a host to the relay keep their places."""
        return all(connection.keeps_place for connection in self.middle.connections(host.peer_id))

    async def connect(self, host: MemoryHost) -> tuple[int, ByteStream]:
        ask = HopMessage(type=HopMessage.CONNECT)
        ask.peer.id = peer_id_bytes(self.target.peer_id)
        return await self.ask(host, ask)


async def is_alive(stream: ByteStream) -> bool:
    stream.write_nowait(b"?")
    return await stream.read() == b"?"
