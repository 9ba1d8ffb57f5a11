"""The streams between mesh neighbours. Each carries messages one way, and may lose any of them.

Invariant: a slow neighbour never blocks a sender, and its queue exceeds `_UNSENT_BYTES_MAX` by at most one message,
because `send` drops and counts the rest. That is safe, since the author's lane still has them.
"""

from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from msgspec import Raw, msgpack

from dep2p.errors import Dep2pError, ProtocolError, StreamClosedError
from dep2p.host.interface import ByteStream, Connection
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.realm.links.pull_link import LinkCalls, SessionLink
from dep2p.protocols.delivery.mesh import MESH_ADDRESS_BYTES, MESH_ADDRESSES_MAX, MeshMessage
from dep2p.protocols.delivery.parcels import PARCEL_BYTES, decoded, forwarding_frame
from dep2p.protocols.wire.frame import Frame, FrameType
from dep2p.protocols.wire.payload import payload_bytes_max
from dep2p.types import PeerId

_UNSENT_BYTES_MAX: Final = 4 << 20
"""New messages for a neighbour are dropped while its send queue is larger than this."""
_INBOUND_MAX: Final = 3
_IDLE_S: Final = 60.0


class _Outlet:
    """The send queue and outgoing link for one neighbour."""

    def __init__(self) -> None:
        self.unsent: deque[bytes] = deque()
        self.unsent_bytes = 0
        self.used_s = trio.current_time()
        self.link: SessionLink | None = None

    def collect(self, _bytes_max: int) -> list[bytes]:
        batch, size = list[Raw](), 0
        while self.unsent and (not batch or size + len(self.unsent[0]) <= PARCEL_BYTES):
            size += len(self.unsent[0])
            batch.append(Raw(self.unsent.popleft()))
        self.unsent_bytes -= size
        return [forwarding_frame(FrameType.NOTIFY, batch)] if batch else []


class MeshLinks:
    """Exchanges mesh messages over existing connections, and never dials. ``on_message`` may raise ProtocolError."""

    def __init__(self, context: DeliveryContext, on_message: Callable[[PeerId, MeshMessage], None]) -> None:
        self._context = context
        self._gate = context.gate
        self._on_message = on_message
        self._outlets: dict[int, _Outlet] = {}
        """The send queues, by connection id."""
        self._inbound: Counter[PeerId] = Counter()
        addresses_bytes = MESH_ADDRESSES_MAX * MESH_ADDRESS_BYTES
        self._frame_bytes_max = payload_bytes_max(context.limits) + 2 * PARCEL_BYTES + addresses_bytes

    def send(self, peers: list[PeerId], message: MeshMessage) -> int:
        """Queue a message for each connected peer whose send queue has room, and return the number of such peers."""
        encoded, count = msgpack.encode(message), 0
        for connection in filter(None, map(self._gate.verified_connection, peers)):
            if (outlet := self._outlets.get(connection.id)) is None:
                outlet = self._outlets[connection.id] = _Outlet()
                self._context.start(partial(self._write, connection, outlet))
            if outlet.unsent_bytes > _UNSENT_BYTES_MAX:
                self._context.counts["mesh_messages_dropped"] += 1
                continue
            outlet.unsent.append(encoded)
            outlet.unsent_bytes += len(encoded)
            outlet.used_s = trio.current_time()
            if outlet.link is not None:
                outlet.link.wake()
            count += 1
        return count

    async def _write(self, connection: Connection, outlet: _Outlet) -> None:
        context, ended = self._context, trio.CancelScope()
        async with trio.open_nursery() as nursery:
            with ended, suppress(Dep2pError):
                timeout_s = context.limits.stream_open_timeout_s
                stream = await connection.open_stream(context.mesh_protocol, timeout_s=timeout_s)
                calls = LinkCalls(outlet.collect, _refuse_frames, lambda _link, _error: ended.cancel())
                link = outlet.link = context.make_link(stream, calls)
                link.start()
                nursery.start_soon(link.run)
                while trio.current_time() < outlet.used_s + _IDLE_S:  # noqa: ASYNC110  (a deadline that moves)
                    await trio.sleep_until(outlet.used_s + _IDLE_S)
                link.end(StreamClosedError("the link was idle"))
            del self._outlets[connection.id]

    async def serve(self, stream: ByteStream) -> None:
        """Read a neighbour's stream until it ends."""
        peer = stream.connection.peer
        if self._inbound[peer] >= _INBOUND_MAX:
            stream.reset()
            return
        calls = LinkCalls(lambda _bytes_max: [], self._on_frames, lambda _link, _error: None)
        link = self._context.make_link(stream, calls, self._frame_bytes_max)
        self._inbound[peer] += 1
        try:
            (link.start if self._gate.is_verified(stream.connection) else link.lose_membership)()
            await link.run()
        finally:
            self._inbound -= Counter([peer])

    def _on_frames(self, link: SessionLink, frames: list[Frame]) -> None:
        if not self._gate.is_verified(link.connection):
            link.lose_membership()
            return
        for frame in frames:
            if frame.flags or frame.type != FrameType.NOTIFY:
                raise ProtocolError(f"unexpected frame type 0x{frame.type:02x} from a mesh neighbour")
            for message in decoded(frame.payload, list[MeshMessage]):
                self._on_message(link.peer, message)


def _refuse_frames(_link: SessionLink, _frames: list[Frame]) -> None:
    raise ProtocolError("a stream of the mesh carries messages only from the member that has opened it")
