"""Answers three of the questions that `LogBounds.admit` asks about a new publish when the outbox is short of room.

A *lane* is one reader's queue in the outbox. A *critical peer* is a reader that the publisher has named. For each lane,
`admit` decides whether the message enters it, skips it, or waits, and needs to know:

- `may_skip`: may the lane be passed over when it or the outbox is short of room? Its reader then misses the message.
- `paces_publisher`: must the publisher wait while this lane is full? That is the default, and loses nothing.
- `is_evictable`: will the stored copy show that it is not for a critical peer? Eviction needs that proof to delete it
  later, so a large backlog grows further only with such copies.
"""

from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.parts import PublisherParts
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import JOB_LANES, ReaderPool
from dep2p.types import PeerId


def paces_publisher(parts: PublisherParts, audience: Audience, lane: PeerSender) -> bool:
    """Whether the publisher waits while a lane is full."""
    # The audience exempts spare copies, restarting services, and subscribers whose receipts the publisher ignores.
    if not audience.paces_publisher(lane.peer, lane.lane):
        return False
    # A subscription group whose last workers have just ended is exempt too, since the wait would last a whole deploy.
    for group, peers in audience.resting.items():
        if lane.peer in peers and lane is parts.lanes.job_lane(lane.peer, group):
            return False
    return True


def may_skip(parts: PublisherParts, audience: Audience, lane: PeerSender, topic: str) -> bool:
    """Whether the message may skip this lane: normally, if its reader is absent and not required.

    A lane that many offline readers share can always be skipped, and copies.py counts their losses. A lane with the
    jobs of a subscription group never can, since no other worker has a copy of those.
    """
    if isinstance(lane.owner, ReaderPool):
        return True
    if lane.lane in JOB_LANES:
        return False
    # A member that is up counts as gone too, if its program for the topic has quit and the time for a restart is over.
    # If it still declares a reader, the program is only slow to start.
    has_no_program = lane.receiver.is_waiting_for_program(topic)
    has_program_quit = has_no_program and not _declares_reader(parts, audience, lane.peer, topic)
    is_gone = parts.log.is_gone(lane, handler=topic if has_program_quit else "")
    return is_gone and audience.can_do_without(lane.peer, parts.is_up)


def _declares_reader(parts: PublisherParts, audience: Audience, peer: PeerId, topic: str) -> bool:
    """Whether a member has a capture of the topic, or a subscription that has not ended."""
    if peer in audience.capturing or parts.finder.is_subscribed(peer, topic):
        return True
    return peer == parts.own and parts.pubsub.joined.has_subscription(topic)


def is_evictable(audience: Audience, lane: PeerSender) -> bool:
    """Whether eviction will be able to tell that this copy is not for a critical peer, whose copies it never deletes.

    Eviction sees only the stored copy, which does not list the critical peers. Either of two things is proof:

    - The copy has a list of its receivers, ``sent_to``, which a message with critical peers never has.
    - The copy is flagged as *dispensable*: it is a spare one, or its reader is neither a capture nor a critical peer.
    """
    return audience.sent_to is not None or audience.is_dispensable(lane.peer, lane.lane)
