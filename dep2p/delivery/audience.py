"""The readers of a published message, and the lane of each."""

from collections.abc import Collection, Sequence
from functools import cached_property

from msgspec import Struct, structs

from dep2p.api.receipts import needed_of
from dep2p.delivery.log import MessageLog
from dep2p.delivery.readers import KnownReaders
from dep2p.delivery.record_entry import sent_to_marks
from dep2p.delivery.sender import PeerSender
from dep2p.gossipsub.topic_types import WaitFor
from dep2p.protocols.delivery.lanes import CLIENT_LANE, MAIN_LANE, TOPIC_LANES
from dep2p.pubsub.logged import MARKS_MAX
from dep2p.realm.membership import Membership
from dep2p.types import PeerId


class Audience(Struct, frozen=True, kw_only=True, dict=True):
    """Who gets the next message of one topic."""

    readers: list[PeerId]
    """The members for which the log keeps it."""
    capturing: list[PeerId]
    patterns: list[str]
    """The patterns of their captures."""
    present: list[PeerId]
    """The subscribers that gossip would reach."""
    named: Sequence[PeerId] = ()
    """The critical peers that the publisher named."""
    counted: Sequence[PeerId] = ()
    """The readers whose receipts the publisher gets."""
    wait_for: WaitFor = "all"
    is_from_client: bool = False
    served: tuple[PeerId, ...] | None = None
    """If this leaf could not ask who subscribes: the members that it knows about."""

    @cached_property
    def sent_to(self) -> bytes | None:
        """See `TopicRecord.sent_to`. None with named readers, since gossip may also reach unknown subscribers."""
        return None if self.named else sent_to_marks({*self.readers, *self.present})

    def without(self, peers: Collection[PeerId]) -> "Audience":
        """Return it without some members, which get the message once this leaf has asked its hub."""

        def rest(some: Sequence[PeerId]) -> list[PeerId]:
            return [each for each in some if each not in peers]

        return structs.replace(
            self,
            readers=rest(self.readers),
            capturing=rest(self.capturing),
            present=rest(self.present),
            counted=rest(self.counted),
            served=tuple(rest(self.served or ())),
        )

    @property
    def is_empty(self) -> bool:
        """Whether nobody wants the message."""
        return not self.readers and self.served is None


class ReaderLanes:
    """Decides how a message reaches each of its readers."""

    def __init__(self, log: MessageLog, known: KnownReaders, membership: Membership) -> None:
        self._log = log
        self._known = known
        self._is_reachable = membership.topology.is_reachable
        self._lacks_way = membership.topology.unreached.lacks_way

    def lane(self, peer: PeerId, topic: str, is_from_client: bool) -> PeerSender:
        """Return a reader's lane. Messages follow those that were accepted before it was known to have lanes."""
        log, main = self._log, self._log.lanes.get(peer)
        if not self._known.has_lanes(peer) or (
            main is not None and main.backlog and main.last_topic_number > main.core.settled
        ):
            return log.lane(peer, MAIN_LANE)
        if is_from_client:
            return log.lane(peer, CLIENT_LANE)
        return log.lane_of_topic(peer, topic, TOPIC_LANES, self._known.prefixes(peer))

    def needs_gossip(self, audience: Audience) -> bool:
        """Whether a subscriber is no reader, or one that the log has never reached with records."""
        if audience.present == audience.readers:
            return len(audience.readers) <= MARKS_MAX and not all(map(self._is_served, audience.readers))
        readers: Collection[PeerId] = set(audience.readers)
        if len(readers) > MARKS_MAX and not audience.named:
            return False
        return not all(peer in readers and self._is_served(peer) for peer in audience.present)

    def _is_served(self, peer: PeerId) -> bool:
        return self._known.has_lanes(peer) or (self._log.uploads is not None and self._log.uploads.reaches(peer))

    def ignoring_gossip(self, audience: Audience, lanes: Sequence[PeerSender]) -> list[PeerId]:
        """Return the readers that must wait for the log. One that is up and cannot be dialed has only gossip."""
        present, has_lanes = set(audience.present), self._known.has_lanes
        waiting = (
            each
            for each in lanes
            if has_lanes(each.peer)
            or (each.backlog and not (each.is_unreachable and each.peer in present and self._lacks_way(each.peer)))
        )
        return [each.peer for each in waiting][:MARKS_MAX]

    def may_skip(self, audience: Audience, lane: PeerSender, left_topic: str) -> bool:
        """Whether a reader without room is absent, and the publish can do without it.

        ``left_topic``: the topic if the reader has no subscription to it now, and otherwise empty.
        """
        peer = lane.peer
        if not self._log.is_gone(lane, left_topic):
            return False
        if peer in audience.named:
            among = () if audience.wait_for == "all" else audience.named
        elif peer in audience.capturing:
            among = (*audience.capturing, *audience.counted)
        else:
            return True
        others = {other for other in among if other != peer and self._is_reachable(other)}
        return len(others) >= needed_of(audience.wait_for, 1)
