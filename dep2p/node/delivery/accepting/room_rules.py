"""Decides who suffers when the outbox has too little room for a new publish: its publisher, or one of its readers.

A *lane* is one reader's queue in the outbox. `LogBounds.admit` asks about each lane, and then does one of these:

- The publisher waits, if the lane is full and *paces* it. That is the default, and loses nothing.
- The lane is *skipped*, and its reader gets a gap. That needs a reader which the publisher does not require.
- The lane takes the message beyond its own limit, if it does not pace. If the whole outbox fills up later, the stored
  copy may *give way*: eviction deletes it to make room for others.
"""

from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.parts import PublisherParts
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import JOB_LANES, ReaderPool
from dep2p.types import PeerId


def paces_publisher(parts: PublisherParts, audience: Audience, lane: PeerSender) -> bool:
    """Whether the publisher waits while a lane is full."""
    # Not for spare copies, restarting services, or subscribers whose receipts the publisher ignores.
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
    # Given the topic, `is_gone` also counts a member that is up, but has no program for it.
    is_gone = parts.log.is_gone(lane, handler=topic) if has_program_left else parts.log.is_gone(lane)
    return is_gone and audience.can_do_without(lane.peer, parts.is_up)


def _reads(parts: PublisherParts, audience: Audience, peer: PeerId, topic: str) -> bool:
    """Whether a member has a capture of the topic, or a subscription that has not ended."""
    if peer in audience.capturing or parts.finder.is_subscribed(peer, topic):
        return True
    return peer == parts.own and parts.pubsub.joined.has_subscription(topic)


def may_give_way(audience: Audience, lane: PeerSender) -> bool:
    """Whether eviction could delete a stored copy, which it never does with a critical peer's.

    A stored copy does not name its critical peers. A list of receivers (``sent_to``) is stored only if there are none.
    Without that list, only the flag of a dispensable copy proves that its reader is none.
    """
    return audience.sent_to is not None or audience.is_dispensable(lane.peer, lane.lane)
