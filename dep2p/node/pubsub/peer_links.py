"""The streams of one pub/sub network: opened to every neighbour, accepted from every neighbour, reopened when lost."""

import itertools
import logging
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import trio
from msgspec import Struct

from dep2p.base.limits import Limits
from dep2p.errors import Dep2pError, ErrorCode, ProtocolNotSupportedError, StreamClosedError
from dep2p.gossipsub.events import (
    Event,
    FirstStreamOpening,
    PeerDown,
    PeerUp,
    StreamAccepted,
    StreamDown,
    StreamUp,
    Version,
)
from dep2p.gossipsub.rpc import Rpc, RpcMessage
from dep2p.host.interface import ByteStream, Connection, Host
from dep2p.node.pubsub.peer_link import (
    INBOUND_PER_PEER_MAX,
    QUICK_END_S,
    InboundStream,
    Neighbour,
    OutboundReader,
    ReceiveRpc,
    ReceiveSeries,
)
from dep2p.node.pubsub.peers import Neighbours
from dep2p.node.pubsub.send_queue import PeerQueue
from dep2p.node.pubsub.wire_formats import OversizedRpcs, Wire
from dep2p.node.realm.links.fairness import Fairness
from dep2p.types import PeerId, peer_id_bytes

logger: logging.Logger = logging.getLogger("dep2p.pubsub")

_SAY_INTERVAL_S: Final = 60.0
_PROBLEMS_MAX: Final = 8
_DIALING_MAX = 64
"""Peers that pub/sub dials at the same time: direct ones, and those that neighbours named."""


@dataclass(frozen=True, slots=True)
class NeighbourStats:
    """One neighbour at this moment."""

    peer: PeerId
    is_writable: bool
    """Whether our stream to it is open."""
    streams_in: int
    is_slow: bool
    queued_items: int
    queued_bytes: int
    held_back_items: int
    """RPCs of the neighbour that wait until this node takes more."""


class LinksOwner(Protocol):
    """The pub/sub that the streams belong to."""

    def handle(self, event: Event) -> None: ...

    def receive(self, peer: PeerId, payload: bytes, *, is_old: bool) -> int:
        """One RPC; ``is_old``: on a stream that another one has replaced. Returns its cost, see `Rpc.work`."""
        ...

    def receive_series(self, peer: PeerId, payloads: deque[bytes], *, is_old: bool) -> int: ...

    def received_all(self) -> None: ...

    def malformed(self, peer: PeerId, detail: str) -> None: ...

    def oversized(self, peer: PeerId) -> OversizedRpcs: ...

    def gossip_dropped(self, peer: PeerId, rpc: Rpc) -> None: ...

    def sent_paced(self, messages: Sequence[RpcMessage]) -> None: ...

    def space_found(self) -> None: ...

    def hubs_changed(self) -> None: ...

    def neighbour_lost(self, queue: PeerQueue) -> None: ...


class PeerTurns(Struct, frozen=True):
    """Turns of a network's peers. ``line``: the one in which all peers wait for their turn; None: each in its own."""

    fairness: Fairness
    line: PeerId | None


def _has_unsent(known: Neighbour) -> bool:
    queue = known.queue
    if known.stream is None:
        return known.is_early and queue.message_count > 0
    return not queue.is_slow and bool(queue.waiting_bytes or queue.message_count or known.stream.unsent_bytes)


