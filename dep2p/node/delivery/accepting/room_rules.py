"""Decides who suffers when the outbox has too little room for a new publish: its publisher, or one of its readers.

The log asks about each lane (`LogBounds.admit`). By default the publisher waits, and nothing is lost. A reader that
the publisher does not require gets a gap instead, if it is absent or does not pace the publisher. Either its lane is
skipped now, or its stored copy *gives way* later: eviction deletes it to make room for others.
"""

from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.parts import PublisherParts
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import JOB_LANES, ReaderPool
from dep2p.types import PeerId


def paces_publisher(parts: PublisherParts, audience: Audience, lane: PeerSender) -> bool:
    """Whether the publisher waits while a lane is full."""
    # Not for spare copies, restarting services, or subscribers whose receipts the publisher ignores, as MQTT's do.
    if not audience.paces_publisher(lane.peer, lane.lane):
        return False
    # Nor for a group whose last workers have just ended, since that wait would last a whole deploy.
    for group, peers in audience.resting.items():
        if lane.peer in peers and lane is parts.lanes.job_lane(lane.peer, group):
            return False
    return True


def may_skip(parts: PublisherParts, audience: Audience, lane: PeerSender, topic: str) -> bool:
    """Whether a lane's reader is absent, and the publisher does not require it."""
    if isinstance(lane.owner, ReaderPool):  # one lane for many offline readers, whose losses copies.py counts
        return True
    if lane.lane in JOB_LANES:  # it is the group's only copy
        return False
    has_program_left = lane.receiver.is_waiting_for_program(topic) and not _reads(parts, audience, lane.peer, topic)
    # With a handler's name, a member that is up without that program counts as gone too.
    is_gone = parts.log.is_gone(lane, handler=topic) if has_program_left else parts.log.is_gone(lane)
    return is_gone and audience.can_do_without(lane.peer, parts.is_up)


def _reads(parts: PublisherParts, audience: Audience, peer: PeerId, topic: str) -> bool:
    """Whether a member has a capture of the topic, or a subscription that has not ended."""
    if peer in audience.capturing or parts.finder.is_subscribed(peer, topic):
        return True
    return peer == parts.own and parts.pubsub.joined.has_subscription(topic)


def may_give_way(audience: Audience, lane: PeerSender) -> bool:
    """Whether eviction could delete a stored copy, which it never does with a critical peer's.

    Eviction sees only the stored copy. Its ``sent_to`` is None with critical peers, and also with many receivers. Then
    only a copy that is flagged as dispensable is known to be no critical peer's.
    """
    return audience.sent_to is not None or audience.is_dispensable(lane.peer, lane.lane)
