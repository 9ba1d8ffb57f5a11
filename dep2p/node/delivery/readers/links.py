"""The streams on which this node exchanges tables of readers with its neighbours.

Invariant: this node keeps at most one link of its own to each peer, because the peer enters `_opened` in the step that
starts its task, and leaves only when that task ends.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from msgspec import msgpack

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.errors import Dep2pError, ProtocolError, StreamClosedError
from dep2p.host.interface import ByteStream, Connection, Host, is_tunnelled
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.pubsub.hubs import PubSubHubs
from dep2p.node.realm.links.pull_link import LinkCalls, SessionLink
from dep2p.protocols.delivery.readers.changes import LinkTables
from dep2p.protocols.delivery.readers.differences import difference
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.exchange import EqualExchange, HubExchange, LeafExchange, ReadersExchange
from dep2p.protocols.delivery.readers.filter_index import FilterIndex
from dep2p.protocols.delivery.readers.scope import is_in_scope, widened
from dep2p.protocols.delivery.readers.wire import (
    FRAME_BYTES_MAX,
    ReadersMessage,
    ScopeRequest,
    TablesFlush,
    decode_readers_frame,
    encode_readers_frame,
    for_level,
    from_any_level,
    readers_protocol,
)
from dep2p.protocols.timing.backoff import Backoff
from dep2p.protocols.wire.frame import Frame
from dep2p.types import PeerId

_SCOPE_NOTE: Final = "scope"
_BACKOFF: Final = Backoff(first_s=0.05, max_s=60.0)
_LINKS_PER_PEER_MAX: Final = 3
"""The most links with one peer: each end may open one, and a link on a dead connection lingers for a while."""


def _filters_with_news(old: MemberReaders, new: MemberReaders) -> list[str]:
    if old.away_since_s != new.away_since_s:
        return list(old.by_filter | new.by_filter)
    dropped, added = difference(old.rows, new.rows)
    return [each.filter for each in (*dropped.values(), *added)]


class ReaderLinks:
    """Opens and serves the links on which members exchange their tables of readers.

    A leaf has a link to its hub or, without a hub, to each connected leaf. Connected full members share a link.
    """

    def __init__(
        self,
        context: DeliveryContext,
        host: Host,
        known: KnownReaders,
        hubs: PubSubHubs,
        on_change: Callable[[], None],
        declare_own: Callable[[], None],
    ) -> None:
        self._on_change = on_change
        """Called when `is_complete` may have changed, for example because a link has delivered all readers or ended."""
        self.declare_own = declare_own
        """Brings this node's own table up to date, before a flush."""
        self.progress: WaitQueue = WaitQueue()
        """Woken whenever a link has received something, or has ended."""
        self.scope: tuple[str, ...] = ()
        self._context = context
        self._gate = context.gate
        self._topology = context.gate.topology
        self._host = host
        self._known = known
        self._hubs = hubs
        self._protocol = readers_protocol(context.realm_id)
        self._by_peer: dict[PeerId, list[SessionLink]] = {}
        self._equals: dict[SessionLink, EqualExchange] = {}
        self._leaves: dict[SessionLink, HubExchange] = {}
        self._uplinks: dict[SessionLink, LeafExchange] = {}
        self._scopes: FilterIndex[SessionLink] = FilterIndex()
        self._opened: dict[PeerId, SessionLink | None] = {}
        """By peer, the link that this node has opened itself, or None while that link is being opened or retried."""
        self._reading: SessionLink | None = None
        self._was_leaf = hubs.is_leaf
        known.subscribers.append(self._pass_on)

    def restore(self) -> None:
        """Load the filters whose readers this leaf had requested before its restart."""
        self.scope = msgpack.decode(self._context.notes.get(_SCOPE_NOTE, b"\x90"), type=tuple[str, ...])

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Open and accept the links that exchange tables of readers, until cancelled."""
        ends = (
            self._gate.subscribe_verified(lambda connection: self._review(connection.peer)),
            self._gate.subscribe_unverified(self._on_unverified),
            self._topology.subscribe(self._on_topology),
        )
        self._host.set_stream_handler(self._protocol, partial(self._context.accept, self._serve))
        try:
            self._review_all()
            task_status.started()
            await trio.sleep_forever()
        finally:
            self._host.remove_stream_handler(self._protocol)
            for end in ends:
                end()

    # Questions

    @property
    def is_complete(self) -> bool:
        """Whether a neighbour has sent all the readers that this node needs, and keeps it up to date."""
        if self._hubs.is_leaf:
            return any(each.confirmed == self.scope for each in self._uplinks.values())
        return any(each.is_complete and not self._leaves_doubt(link) for link, each in self._equals.items())

    def _leaves_doubt(self, link: SessionLink) -> bool:
        """Whether the readers learnt on ``link`` may be incomplete, because both its ends are new to the realm.

        That is so if this node's invite names a third member, and neither end has heard from the rest of the realm.
        """
        return self._equals[link].is_among_newcomers and any(each != link.peer for each in self._topology.introducers)

    def is_linked(self, peer: PeerId) -> bool:
        """Whether this node has a link with ``peer``, or one of the two is about to open one."""
        if peer in self._by_peer or peer in self._opened:
            return True
        connection = self._gate.verified_connection(peer)
        if connection is None or is_tunnelled(connection) or connection.is_limited:
            return False
        return not (self._topology.is_leaf or self._topology.is_leaf_peer(peer))

    def exchange_with(self, peer: PeerId) -> ReadersExchange | None:
        """Return the exchange on the newest link with ``peer``, once it has begun."""
        links = self._by_peer.get(peer)
        return self._exchange(links[-1]) if links else None

    def wake(self, peer: PeerId) -> None:
        """Send what `exchange_with` has queued."""
        self._by_peer[peer][-1].wake()

    def want(self, topic: str) -> None:
        """On a leaf, request a topic's readers from the hub, and their changes from now on."""
        if self._hubs.is_leaf and not is_in_scope(self.scope, topic):
            self.scope = widened(self.scope, topic)
            self._context.note(_SCOPE_NOTE, msgpack.encode(self.scope))
            for link, exchange in self._uplinks.items():
                exchange.ask(self.scope)
                link.wake()
            self._on_change()

    # Opening

    def _connection_to_link(self, peer: PeerId) -> Connection | None:
        """Return the connection on which to open a link to ``peer``; None if none is needed or the peer opens it."""
        connection, topology = self._gate.verified_connection(peer), self._topology
        if connection is None or is_tunnelled(connection):
            return None
        if topology.is_leaf and topology.hubs():
            is_wanted = peer == topology.hubs()[0]
        elif topology.is_leaf:
            is_wanted = topology.is_leaf_peer(peer)
        else:
            is_wanted = self._known.own < peer and not topology.is_leaf_peer(peer) and not connection.is_limited
        return connection if is_wanted else None

    def _on_topology(self, _peer: PeerId) -> None:
        if self._topology.is_leaf:
            self._review_all()

    def review_role(self) -> None:
        """Restart the exchanges of readers if this leaf has started or stopped acting as a full member.

        A leaf acts as a full member while all its peers are leaves.
        """
        if self._was_leaf != self._hubs.is_leaf:
            self._was_leaf = self._hubs.is_leaf
            for link in list(self._equals):
                link.end(StreamClosedError("this node has another role now"))

    def _review_all(self) -> None:
        for connection in list(self._host.connections()):
            self._review(connection.peer)

    def _review(self, peer: PeerId) -> None:
        connection = self._connection_to_link(peer)
        if (link := self._opened.get(peer)) is not None and link.connection is not connection:
            link.end(StreamClosedError("the readers are exchanged on another connection"), abort=True)
        if connection is not None and peer not in self._opened and self._context.start(partial(self._keep, peer)):
            self._opened[peer] = None

    async def _keep(self, peer: PeerId) -> None:
        failures = 0
        try:
            while (connection := self._connection_to_link(peer)) is not None:
                with suppress(Dep2pError):
                    await self._open(connection)
                self._opened[peer] = None
                if self._connection_to_link(peer) is connection:  # the peer may still be starting
                    failures += 1
                    await trio.sleep(_BACKOFF.jittered(failures, self._context.rng))
        finally:
            del self._opened[peer]

    async def _open(self, connection: Connection) -> None:
        peer = connection.peer
        stream = await connection.open_stream(self._protocol, timeout_s=self._context.limits.stream_open_timeout_s)
        assert self._opened[peer] is None
        link = self._opened[peer] = self._make_link(stream)
        if self._topology.is_leaf and not self._topology.is_leaf_peer(peer):
            self._uplinks[link] = LeafExchange(self._known, peer, self.scope)
        else:
            self._equals[link] = self._equal_exchange(peer)
        link.start()
        self._review(peer)
        await link.run()

    async def _serve(self, stream: ByteStream) -> None:
        link = self._make_link(stream)
        if not self._gate.is_verified(stream.connection):
            link.lose_membership()
        else:
            for old in self._by_peer[link.peer][:-_LINKS_PER_PEER_MAX]:
                old.end(StreamClosedError("the peer has opened another link"), abort=True)
            link.start()
        await link.run()

    def _make_link(self, stream: ByteStream) -> SessionLink:
        sent = LinkTables()
        on_frames = partial(self._on_frames, LinkTables())
        calls = LinkCalls(lambda bytes_max: self._collect(sent, link, bytes_max), on_frames, self._on_end)
        link: SessionLink = self._context.make_link(stream, calls, FRAME_BYTES_MAX)
        self._by_peer.setdefault(link.peer, []).append(link)
        return link

    def _on_unverified(self, connection: Connection) -> None:
        for link in list(self._by_peer.get(connection.peer, ())):
            if link.connection is connection:
                link.lose_membership()

    def _on_end(self, link: SessionLink, _error: Dep2pError) -> None:
        self._by_peer[link.peer].remove(link)
        if not self._by_peer[link.peer]:
            del self._by_peer[link.peer]
        for exchanges in (self._equals, self._leaves, self._uplinks):
            exchanges.pop(link, None)
        self._scopes.set(link, ())
        self._known.review_soon()
        self.progress.wake_all()
        self._on_change()

    # Messages

    def _exchange(self, link: SessionLink) -> ReadersExchange | None:
        return self._equals.get(link) or self._leaves.get(link) or self._uplinks.get(link)

    def _equal_exchange(self, peer: PeerId) -> EqualExchange:
        named = self._topology.introducers
        has_news = self.is_complete or any(each != peer and self._topology.has_heard_of(each) for each in named)
        is_newcomer = bool(named) and not has_news
        return EqualExchange(self._known, peer, is_newcomer=is_newcomer, is_out_of_touch=not self.is_complete)

    def _answering(self, link: SessionLink, first: ReadersMessage) -> ReadersExchange:
        if isinstance(first, ScopeRequest) and not self._topology.is_leaf:
            return self._leaves.setdefault(link, HubExchange(self._known, link.peer))
        if self._topology.is_leaf != self._topology.is_leaf_peer(link.peer):
            raise ProtocolError("a leaf and a full member do not exchange readers as equals")
        return self._equals.setdefault(link, self._equal_exchange(link.peer))

    def _collect(self, sent: LinkTables, link: SessionLink, bytes_max: int) -> list[bytes]:
        exchange = self._exchange(link)
        taken = () if exchange is None else exchange.take(bytes_max)
        messages = [sent.shortened(for_level(each, link.level)) for each in taken]
        return [encode_readers_frame(messages)] if messages else []

    def _on_frames(self, received: LinkTables, link: SessionLink, frames: list[Frame]) -> None:
        was_complete, self._reading = self.is_complete, link
        try:
            for frame in frames:
                for message in map(from_any_level, map(received.restored, decode_readers_frame(frame))):
                    if isinstance(message, TablesFlush) and not message.is_answer:
                        self.declare_own()
                    (self._exchange(link) or self._answering(link, message)).handle(message)
        finally:
            self._reading = None
        if link in self._leaves:
            self._scopes.set(link, self._leaves[link].scope)
        link.wake()
        self.progress.wake_all()
        if self.is_complete != was_complete:
            for other in list(filter(self._leaves_doubt, self._equals)):
                other.end(StreamClosedError("this node knows the realm now"))
            self._on_change()

    def _pass_on(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> None:
        links = list(self._scopes.overlapping(_filters_with_news(old, new))) if self._leaves else []
        has_returned = old.is_gone and not new.is_gone  # others may have forgotten its table
        if new.table.signature and (new.table.stamp != old.table.stamp or has_returned):
            links += self._ways_of_table(member)
        for link in links:
            if (exchange := self._exchange(link)) is not None:
                exchange.tell(member)
                link.wake()

    def _ways_of_table(self, member: PeerId) -> list[SessionLink]:
        """Return the links on which to forward a member's new table. Tables spread through the hubs, so that not every
        member sends each one to every other."""
        if member == self._known.own:
            return [*self._equals, *self._uplinks]
        if self._hubs.is_leaf:
            return []
        others = [each for each in self._equals if each is not self._reading and each.peer != member]
        hubs = self._topology.hubs()
        if self._topology.is_hub or not hubs:
            return others
        is_from_hub = self._reading is not None and self._reading.peer in hubs
        return [] if is_from_hub else [each for each in others if each.peer in hubs]
