"""The receiving end of reliable delivery in one realm: the links of all senders."""

from collections.abc import Callable
from typing import Final

from dep2p.host.interface import ByteStream
from dep2p.node.delivery.arrival import ArrivalReader
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.receiving.inbound_link import Wanted
from dep2p.node.delivery.receiving.receive_link import ReceiveLink
from dep2p.node.delivery.receiving.windows import SenderWindows
from dep2p.node.realm.links.pull_link import SessionLink
from dep2p.protocols.delivery.lanes import LINKS_MAX, lane_key
from dep2p.protocols.delivery.receiver import ReceiveWindow
from dep2p.protocols.delivery.unconfirmed import PlacesAsked, PlacesHandled, SentPlace
from dep2p.protocols.wire.payload import PayloadReader
from dep2p.types import PeerId

_LINKS_PER_LANE_MAX: Final = 2
"""The most inbound links of one lane. The old and the new link overlap briefly when a sender reconnects."""


class DeliveryInbound:
    """Accepts inbound links. Each gets its lane's receive window, which recognises duplicates."""

    def __init__(self, context: DeliveryContext, topics: Callable[[], ArrivalReader]) -> None:
        self._topics = topics
        self._context = context
        self._receiving: dict[PeerId, list[ReceiveLink]] = {}
        self.windows: SenderWindows = SenderWindows(context, self._receiving)

    @property
    def topics(self) -> ArrivalReader:
        """The receiver of publishes, which is made after this object."""
        return self._topics()

    def _all(self) -> list[ReceiveLink]:
        return [each for links in self._receiving.values() for each in links]

    def links(self) -> list[SessionLink]:
        """Return the inbound links of all senders."""
        return [each.link for each in self._all()]

    async def accept(self, stream: ByteStream) -> None:
        """Start receiving reliable messages on a stream that a peer has opened, or reset it during shutdown."""
        if self._context.is_draining or not self._context.start(lambda: self._serve(stream)):
            stream.reset()

    async def _serve(self, stream: ByteStream) -> None:
        context, peer = self._context, stream.connection.peer
        links = self._receiving.setdefault(peer, [])
        if len(links) >= LINKS_MAX + _LINKS_PER_LANE_MAX:
            context.counts["links_refused_per_peer_max"] += 1
            stream.reset()
            return
        payloads = PayloadReader(context.limits, context.zstd_for(stream.connection))
        links.append(receiving := ReceiveLink(context, self, stream, payloads))
        try:
            await receiving.run(is_verified=context.gate.is_verified(stream.connection))
        finally:
            links.remove(receiving)
            if not links:
                del self._receiving[peer]
        if self._has_settled_all(receiving) and context.gate.is_transient(peer):
            self.windows.note_settled(peer, receiving.lane)

    def _has_settled_all(self, ended: ReceiveLink) -> bool:
        """Whether an ended link was its lane's last, and its last HELLO covers every message that has an outcome."""
        window = ended.window
        if window is None or not self.is_current(ended.peer, window) or self.links_of(ended.peer, window):
            return False
        return window.dump() == (ended.settled, []) and not window.dump_rejected() and not window.has_working

    # Receive windows

    def window(self, peer: PeerId, lane: int, epoch: bytes) -> ReceiveWindow | None:
        """Return a lane's receive window, which is new if the epoch has changed. None if the lane has too many
        links."""
        if sum(each.key == lane_key(peer, lane) for each in self._receiving[peer]) >= _LINKS_PER_LANE_MAX:
            self._context.counts["links_refused_per_peer_max"] += 1
            return None
        return self.windows.open(peer, lane, epoch)

    def is_current(self, peer: PeerId, window: ReceiveWindow) -> bool:
        """Whether a receive window still belongs to its lane's current epoch."""
        return window in self.windows.of(peer).values()

    def links_of(self, peer: PeerId, window: ReceiveWindow) -> list[ReceiveLink]:
        """Return the links that use a receive window, the newest last. An ended one may still be running a handler."""
        return [each for each in self._receiving.get(peer, ()) if each.window is window]

    def handled(self, peer: PeerId, asked: PlacesAsked) -> PlacesHandled:
        """Answer a sender that asks which of the messages that it lists as lost were handled here after all.

        Any loss report in the request is passed on to the local subscriptions.
        """
        keys = {lane_key(peer, each.lane) for each in asked.places}
        indexes = [index for index, each in enumerate(asked.places) if self._has_handled(peer, each)]
        has_read_gaps = bool(asked.gaps_id) and self.topics.report_gaps(peer, asked.gaps, asked.gaps_id)
        is_final = not any(each.key in keys for each in self._receiving[peer])
        undecided = [index for index, each in enumerate(asked.places) if self._is_undecided(peer, each)]
        return PlacesHandled(indexes, is_final, has_read_gaps, undecided)

    def _window_of(self, peer: PeerId, place: SentPlace) -> ReceiveWindow | None:
        window = self.windows.of(peer).get(place.lane)
        return window if window is not None and window.epoch == place.epoch else None

    def _is_undecided(self, peer: PeerId, place: SentPlace) -> bool:
        window = self._window_of(peer, place)
        if window is None or self._has_handled(peer, place):
            return False
        return window.is_undecided(place.number) and bool(self.links_of(peer, window))

    def _has_handled(self, peer: PeerId, place: SentPlace) -> bool:
        window = self._window_of(peer, place)
        if window is not None and window.has_handled(place.number):
            return True
        return bool(place.run) and self.topics.has_handled(lane_key(peer, place.lane), place.run, place.number)

    def app_came(self, wanted: Wanted) -> None:
        """Make senders resend the messages that were waiting for this new handler or subscription."""
        for receiving in self._all():
            receiving.app_came(wanted)