class PubSubLinks:
    """Knows neighbours and their streams; reports them to the router, through its owner."""

    def __init__(
        self,
        owner: LinksOwner,
        host: Host,
        neighbours: Neighbours,
        wire: Wire,
        limits: Limits,
        counters: Counter[str],
        turns: PeerTurns,
    ) -> None:
        self._owner = owner
        self._host = host
        self.neighbours = neighbours
        self.wire = wire
        self._limits = limits
        self.counters = counters
        self.fairness: Fairness = turns.fairness
        self._line = turns.line
        self.is_held = False
        self.held_peers: dict[PeerId, None] = {}
        """Neighbours from which reading is paused."""
        self._throttled: dict[PeerId, None] = {}
        self._say_at_s = float("-inf")
        self.pressed: dict[PeerQueue, None] = {}
        """Queues that publishers have to check."""
        self._known: dict[PeerId, Neighbour] = {}
        self.known: Mapping[PeerId, Neighbour] = self._known
        self._nursery: trio.Nursery | None = None
        self._dialing: dict[PeerId, None] = {}
        self._writes = 0
        self._items_written = 0
        self._paced = 0
        self.receive: ReceiveRpc = owner.receive
        self.receive_series: ReceiveSeries = owner.receive_series
        self.received_all: Callable[[], None] = owner.received_all
        self.malformed: Callable[[PeerId, str], None] = owner.malformed
        self.oversized: Callable[[PeerId], OversizedRpcs] = owner.oversized

    async def run(self, nursery: trio.Nursery, *, task_status: trio.TaskStatus[None]) -> None:
        """Run until cancelled."""
        self._nursery = nursery
        unwatch = self.neighbours.watch(self._on_connection, self._on_connection_lost)
        for protocol in self.wire.protocols:
            self._host.set_stream_handler(protocol, self._accept)
        task_status.started()
        try:
            await trio.sleep_forever()
        finally:
            self._nursery = None
            for protocol in self.wire.protocols:
                self._host.remove_stream_handler(protocol)
            unwatch()
            for known in self._known.values():
                for inbound in list(known.inbound):
                    inbound.reset()
                known.reset_old_stream()
                if known.stream is not None:
                    known.stream.reset()

    # Neighbours

    def _on_connection(self, connection: Connection) -> None:
        known = self._known.get(connection.peer)
        if known is None:
            if not self.neighbours.is_wanted(connection):
                return
            known = self._add(connection)
        if known.opening is None:
            self.open(connection.peer)
        else:
            self._move(known)

    def add(self, peer: PeerId) -> None:
        """Make a connected peer a neighbour, also if its connection is not `Neighbours.is_wanted`."""
        if self.is_running and peer not in self._known and (connection := self.neighbours.connection(peer)):
            self._add(connection)
            self.open(peer)

    def _move(self, known: Neighbour) -> None:
        """Move our stream to the currently preferred connection: the one that carries it may have died silently."""
        best = self.neighbours.connection(known.peer)
        if best is None or known.opening is None or known.opening_on in (None, best.id):
            return
        self.counters["streams_moved"] += 1
        known.is_moving = True
        known.opening.cancel()

    def _add(self, connection: Connection) -> Neighbour:
        peer, owner = connection.peer, self._owner
        queue = PeerQueue(peer, self._limits, owner.gossip_dropped, self._on_low, self.wire.pace, owner.sent_paced)
        known = self._known[peer] = Neighbour(peer, queue)
        return known

    def _on_connection_lost(self, connection: Connection) -> None:
        known = self._known.get(connection.peer)
        if known is None:
            return
        for inbound in list(known.inbound):
            if inbound.stream.connection.id == connection.id:
                if connection.is_closed:
                    inbound.reset()
                else:
                    inbound.refuse()
        if known.old_stream is not None and known.old_stream.connection.id == connection.id:
            known.reset_old_stream()
        if self.neighbours.connection(connection.peer) is not None:
            if known.stream is not None and known.stream.connection.id == connection.id:
                known.stream.reset()
            return
        self._owner.neighbour_lost(known.queue)
        self._remove(known)

    def remove_all(self) -> None:
        """End the streams of all neighbours, and forget them."""
        for known in list(self._known.values()):
            self._remove(known)

    def _remove(self, known: Neighbour) -> None:
        self._known.pop(known.peer)
        known.reset_old_stream()
        if known.opening is not None:
            known.opening.cancel()
        for inbound in list(known.inbound):
            inbound.reset()
        self.counters["messages_dropped_peer_gone"] += known.queue.clear()
        self._forget_queue(known.queue)
        self._owner.handle(PeerDown(known.peer))
        self._owner.hubs_changed()

    def _forget_queue(self, queue: PeerQueue) -> None:
        self._writes += queue.writes
        self._items_written += queue.items_written
        self._paced += queue.paced
        if self.pressed.pop(queue, None) is None:
            return
        self._owner.space_found()

    def queue_of(self, peer: PeerId) -> PeerQueue | None:
        """Return the send queue of a neighbour."""
        known = self._known.get(peer)
        return known.queue if known is not None else None

    def pause(self, peer: PeerId, routes: Sequence[str]) -> None:
        """Set the topics and patterns whose messages wait here, because a hub has a slow reader for them."""
        if (queue := self.queue_of(peer)) is not None and (routes or queue.parked):
            self.pressed[queue] = None
            queue.pause(routes)
            self._on_low(queue)

    def _on_low(self, queue: PeerQueue) -> None:
        if not (queue.is_pressed or queue.parked):
            self.pressed.pop(queue, None)
        self._owner.space_found()

    # Our streams

    def open(self, peer: PeerId) -> None:
        """Open our stream to a neighbour, in the background."""
        known = self._known.get(peer)
        if known is None or self._nursery is None or known.opening is not None:
            return
        known.opening = trio.CancelScope()
        self._nursery.start_soon(self._keep, known, known.opening)

    async def _keep(self, known: Neighbour, scope: trio.CancelScope) -> None:
        peer = known.peer
        is_known_to_router = False
        supported = True
        opened_s = trio.current_time()
        try:
            with scope:
                await trio.sleep(known.reopen_pause_s)
                stream = await self._open(known)
                opened_s = trio.current_time()
                is_known_to_router = True
                known.stream, known.is_early = stream, False
                self.counters["streams_opened"] += 1
                OutboundReader(known, stream, self.wire, self.counters).start()
                self._owner.handle(self._peer_up(stream, self.wire.protocols[stream.protocol]))
                self._owner.handle(StreamUp(peer, stream.protocol))
                self._review_pace(known)
                await known.queue.write_to(
                    stream, self.wire.frame_messages, has_batches=self.wire.batch_codec is not None
                )
        except ProtocolNotSupportedError:
            supported = False
            self.counters["streams_not_supported"] += 1
        except (Dep2pError, TimeoutError) as error:
            self.counters["streams_lost" if is_known_to_router else "streams_open_failed"] += 1
            logger.debug("pub/sub stream to %s: %s", peer, error)
        except Exception:  # any error of a transport ends this stream only
            logger.exception("a pub/sub stream to %s failed", peer)
            self.counters["streams_failed_internally"] += 1
        finally:
            stream_or_none, known.stream = known.stream, None
            if stream_or_none is not None:
                self._end(known, stream_or_none)
            known.opening = known.opening_on = None
            is_moving, known.is_moving = known.is_moving, False
        if self._known.get(peer) is not known or self._nursery is None:
            return
        if not (is_moving and known.is_early):  # an early greeting is not repeated, so it waits for the next stream
            known.queue.clear(keep_messages=True)
        if is_moving:
            # No StreamDown: the peer stays in the meshes, and the new stream starts with a hello and grafts.
            self.open(peer)
            return
        lived_s = trio.current_time() - opened_s if is_known_to_router else 0.0
        known.quick_ends = known.quick_ends + 1 if lived_s < QUICK_END_S else 0
        was_early, known.is_early = known.is_early, False
        if supported or known.inbound or was_early:
            self._owner.handle(StreamDown(peer))

    def _end(self, known: Neighbour, stream: ByteStream) -> None:
        """End our stream. When it moves from a connection that still works, what was written arrives.

        The peer may apply backpressure indefinitely, so the limit is one old stream per neighbour, not a timeout.
        """
        works = not stream.connection.is_closed and self.neighbours.is_admitted(stream.connection)
        if known.is_moving and self._nursery is not None and works:
            known.reset_old_stream()
            known.old_stream = stream
            self._nursery.start_soon(self._close, stream)
        else:
            stream.reset()

    async def _close(self, stream: ByteStream) -> None:
        try:
            await stream.drain()
            await stream.close_write()
        except StreamClosedError:
            self.counters["streams_moved_from_dead"] += 1
            stream.reset()

    async def _open(self, known: Neighbour) -> ByteStream:
        connection = self.neighbours.connection(known.peer)
        if connection is None:
            raise StreamClosedError(f"no connection to {known.peer}")
        known.opening_on = connection.id
        *first, last = self.wire.protocols
        for protocol in first:
            try:
                return await connection.open_stream(protocol, timeout_s=self._limits.stream_open_timeout_s)
            except ProtocolNotSupportedError:
                continue
        return await connection.open_stream(last, timeout_s=self._limits.stream_open_timeout_s)

    def _peer_up(self, stream: ByteStream, version: Version) -> PeerUp:
        connection = stream.connection
        parts = connection.remote_addr.split("/")
        ips = (parts[2],) if len(parts) > 2 and parts[1] in ("ip4", "ip6") else ()
        return PeerUp(
            connection.peer,
            peer_id_bytes(connection.peer),
            version,
            connection.direction == "outbound",
            ips,
            self.neighbours.knows_hubs(connection),
        )

    # Their streams

    async def _accept(self, stream: ByteStream) -> None:
        if self._nursery is None:
            stream.reset()
            return
        connection = stream.connection
        if connection.is_limited:
            self.counters["streams_refused_limited_relay"] += 1
            stream.reset()
            return
        if not self.neighbours.is_admitted(connection):
            self.counters["streams_refused_not_member"] += 1
            words = self.wire.refuse(ErrorCode.NOT_MEMBER, "not a verified member of this realm")
            if words:
                await stream.write(words)
                await stream.close()
            else:
                stream.reset()
            return
        known = self._known.get(connection.peer) or self._add(connection)
        while len(known.inbound) >= INBOUND_PER_PEER_MAX:
            self.counters["streams_replaced"] += 1
            next(iter(known.inbound)).reset()
        for earlier in known.inbound:
            earlier.is_replaced = True
        self._owner.handle(self._peer_up(stream, self.wire.protocols[stream.protocol]))
        self._owner.handle(StreamAccepted(connection.peer, says_hello=self.wire.says_hello))
        inbound = InboundStream(self, stream)
        known.inbound[inbound] = None
        self.counters["streams_accepted"] += 1
        inbound.start()
        self._on_connection(connection)
        self._queue_early(known, stream.protocol)

    def _queue_early(self, known: Neighbour, protocol: str) -> None:
        """A member's subscriptions count from now on, so publishes must not skip it until our first stream is open."""
        is_first = known.stream is None and not (known.queue.writes or known.quick_ends)
        if is_first and self.wire.says_hello and known.opening is not None:
            known.is_early = True
            self._owner.handle(FirstStreamOpening(known.peer, protocol))

    def inbound_ended(self, stream: InboundStream) -> None:
        """Act on the end of an inbound stream."""
        known = self._known.get(stream.peer)
        if known is not None:
            known.inbound.pop(stream, None)

    def reset_inbound(self, peer: PeerId) -> None:
        """Reset the streams of a peer whose data cannot be parsed any further."""
        known = self._known.get(peer)
        if known is not None:
            for inbound in list(known.inbound):
                inbound.reset()

    def line_of(self, peer: PeerId) -> PeerId:
        """Return the member in whose line the peer waits for its turn."""
        return peer if self._line is None else self._line

    def hold_for(self, peer: PeerId, seconds: float) -> None:
        """Pause reading from a peer for this long, because it exceeds its rate limit for control messages."""
        if self._nursery is None or peer in self.held_peers:
            return
        self._throttled[peer] = None
        self.hold_during(peer, partial(self._throttle, peer, seconds))
        now = trio.current_time()
        if now >= self._say_at_s:
            self._say_at_s = now + _SAY_INTERVAL_S
            logger.info(
                "%s sends more control messages than its share: reading from it is paused; counted as "
                "pubsub_peers_held_control_rate, logged once in %.0f s",
                peer,
                _SAY_INTERVAL_S,
            )

    async def _throttle(self, peer: PeerId, seconds: float) -> None:
        await trio.sleep(seconds)
        del self._throttled[peer]

    def hold_during(self, peer: PeerId, wait: Callable[[], Awaitable[None]]) -> None:
        """Pause reading from a peer until ``wait`` returns."""
        if self._nursery is not None and peer not in self.held_peers:
            self.held_peers[peer] = None
            self._nursery.start_soon(self._release_after, peer, wait)

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task for as long as the links do."""
        if self._nursery is not None:
            self._nursery.start_soon(task)

    async def _release_after(self, peer: PeerId, wait: Callable[[], Awaitable[None]]) -> None:
        await wait()
        del self.held_peers[peer]
        known = self._known.get(peer)
        for inbound in () if known is None else list(known.inbound):
            inbound.process()

    def problems(self) -> tuple[str, ...]:
        """Describe up to eight neighbours from which reading is paused."""
        return tuple(
            f"{peer} sends more control messages to pub/sub than its share: it is being throttled"
            for peer in itertools.islice(self._throttled, _PROBLEMS_MAX)
        )

    def process_waiting(self) -> None:
        """Process waiting RPCs: the owner takes more again."""
        for known in list(self._known.values()):
            for inbound in list(known.inbound):
                if self.is_held:
                    return
                inbound.process()

    def _review_pace(self, known: Neighbour) -> None:
        """A dep2p node applies backpressure and drops nothing. A peer that only pretends to be one harms itself."""
        if self._host.peer_agent(known.peer).startswith("dep2p/"):
            known.queue.end_pace()

    def take_bursts(self) -> list[tuple[PeerId, dict[str, list[bytes]]]]:
        """Ids by topic that neighbours may have dropped; see `PeerQueue.take_burst`. Called once in a heartbeat."""
        if self.wire.pace is None:
            return []
        for known in self._known.values():
            self._review_pace(known)  # identify may end after our stream has opened
        bursts = [(peer, known.queue.take_burst()) for peer, known in self._known.items()]
        return [burst for burst in bursts if burst[1]]

    def disconnect(self, peer: PeerId) -> None:
        """Close the connections of a peer that misuses pub/sub, as far as no other part of the node needs them."""
        if self._nursery is None:
            return
        for connection in self.neighbours.useless(peer):
            self.counters["connections_closed_misuse"] += 1
            self._nursery.start_soon(connection.close)

    # Dialing

    def dial(self, peer: PeerId) -> None:
        """Connect to a peer in the background; failures are counted."""
        if self._nursery is None or peer in self._dialing:
            return
        if len(self._dialing) >= _DIALING_MAX:
            self.counters["dials_dropped_busy"] += 1
        else:
            self._dialing[peer] = None
            self._nursery.start_soon(self._dial, peer)

    async def _dial(self, peer: PeerId) -> None:
        try:
            await self.neighbours.dial(peer)
            self.add(peer)
        except Dep2pError, TimeoutError:
            self.counters["dials_failed"] += 1
        finally:
            self._dialing.pop(peer, None)

    # Watching

    @property
    def is_running(self) -> bool:
        """Whether streams are opened and accepted."""
        return self._nursery is not None

    @property
    def has_unsent(self) -> bool:
        """Whether RPCs wait for the transport."""
        return any(map(_has_unsent, self._known.values()))

    @property
    def has_written_messages(self) -> bool:
        """Whether a message was written to a present neighbour."""
        return any(known.queue.message_written_s is not None for known in self._known.values())

    @property
    def unsent_messages(self) -> int:
        """The most messages that wait for one neighbour."""
        return max((known.queue.message_count for known in self._known.values()), default=0)

    def write_counts(self) -> dict[str, int]:
        """Count writes and the RPCs in them: their ratio shows how well coalescing works."""
        queues = [known.queue for known in self._known.values()]
        return {
            "writes": self._writes + sum(queue.writes for queue in queues),
            "rpcs_written": self._items_written + sum(queue.items_written for queue in queues),
            "writes_paced": self._paced + sum(queue.paced for queue in queues),
        }

    def stats(self) -> list[NeighbourStats]:
        """Each neighbour."""
        return [
            NeighbourStats(
                known.peer,
                known.stream is not None,
                len(known.inbound),
                known.queue.is_slow,
                known.queue.items,
                known.queue.waiting_bytes,
                sum(inbound.waiting_items for inbound in known.inbound),
            )
            for known in self._known.values()
        ]
