"""Our yamux behind the connection's `Muxer`."""

from collections.abc import Mapping
from contextlib import suppress

import trio
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable

from dep2p.base.system.process import IS_WINDOWS
from dep2p.errors import StreamClosedError
from dep2p.host.interface import LeafEnd, MuxedConnection
from dep2p.host.resources.turns import STREAM_WEIGHT
from dep2p.host.yamux.byte_stream import YamuxByteStream
from dep2p.host.yamux.connection import YamuxConnection


class YamuxMuxer:
    """Runs a `YamuxConnection` and hands its streams on."""

    def __init__(self, yamux: YamuxConnection) -> None:
        self._yamux = yamux
        self._connection: MuxedConnection | None = None
        self._nursery: trio.Nursery | None = None
        self._is_accepting = False

    @property
    def rtt_s(self) -> float | None:
        return self._yamux.rtt_s

    @property
    def received_bytes(self) -> int:
        return self._yamux.received_bytes

    @property
    def acknowledged_bytes(self) -> int:
        return 0 if IS_WINDOWS else self._yamux.progress().arrived_bytes  # Windows says only what the socket has taken

    @property
    def peer_said_goodbye(self) -> bool:
        return self._yamux.peer_said_goodbye

    @property
    def is_broken(self) -> bool:
        return self._yamux.is_broken

    @property
    def probes_itself(self) -> bool:
        return True

    def set_leaf_end(self, leaf: LeafEnd | None) -> None:
        self._yamux.set_leaf_end(leaf)

    def counters(self) -> Mapping[str, int]:
        return self._yamux.counters()

    def open_protocols(self) -> list[str]:
        return self._yamux.open_protocols()

    def bind(self, connection: MuxedConnection) -> None:
        self._connection = connection
        self._yamux.bind(connection.resources, connection.turns, connection.timers)

    async def run(self, connection: MuxedConnection, nursery: trio.Nursery) -> str:
        self._nursery = nursery
        self._yamux.on_acceptable = self._on_acceptable
        try:
            await self._yamux.start()
            await self._yamux.event_closed.wait()
        finally:
            self._nursery = self._yamux.on_acceptable = None
        return self._yamux.close_reason

    def _on_acceptable(self) -> None:
        """Start a task for the pending streams. A permanent accept task would cost 3 KB per connection."""
        if self._nursery is None or self._connection is None:
            return
        if self._yamux.close_reason:
            self._nursery.start_soon(self._end, self._connection)
        elif not self._is_accepting:
            self._is_accepting = True
            self._nursery.start_soon(self._accept_all, self._connection)

    async def _end(self, connection: MuxedConnection) -> None:
        """Tell the host in the step in which the streams fail, or their users would redial and get this connection."""
        connection.end(self._yamux.close_reason)

    async def _accept_all(self, connection: MuxedConnection) -> None:
        yamux = self._yamux
        with suppress(MuxedConnUnavailable):
            while yamux.is_acceptable:
                await connection.negotiation_place()
                connection.serve(YamuxByteStream(await yamux.accept_stream(), connection))
                if not yamux.is_proven:
                    await connection.turns.next(STREAM_WEIGHT, is_early=yamux.is_early)
        self._is_accepting = False

    async def open(self) -> YamuxByteStream:
        connection = self._connection
        if connection is None:
            raise StreamClosedError("the connection has not begun, or has ended")
        if not self._yamux.event_started.is_set():
            await self._yamux.event_started.wait()  # a write that fails before the start would leave it half closed
        return YamuxByteStream(await self._yamux.open_stream(), connection)

    def fail(self, reason: str) -> None:
        self._yamux.fail(reason)

    async def close(self) -> None:
        await self._yamux.close()
        self._connection = None  # break the reference cycle
