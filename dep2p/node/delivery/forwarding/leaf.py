"""Routes a leaf's publishes through its hub as their holder, unless the hub is the only reader."""

from collections.abc import Sequence
from functools import partial
from typing import Final

import trio

from dep2p.host.interface import Connection
from dep2p.node.delivery.forwarding.uploaded_lane import UploadedLane, run_of
from dep2p.node.delivery.forwarding.uploads import STALL_S, ParcelUploads
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.realm.membership import Membership
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.lookups import QUERIES_MAX
from dep2p.types import PeerId

_NOTE: Final = "hub"
_STARTING_S: Final = 1.0
_WAKING_S: Final = 4.0
"""A leaf delays looking up its readers' addresses until this long after its start, to save traffic in a short run."""
_LOOKUPS_MAX: Final = QUERIES_MAX // 4


class LeafUploads:
    """Routes a leaf's reliable publishes through its hub as holder. Implements `LaneUploads` and `HolderChoice`."""

    def __init__(self, log: MessageLog, membership: Membership) -> None:
        self.parcels: ParcelUploads = ParcelUploads(log, self)
        self._log = log
        self._context = log.context
        self._membership = membership
        self._topology = membership.topology
        self._own = membership.rights.own
        self._looked_up: set[PeerId] = set()
        self._is_forwarding = False
        """Whether messages are uploaded as parcels. While the hub is the only reader, sending directly is cheaper."""
        self._started_s = trio.current_time()

    def _state(self, lane: PeerSender) -> UploadedLane:
        is_new, state = not self.parcels.has(lane), self.parcels.state(lane)
        is_untried = is_new and lane.link is None
        if is_untried and (first := state.lane.core.oldest) is not None and first.is_restored:
            lane.pause_expiry(STALL_S)
        return state

    # For the log

    def run_for(self, lanes: Sequence[PeerSender]) -> bytes:
        """Return the run id that lets the hub forward a new message, or empty bytes while only the hub reads."""
        if not self._is_forwarding and (hub := self._context.notes.get(_NOTE, b"").decode()):
            self._is_forwarding = any(each.peer not in (hub, self._own) for each in lanes)
        return self._context.current_run() if self._is_forwarding else b""

    def stored(self, copies: Sequence[tuple[PeerSender, Receipt]]) -> None:
        """Do nothing: a leaf's route does not depend on how many readers a message has."""

    def added(self, lane: PeerSender) -> None:
        """Schedule the upload of a lane's new messages to the hub, unless the hub is the only reader so far."""
        if lane.link is None:
            self._state(lane)  # its first use may pause the expiry of a restored lane
            first = lane.core.oldest
            if not self._is_forwarding and first is not None:  # new messages must not wait behind earlier runs
                self._is_forwarding = bool(run_of(first.head, first.body))
        if self._is_forwarding:
            self.parcels.route(lane)

    def recall(self, lane: PeerSender) -> None:
        """Ask the hub to delete a lane's parcels after a drop or a move, and upload the rest again."""
        self.parcels.recall(lane)

    def paged_in(self, lane: PeerSender) -> None:
        """Apply the reader's last cursor to the messages that a lane has just loaded from disk."""
        self._state(lane).confirm()

    def is_sending(self, lane: PeerSender) -> bool | None:
        """Whether shutdown should wait for a lane: True during an upload, and False once the hub holds all of it.

        None means that shutdown waits only while the lane's own link makes progress.
        """
        if self.parcels.is_uploading(lane):
            return True
        return False if self.parcels.is_held(lane) else None

    async def until_direct(self, lane: PeerSender) -> None:
        """Wait while the hub delivers a lane's messages, until the lane is empty or needs its own link."""
        self.added(lane)
        await self.parcels.until_direct(lane)

    async def has_waited_for_holder(self, lane: PeerSender) -> bool:
        """Return False: a leaf's lane dials only when `until_direct` has given up on the hub."""
        return False

    # For the parcels

    def holder(self) -> Connection | None:
        """Return the connection to this leaf's hub, or None if the hub is not connected."""
        hubs = self._topology.hubs()
        return self._membership.verified_connection(hubs[0]) if hubs else None

    def is_holder_expected(self) -> bool:
        """Whether no hub is connected but one is expected soon, so that lanes should not dial their readers yet."""
        if any(map(self._membership.verified_connection, self._topology.hubs())):
            return False
        return trio.current_time() < self._started_s + _STARTING_S or self._topology.expects_hub()

    def needs_holder(self, lane: PeerSender) -> bool:
        """Return True: a leaf uploads a lane to its hub even if the reader is online."""
        return True

    def review(self) -> None:
        """Store the peer id of the current hub, unless it is disconnected or uploads to it are failing."""
        if (hub := self.holder()) is not None and not self.parcels.is_failing:
            self._context.note(_NOTE, hub.peer.encode())

    def confirmed(self, reader: PeerId) -> None:
        """Fetch a reader's address and certificate, without which this leaf could not serve it when the hub fails."""
        if reader not in self._looked_up and len(self._looked_up) < _LOOKUPS_MAX:
            self._looked_up.add(reader)
            self._context.start(partial(self._look_up, reader))
        elif trio.current_time() > self._started_s + _WAKING_S and self._membership.rights.of(reader) is None:
            self._membership.admission.want([reader])

    async def _look_up(self, reader: PeerId) -> None:
        await trio.sleep_until(self._started_s + _WAKING_S)
        if not self._log.is_connected(reader):
            await self._membership.look_up(MemberQuery("peer", reader))
