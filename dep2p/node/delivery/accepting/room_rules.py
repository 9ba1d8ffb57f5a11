"""Decides who suffers when the outbox has too little room for a new publish: its publisher, or one of its readers.

The log asks about each lane (`LogBounds.admit`). By default the publisher waits, and nothing is lost. A reader that is
absent, and that the publisher does not require, gets a gap instead. Either its lane is skipped now, or its stored copy
*gives way* later: eviction deletes it to make room for others.
"""

from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.parts import PublisherParts
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import JOB_LANES, ReaderPool
from dep2p.types import PeerId


def paces_publisher(parts: PublisherParts, audience: Audience, lane: PeerSender) -> bool:
    """Whether the publisher waits while a lane is full.

    It does not for spare copies, restarting services, or a group without a worker: that would last a whole deploy.
    """
    if not audience.paces_publisher(lane.peer, lane.lane):
        return False
    for group, peers in audience.resting.items():  # the groups whose last workers have just ended
        if lane.peer in peers and lane is parts.lanes.job_lane(lane.peer, group):
            return False
    return True


def may_skip(parts: PublisherParts, audience: Audience, lane: PeerSender, topic: str) -> bool:
    """Whether a lane's reader is absent, and the publisher does not require it."""
    if isinstance(lane.owner, ReaderPool):  # one lane for many offline readers, whose losses are counted anyway
        return True
    if lane.lane in JOB_LANES:  # it is the group's only copy
        return False
    if lane.receiver.is_waiting_for_program(topic) and not _still_reads(parts, audience, lane.peer, topic):
        is_gone = parts.log.is_gone(lane, handler=topic)  # the member may run, but its program has left
    else:
        is_gone = parts.log.is_gone(lane)
    return is_gone and audience.can_do_without(lane.peer, parts.is_up)


def _still_reads(parts: PublisherParts, audience: Audience, peer: PeerId, topic: str) -> bool:
    """Whether a member has a capture of the topic, or a subscription that has not ended."""
    if peer in audience.capturing or parts.finder.is_subscribed(peer, topic):
        return True
    return peer == parts.own and parts.pubsub.joined.has_subscription(topic)


def may_give_way(audience: Audience, lane: PeerSender) -> bool:
    """Whether eviction could delete a stored copy, which it never does with a critical peer's.

    Eviction sees only the stored record. Its ``sent_to`` proves that the publisher has named no critical peer.
    """
    return audience.sent_to is not None or audience.is_dispensable(lane.peer, lane.lane)
