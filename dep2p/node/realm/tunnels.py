"""Connections between members that can neither dial each other nor share a relay (docs/spec/realm.md §6.5).

A tunnel is a stream that full members pass on along the reports of presence. Its two ends run the usual handshakes
inside it, so the members between them see only encrypted bytes.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from dep2p.base.limits import Limits
from dep2p.errors import Dep2pError, PeerNotFoundError, StreamClosedError
from dep2p.host.interface import ByteStream, Connection, Host, is_tunnelled, with_round_trips
from dep2p.node.realm.handshakes import Handshakes
from dep2p.node.realm.topology import Topology
from dep2p.protocols.realm.hub_messages import CHAIN_HOPS_MAX
from dep2p.protocols.realm.member_table import MemberTable
from dep2p.types import PeerId, peer_id_bytes, peer_id_from_bytes

CARRIED_MAX: Final = 1_024
CARRIED_PER_NEIGHBOUR_MAX: Final = 256
_HEAD_START_S: Final = 3.0
_HEAD_START_RTTS: Final = 8
"""A dial gets both before a tunnel is tried as well: behind a firewall it would only hang."""
_PEER_BYTES: Final = 38
_BUFFER_BYTES: Final = 16_384
_ARRIVED: Final = b"\x01"


class Tunnels:
    """Opens, passes on and accepts the tunnels of one realm."""

    def __init__(
        self, host: Host, table: MemberTable, handshakes: Handshakes, limits: Limits, topology: Topology
    ) -> None:
        self.protocol: str = f"/dep2p/tunnel/{handshakes.keys.realm_id}/1.0.0"
        self._host = host
        self._table = table
        self._topology = topology
        self._handshakes = handshakes
        self._timeout_s = limits.stream_open_timeout_s
        self._carried: dict[ByteStream, ByteStream | None] = {}
        self._carried_for: Counter[PeerId] = Counter()
        self._opening: dict[PeerId, trio.Event] = {}

    async def connect(self, peer: PeerId, dial: Callable[[], Awaitable[Connection]]) -> Connection:
        """Return the result of ``dial``, or a tunnelled connection if that fails or hangs. Raises as ``dial`` does."""
        first = self._next_hop(peer)
        if first is None or not self._may_help(peer):
            return await dial()
        made: list[Connection] = []
        failures: list[Dep2pError] = []
        head_start = trio.move_on_after(with_round_trips(_HEAD_START_S, _HEAD_START_RTTS, first))

        async def attempt(way: Callable[[], Awaitable[Connection]]) -> None:
            try:
                made.append(await way())
                nursery.cancel_scope.cancel()
            except Dep2pError as error:
                failures.insert(0 if way is dial else 1, error)
                head_start.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(attempt, dial)
            with head_start:
                await trio.sleep_forever()
            await attempt(lambda: self._open_once(peer))
        if not made:
            raise failures[0]
        return made[0]

    def _may_help(self, peer: PeerId) -> bool:
        """Where the two share a relay, a tunnel would only evade that relay's limits."""
        addrs = [each.partition("/p2p-circuit") for each in self._table.dialable_addrs(peer)]
        relays = [PeerId(before.rpartition("/p2p/")[2]) for before, circuit, _ in addrs if circuit]
        if any(each.circuit is None for relay in relays for each in self._host.connections(relay)):
            return False
        overlay = self._table.overlay
        takes_tunnels = overlay.is_reported(peer) and overlay.has_record(peer)
        return self._host.uses_relays and (takes_tunnels or self._topology.has_only_leaves)

    def _next_hop(self, peer: PeerId) -> Connection | None:
        neighbour = self._table.overlay.next_hop(peer)
        if self._topology.has_only_leaves:
            neighbour = self._topology.leaf_towards(peer) or neighbour
        connection = None if neighbour is None else self._handshakes.connection(neighbour)
        return None if connection is None or is_tunnelled(connection) else connection

    async def _open_once(self, peer: PeerId) -> Connection:
        while peer in self._opening:
            await self._opening[peer].wait()
        if connections := self._host.connections(peer):
            return connections[-1]
        self._opening[peer] = trio.Event()
        try:
            stream = await self._extend(peer, CHAIN_HOPS_MAX + 1)
            try:
                if await stream.read(1) != _ARRIVED:
                    raise PeerNotFoundError(f"no member passes a connection on to {peer}")
                connection = await self._host.dial_over(stream, peer)
            except BaseException:
                stream.reset()
                raise
        finally:
            self._opening.pop(peer).set()
        self._table.counts["tunnels_opened"] += 1
        return connection

    async def _extend(self, peer: PeerId, hops_left: int) -> ByteStream:
        connection = self._next_hop(peer)
        if connection is None:
            raise PeerNotFoundError(f"no neighbour reports {peer}")
        stream = await connection.open_stream(self.protocol, timeout_s=self._timeout_s)
        stream.write_nowait(bytes([hops_left]) + peer_id_bytes(peer))
        return stream

    async def serve(self, stream: ByteStream) -> None:
        """Serve a stream that a peer opened."""
        head, neighbour = b"", stream.connection.peer
        is_allowed = self._host.uses_relays and stream.connection.id in self._handshakes.verified
        with trio.move_on_after(self._timeout_s), suppress(StreamClosedError):
            while is_allowed and len(head) <= _PEER_BYTES and (more := await stream.read(1 + _PEER_BYTES - len(head))):
                head += more
        may_carry = self._topology.has_only_leaves or not self._topology.is_leaf
        if head[1:] == peer_id_bytes(self._host.peer_id):
            stream.write_nowait(_ARRIVED)
            await self._host.accept_over(stream)
        elif len(head) <= _PEER_BYTES or not 0 < head[0] <= CHAIN_HOPS_MAX + 1 or not may_carry:
            stream.reset()
        elif len(self._carried) >= CARRIED_MAX or self._carried_for[neighbour] >= CARRIED_PER_NEIGHBOUR_MAX:
            self._table.counts["tunnels_refused_full"] += 1
            stream.reset()
        else:
            await self._carry(stream, peer_id_from_bytes(head[1:]), head[0] - 1)

    async def _carry(self, stream: ByteStream, peer: PeerId, hops_left: int) -> None:
        self._carried[stream] = None
        self._carried_for[stream.connection.peer] += 1
        try:
            with suppress(Dep2pError):
                onward = self._carried[stream] = await self._extend(peer, hops_left)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_pump, stream, onward, nursery.cancel_scope, self._timeout_s)
                    await _pump(onward, stream, nursery.cancel_scope, self._timeout_s)
        finally:
            self._carried_for -= Counter([stream.connection.peer])
            for each in filter(None, (stream, self._carried.pop(stream))):
                each.reset()

    def end_on(self, connection: Connection) -> None:
        """End the tunnels over a connection that is no longer verified."""
        for streams in list(self._carried.items()):
            for each in filter(None, streams):
                if each.connection is connection:
                    each.reset()


async def _pump(source: ByteStream, sink: ByteStream, both: trio.CancelScope, close_s: float) -> None:
    try:
        while data := await source.read(_BUFFER_BYTES):
            sink.write_nowait(data, urgent=True)
            await sink.drain(_BUFFER_BYTES)
        await sink.close_write()
        both.deadline = trio.current_time() + close_s
    except StreamClosedError:
        both.cancel()
