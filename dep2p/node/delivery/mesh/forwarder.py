"""Forwards parcels along their topic's mesh, and returns the readers' cursors to the author along the same path."""

from collections.abc import Callable, Sequence
from typing import Final

from cachetools import FIFOCache
from msgspec import structs

from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.mesh.links import MeshLinks
from dep2p.node.delivery.mesh.reader import MeshReader
from dep2p.node.delivery.receiving.parcel_check import check_parcel
from dep2p.node.delivery.receiving.parcels import ForwardedMessages
from dep2p.node.delivery.trace_events import trace_passed_on
from dep2p.node.pubsub.access import author_id
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.membership import Membership
from dep2p.protocols.delivery.mesh import HOPS_MAX, MeshMessage, MeshParcel, PassedParcel, ReturnedCursor
from dep2p.protocols.delivery.parcels import LaneReport
from dep2p.protocols.delivery.records import TopicRecord
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId, peer_id_bytes

_REMEMBERED_MAX: Final = 16_384


class MeshForwarder:
    """Forwards only parcels that their author has signed and may publish, to members that may read all their topics."""

    def __init__(
        self,
        context: DeliveryContext,
        pubsub: PubSub,
        membership: Membership,
        messages: ForwardedMessages,
        on_cursor: Callable[[LaneReport], None],
    ) -> None:
        self.links: MeshLinks = MeshLinks(context, self._on_message)
        self._on_cursor = on_cursor
        """Called with each reader's cursor that comes back for a parcel which this node has published."""
        self._context = context
        self._pubsub = pubsub
        self._membership = membership
        self._rights = membership.rights
        self._reader = MeshReader(context, messages, self._pass_back)
        self._came_from: FIFOCache[bytes, PeerId] = FIFOCache(_REMEMBERED_MAX)

    def publish(self, data: bytes, records: Sequence[TopicRecord]) -> bool:
        """Send this node's signed parcel ``data`` into the mesh. Returns whether it was queued for any neighbour."""
        passed = PassedParcel(0, peer_id_bytes(self._rights.own), data)
        self._came_from[passed.parcel_id] = self._rights.own
        return bool(self._pass_on(passed, list(dict.fromkeys(each.topic for each in records)), None))

    def _on_message(self, sender: PeerId, message: MeshMessage) -> None:
        if isinstance(message, ReturnedCursor):
            self._pass_back(message)
        elif message.parcel_id not in self._came_from:
            self._take(sender, message)

    def _take(self, sender: PeerId, passed: PassedParcel) -> None:
        """Verify and forward a new parcel, and deliver it if it names this node.

        A bad signature raises ProtocolError, because the neighbour should have verified it too.
        """
        checked = check_parcel(self._pubsub, self._context.realm_id, passed.author, passed.data, MeshParcel)
        author, topics = author_id(passed.author), list(dict.fromkeys(each.topic for each in checked.messages))
        if not all(self._rights.allows(author, RightKind.PUBLISH, topic) for topic in topics):
            self._context.counts["mesh_messages_dropped"] += 1
            self._membership.admission.want([author])
            return
        self._came_from[passed.parcel_id] = sender
        if self._context.trace_log is not None:
            trace_passed_on(self._context.trace_log, checked.messages, sender, self._context.realm_id)
        if passed.hops < HOPS_MAX:
            self._pass_on(structs.replace(passed, hops=passed.hops + 1), topics, sender)
        if (address := checked.address_of(self._rights.own)) is not None:
            self._reader.take(author, passed, checked, address)

    def _pass_on(self, passed: PassedParcel, topics: list[str], sender: PeerId | None) -> int:
        """Forward a parcel to this node's mesh peers, and return for how many it was queued.

        The mesh of the parcel's first topic suffices, because every reader of the parcel subscribes to that topic.
        """
        having, is_leaf = (sender, author_id(passed.author)), self._membership.topology.is_leaf_peer
        lacking = (peer for peer in self._pubsub.logged.next_hops(topics[0], sender) if peer not in having)
        targets = [peer for peer in lacking if not is_leaf(peer) and self._may_read(peer, topics)]
        count = self.links.send(targets, passed)
        self._context.counts["mesh_parcels_sent"] += count
        return count

    def _may_read(self, peer: PeerId, topics: list[str]) -> bool:
        return all(self._rights.allows(peer, RightKind.SUBSCRIBE, topic) for topic in topics)

    def _pass_back(self, cursor: ReturnedCursor) -> None:
        peer = self._came_from.get(cursor.parcel_id)
        if peer == self._rights.own:
            self._on_cursor(cursor.report)
        elif peer is not None and cursor.hops < HOPS_MAX:
            self.links.send([peer], structs.replace(cursor, hops=cursor.hops + 1))
