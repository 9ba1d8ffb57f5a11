"""A network in virtual time in which one machine is behind a thin link with endless buffers, under the real yamux."""

import math
from collections import Counter, deque
from contextlib import suppress
from functools import partial

import trio

from dep2p.base.limits import Limits
from dep2p.errors import ProtocolNotSupportedError, RequestTimeoutError, StreamClosedError
from dep2p.host.libp2p_import import import_libp2p
from dep2p.testing import MemoryConnection, MemoryNetwork

import_libp2p()
from dep2p.host.yamux.byte_stream import YamuxByteStream  # noqa: E402
from dep2p.host.yamux.connection import YamuxConnection  # noqa: E402


class ThinPipe:
    """Stands in for TCP and Noise under the real yamux, whose pacing and keepalives decide much on a thin link."""

    is_far = can_send_now = False
    unsent_bytes = incomplete_bytes = offered_bytes = arrived = 0

    def __init__(self, connection):
        self.connection, self.is_initiator = connection, connection.direction == "outbound"
        self.buffer, self.inbox, self.reader = memoryview(bytearray(65_000)), deque(), trio.lowlevel.ParkingLot()

    async def send(self, fill):
        data = bytes(self.buffer[: fill(self.buffer)])
        self.offered_bytes += len(data)
        for start in range(0, len(data), 4_200):  # towards a distant peer, Noise seals packet by packet
            piece = data[start : start + 4_200]
            self.connection.post(partial(self.arrive, piece), len(piece) + 18)
        await trio.lowlevel.checkpoint()

    def arrive(self, piece):
        self.arrived += len(piece)
        self.connection.twin.pipe.inbox.append(piece)
        self.connection.twin.pipe.reader.unpark_all()

    async def receive(self, take, *_):
        while not self.inbox:
            await self.reader.park()
        take(memoryview(self.inbox.popleft()))
        return True

    def receiver(self, take, _wants_more):
        return partial(self.receive, take)

    async def close(self): ...
    def arrived_bytes(self):
        return self.arrived

    def counters(self):
        return {}

    def abort(self): ...

    end_sending = give_up = abort


class ThinConnection(MemoryConnection):
    """A connection whose streams are those of the real yamux."""

    @property
    def rtt_s(self):
        return self.muxer.rtt_s

    def begin(self):
        self.pipe = ThinPipe(self)
        self.muxer = YamuxConnection(self.pipe, self.peer, limits=Limits())
        self.muxer._pipe = self.pipe
        trio.lowlevel.spawn_system_task(self.carry)
        trio.lowlevel.spawn_system_task(self.accept)

    async def carry(self):
        await self.muxer.start()
        if not self.is_closed:
            self.host.network.lost.append(self.muxer.close_reason)
            self.abort(self.muxer.close_reason)

    async def accept(self):
        with suppress(Exception):
            while True:
                trio.lowlevel.spawn_system_task(self.serve, YamuxByteStream(await self.muxer.accept_stream(), self))

    async def serve(self, stream):
        with suppress(StreamClosedError):
            stream.set_protocol((await stream.read()).decode())
            handler = self.host.handlers.get(stream.protocol)
            stream.write_nowait(b"y" if handler else b"n")
            await (self.host.run_handler(handler, stream) if handler else stream.close())

    async def open_stream(self, protocol, *, timeout_s=10.0):
        stream, answer = YamuxByteStream(await self.muxer.open_stream(), self), None
        try:
            stream.set_protocol(protocol)
            stream.write_nowait(protocol.encode())
            with trio.move_on_after(timeout_s):
                answer = await stream.read(1)
        finally:
            if answer != b"y":
                stream.reset()
        if answer != b"y":
            raise ProtocolNotSupportedError(protocol) if answer else RequestTimeoutError(f"no stream for {protocol}")
        return stream

    def open_protocols(self):
        return self.muxer.open_protocols()

    def end(self, reason):
        super().end(reason)
        self.muxer.fail(reason)


class ThinNetwork(MemoryNetwork):
    """Once `thin` is set, all new connections of the machine `far` share one link of that rate and round trip."""

    def __init__(self):
        super().__init__()
        self.far, self.thin, self.free_s, self.carried, self.lost = None, None, {}, Counter(), []

    def host(self, identity=None):
        host = super().host(identity)
        admit = host._admit

        def admit_thin(connection):
            if self.thin and self.far in (host.peer_id, connection.peer) and connection.circuit is None:
                connection.__class__ = ThinConnection
                connection.begin()
            admit(connection)

        host._admit = admit_thin
        return host

    def post(self, sender, receiver, deliver, size_bytes=0):
        if not self.thin or self.far not in (sender, receiver):
            return super().post(sender, receiver, deliver, size_bytes)
        way = "up" if sender == self.far else "down"
        self.bytes_per_s, self.latency_s = self.thin[0] * 125, self.thin[1] / 2
        self._free_at_s[sender, receiver] = self.free_s.get(way, 0)
        super().post(sender, receiver, deliver, size_bytes)
        self.free_s[way], self.bytes_per_s, self.latency_s = self._free_at_s[sender, receiver], math.inf, 0.001
        self.carried[way] += size_bytes
