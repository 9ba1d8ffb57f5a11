"""Chooses the holder to which a full member uploads its publishes.

The holder delivers them to readers that are offline, or to several readers that are all reached through the hub.
"""

from collections.abc import Callable, Iterator
from typing import Final

import trio

from dep2p.host.interface import Connection
from dep2p.node.delivery.forwarding.uploaded_lane import UploadedLane
from dep2p.node.delivery.forwarding.uploads import ParcelUploads
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId

HOLDER_NOTE: Final = "holder"
_RETURN_S: Final = 3.0
"""How long a lane waits for a confirmation through the holder, before it resends to a returned reader directly."""


class Handover:
    """Chooses a full member's holder, and runs the uploads to it. Implements `HolderChoice`.

    A connected holder is replaced only by a member that may read more of the pending topics, because the current holder
    may have readers' cursors for this node.
    """

    def __init__(self, log: MessageLog, needs_holder: Callable[[PeerSender], bool]) -> None:
        self.needs_holder: Callable[[PeerSender], bool] = needs_holder
        self.parcels: ParcelUploads = ParcelUploads(log, self)
        self._context = log.context
        self._gate = log.context.gate
        self._topics: dict[PeerSender, str] = {}
        """The topic of the oldest message of each lane that needs a holder."""
        self._context.start(self.parcels.run)

    def want(self, lane: PeerSender) -> None:
        """Note that a lane needs a holder."""
        first = lane.core.oldest
        if first is not None and self._topics.get(lane) != first.topic:
            self._topics[lane] = first.topic
            if (holder := self.holder()) is None or not self._may_hold(holder.peer, first.topic):
                self.parcels.review()

    async def until_delivered(self, lane: PeerSender) -> None:
        """Wait while the holder delivers its backlog to a reader that has returned, unless that stalls.

        An upload that is under way is awaited only if the holder is also the relay to the reader. The lane's own link
        would then send the same bytes over the same connection. On any other path, that link may be much faster.
        """
        state = self.parcels.state(lane)
        state.progress_s = trio.current_time()
        while self._is_first_held(state) or self._is_first_going_to_relay(state):
            upload = None if self._is_first_held(state) else state.upload
            was_sending = upload is not None and upload.stream.unsent_bytes > 0
            with trio.move_on_at(state.progress_s + self._gate.topology.timeout_s(_RETURN_S, 8)) as waiting:
                await state.sleeper.wait()
            if was_sending:
                state.progress_s = trio.current_time()
            elif waiting.cancelled_caught:
                state.stalled_s = trio.current_time()
                return

    async def has_waited_for_relay(self, lane: PeerSender) -> bool:
        """Wait as in `until_delivered` if the holder is the relay to the reader. True if it has, without a stall."""
        state, holder = self.parcels.state(lane), self.holder()
        is_held_by_relay = holder is not None and holder.peer == self._relay_to(lane) and self._is_first_held(state)
        if self.parcels.has_stalled(lane) or not (is_held_by_relay or self._is_first_going_to_relay(state)):
            return False
        await self.until_delivered(lane)
        lane.receiver.is_forwarded = False
        return not self.parcels.has_stalled(lane)

    def _is_first_held(self, state: UploadedLane) -> bool:
        return (first := state.lane.core.oldest) is not None and first.number <= (state.held or 0)

    def _is_first_going_to_relay(self, state: UploadedLane) -> bool:
        """Whether a lane's oldest message is being uploaded to the member that relays the connection to its reader."""
        upload, first = state.upload, state.lane.core.oldest
        is_running = upload is not None and upload.error is None and upload.peer == self._relay_to(state.lane)
        return is_running and first is not None and first.number <= state.upload_until

    def _relay_to(self, lane: PeerSender) -> PeerId | None:
        connection = self._gate.verified_connection(lane.peer)
        return None if connection is None or connection.circuit is None else connection.circuit.relay

    # For the parcels

    def holder(self) -> Connection | None:
        """Return the direct connection to the chosen holder, or None if there is no holder or no such connection."""
        name = self._context.notes.get(HOLDER_NOTE)
        return None if name is None else self._connection_to(PeerId(name.decode()))

    def is_holder_expected(self) -> bool:
        """Return False: a full member never delays dialing a reader in order to wait for a holder."""
        return False

    def review(self) -> None:
        """Choose as holder the member that has the right to read the most topics of the waiting lanes."""
        self._topics = {lane: topic for lane, topic in self._topics.items() if lane.backlog}
        best, most, topics = None, 0, set(self._topics.values())
        for peer in self._candidates() if topics else ():
            if (count := sum(self._may_hold(peer, topic) for topic in topics)) > most:
                best, most = peer, count
            if most == len(topics):
                break
        if best is not None:
            self._context.note(HOLDER_NOTE, best.encode())

    def confirmed(self, reader: PeerId) -> None:
        """Do nothing: unlike a leaf, a full member already has every reader's member record."""

    def _candidates(self) -> Iterator[PeerId]:
        """Yield the current holder, then connected, dialable members with a lasting identity, the most stable first."""
        topology = self._gate.topology
        if (present := self.holder()) is not None:
            yield present.peer
        for peer in (*topology.hubs(), *topology.running_dialable()):
            if topology.is_expected_back(peer) and self._connection_to(peer) is not None:
                yield peer

    def _connection_to(self, peer: PeerId) -> Connection | None:
        connection = None if peer == self._gate.rights.own else self._gate.verified_connection(peer)
        is_direct = connection is not None and connection.circuit is None
        return connection if is_direct else None

    def _may_hold(self, peer: PeerId, topic: str) -> bool:
        return self._gate.rights.allows(peer, RightKind.SUBSCRIBE, topic)
