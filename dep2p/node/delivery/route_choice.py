"""Chooses the route of each lane of a full member: the mesh, a holder, or the lane's own link.

The choice affects only cost and latency. Only the reader can acknowledge a message, and it takes each run and number
once, in order, whichever routes bring it. A lane falls back to its own link when another route stalls.
"""

from collections.abc import Callable, Sequence
from itertools import islice
from weakref import WeakSet

from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.realm_readers import RealmReaders
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import is_of_subscribers
from dep2p.protocols.delivery.presence import RESTART_S
from dep2p.types import PeerId
lazy from dep2p.node.delivery.forwarding.holder_choice import HOLDER_NOTE, Handover
lazy from dep2p.node.delivery.mesh.author import MeshAuthor


class MemberRoutes:
    """Routes a full member's reliable publishes: on each lane's own link, through a holder, or through the mesh.

    A message uses the mesh if it is for more than ``direct_max`` online full members. Implements `LaneUploads`.
    """

    def __init__(
        self, log: MessageLog, readers: RealmReaders, direct_max: int, make_mesh: "Callable[[], MeshAuthor]"
    ) -> None:
        self._log = log
        self._context = log.context
        self._gate = log.context.gate
        self._topology = log.context.gate.topology
        self._known = readers.known
        self._capture_replacement = readers.capture_replacement
        self._direct_max = direct_max
        self._make_mesh = make_mesh
        self._mesh: MeshAuthor | None = None
        self._handover: Handover | None = None
        self._is_durable = log.context.journal.is_durable
        self._has_third_member = False
        self._through_hub: WeakSet[PeerSender] = WeakSet()
        self._offered_at_stop: set[PeerSender] = set()
        self._own_leaves: set[PeerId] = set()
        """The leaves that have used this node as their hub, and so will look for their messages here."""
        self._topology.subscribe(self._note_leaf)

    def _note_leaf(self, peer: PeerId) -> None:
        if self._topology.is_attached(peer) and self._topology.is_leaf_peer(peer):
            self._own_leaves.add(peer)

    # New messages

    def run_for(self, lanes: Sequence[PeerSender]) -> bytes:
        """Return the run id for a new message in ``lanes``, or empty bytes if it can only be sent directly.

        A holder or the mesh can carry only messages with a run id. A reader may die unnoticed, so every message gets
        the id as soon as a third member could serve as a holder.
        """
        if self._is_durable and not self._has_third_member:
            others = islice(self._topology.full_members(), 2)
            self._has_third_member = any(each.peer not in (one, self._known.own) for one in others for each in lanes)
        return self._context.current_run() if self._has_third_member or len(lanes) > self._direct_max else b""

    def stored(self, copies: Sequence[tuple[PeerSender, Receipt]]) -> None:
        """Route newly committed messages through the mesh if they have many readers, or else perhaps via the hub.

        ``copies`` has the lane and the receipt for each message and receiving member.
        """
        lanes = [each for each in dict(copies) if is_of_subscribers(each.lane) and each.peer != self._known.own]
        equals = (
            {each for each in lanes if self._is_equal(each.peer)}
            if len(lanes) > self._direct_max
            else set[PeerSender]()
        )
        if len(equals) > self._direct_max:
            self._mesh = self._mesh or self._make_mesh()
            self._mesh.take([(lane, message) for lane, message in copies if lane in equals])
        elif len(lanes) > 1 and self._has_third_member:
            self._share_uplink(lanes)

    def _is_equal(self, peer: PeerId) -> bool:
        """Whether the mesh can deliver to ``peer``: it is an online full member that has declared its readers."""
        has_declared = bool(self._known.directory.get(peer).table.signature)
        return has_declared and self._known.is_up(peer) and not self._topology.is_leaf_peer(peer)

    def _share_uplink(self, lanes: list[PeerSender]) -> None:
        """Use the hub as the holder for those of ``lanes`` whose traffic would go to or through the hub anyway.

        That applies only if there are several such lanes, so that one upload replaces several transfers.
        """
        hubs = self._topology.hubs()
        crossing = [each for each in lanes if each.peer == hubs[0] or self._is_relayed(each.peer)] if hubs else []
        if len(crossing) > 1:
            self._through_hub.update(crossing)
        if self._through_hub:
            self._through_hub.difference_update(each for each in lanes if each not in crossing)

    def _is_relayed(self, peer: PeerId) -> bool:
        if (connection := self._gate.verified_connection(peer)) is not None:
            return connection.circuit is not None
        topology = self._topology
        return any(topology.dialable()) and not (topology.is_dialable(self._known.own) or topology.is_dialable(peer))

    # Lanes

    def added(self, lane: PeerSender) -> None:
        """Offer a lane's new messages to the holder, if the lane is routed through the hub or its reader is away."""
        if self._mesh is not None and self._mesh.carries(lane):
            return
        if self._has_third_member and lane in self._through_hub:
            self._handover_of(lane).parcels.route(lane)
            return
        is_out_of_reach = lane.link is None and lane.peer not in self._own_leaves and self._is_away(lane)
        if is_out_of_reach and self._may_hand_on(lane):
            self._handover_of(lane).parcels.offer(lane)

    def recall(self, lane: PeerSender) -> None:
        """Ask the holder, if one was ever chosen, to delete a lane's parcels because messages in them were dropped."""
        if HOLDER_NOTE in self._context.notes:
            self._handover_of(lane).parcels.recall(lane)

    def paged_in(self, lane: PeerSender) -> None:
        """Apply the reader's last cursor to the messages that a lane has just loaded from disk."""
        if self._mesh is not None:
            self._mesh.paged_in(lane)
        if self._handover is not None and self._handover.parcels.has(lane):
            self._handover.parcels.state(lane).confirm()

    def is_sending(self, lane: PeerSender) -> bool | None:
        """Whether shutdown should wait because a lane's messages are being sent to the mesh or to a holder.

        As a side effect, a lane that cannot reach its reader directly is offered to a holder.
        """
        if self._mesh is not None and self._mesh.is_sending(lane):
            return True
        is_meshed = self._mesh is not None and self._mesh.carries(lane)
        # A frozen reader keeps its connection for a while, but opens no link.
        may_be_frozen = self._has_third_member and lane.link is None and not is_meshed
        is_connected = self._gate.verified_connection(lane.peer) is not None
        is_direct = is_connected and not may_be_frozen and lane not in self._through_hub
        if is_direct or not self._may_hand_on(lane):
            return False
        parcels = self._handover_of(lane).parcels
        if lane not in self._offered_at_stop:
            self._offered_at_stop.add(lane)
            parcels.offer(lane)
        return parcels.is_uploading(lane)

    async def until_direct(self, lane: PeerSender) -> None:
        """Wait while the mesh or a holder delivers a lane's messages, until the lane is empty or needs its own link."""
        if self._mesh is not None:
            await self._mesh.until_direct(lane)
        if not lane.core.unsettled:
            return
        self.added(lane)
        if self._handover is not None and self._handover.parcels.has(lane):
            if lane in self._through_hub:
                await self._handover.parcels.until_direct(lane)
            elif self._known.is_up(lane.peer) and lane.peer not in self._own_leaves:
                await self._handover.until_delivered(lane)
        lane.receiver.is_forwarded = False

    async def has_waited_for_holder(self, lane: PeerSender) -> bool:
        """Wait while the holder serves a reader that has just been connected. If True, choose the route again."""
        handover = self._handover
        return handover is not None and handover.parcels.has(lane) and await handover.has_waited_for_relay(lane)

    def _is_away(self, lane: PeerSender) -> bool:
        if self._gate.verified_connection(lane.peer) is not None:
            return False
        return lane.receiver.is_unreachable or (self._known.away_s(lane.peer) or 0) >= RESTART_S

    def _needs_holder(self, lane: PeerSender) -> bool:
        return lane in self._through_hub or lane in self._offered_at_stop or self._is_away(lane)

    def _may_hand_on(self, lane: PeerSender) -> bool:
        """Whether a lane's messages may be uploaded to a holder. Jobs may not: they move to another worker instead."""
        return self._is_durable and is_of_subscribers(lane.lane) and not self._capture_replacement.is_orphaned(lane)

    def _handover_of(self, lane: PeerSender) -> "Handover":
        if self._handover is None:
            self._handover = Handover(self._log, self._needs_holder)
        self._handover.want(lane)
        return self._handover
