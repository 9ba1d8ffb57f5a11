"""Turns a message's audience into its copies, and into counts for the offline readers that get no copy of their own."""

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Final

from msgspec import Struct

from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.parts import PublisherParts
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.delivery.types import TopicDraft
from dep2p.protocols.delivery.lanes import CLIENT_LANE, PASSING_LANES
from dep2p.protocols.delivery.records import NO_GROUP, CopyPurpose
from dep2p.protocols.delivery.sender_keys import SenderKeys

_AS_IT_IS: Final[Mapping[str, object]] = {}
_NO_CAPTURES: Final = {"purpose": CopyPurpose.NO_CAPTURES}
_ONLY_CAPTURES: Final = {"purpose": CopyPurpose.ONLY_CAPTURES}


class CopyRole(Enum):
    """For whom a copy is. A message has its copies in this order."""

    READER = auto()
    """One of `Audience.readers`."""
    JOB = auto()
    """The chosen worker of a group."""
    RESTING_JOB = auto()
    """The next worker of a group whose workers have just ended."""
    CAPTURE = auto()
    """A capture whose member's copy overtakes a backlog. A capture needs the messages in order."""
    VANISHED = auto()
    """The readers on transient members that have vanished."""
    ABSENT = auto()
    """All offline subscribers that share a copy."""
    UNKNOWN = auto()
    """The readers that this node may still learn of, because it is cut off from its realm."""


class MessageCopy(Struct):
    """Describes one copy of each message of an entry."""

    role: CopyRole
    lane: PeerSender
    changes: Mapping[str, object]
    """The fields of `TopicRecord` in which the copy differs from the message."""


def copies_for(
    parts: PublisherParts, audience: Audience, drafts: Sequence[TopicDraft], client: SenderKeys | None
) -> list[MessageCopy]:
    """Choose the copies of a batch, by the topic of its first message. ``client`` is set for an MQTT client's."""
    topic = drafts[0].topic
    if client is None:
        if parts.absent.firsts:  # a reader's shared copies must enter its lane before this newer message
            parts.absent.hand_over(audience.readers)
        lanes = [parts.lanes.lane(peer, topic) for peer in audience.readers]
    else:
        lanes = [parts.lanes.clients.choose(peer, topic, client) for peer in audience.readers]
    copies = [MessageCopy(CopyRole.READER, lane, _changes_for_reader(audience, lane)) for lane in lanes]
    for key, workers in audience.groups.items():
        is_resting, lane = key in audience.resting, parts.lanes.choose_worker(key, workers)
        role = CopyRole.RESTING_JOB if is_resting else CopyRole.JOB
        copies.append(MessageCopy(role, lane, {"group": key, "is_for_seats": is_resting}))
    for lane in lanes if client is not None else ():
        if lane.lane in PASSING_LANES and lane.peer in audience.capturing:
            copies.append(MessageCopy(CopyRole.CAPTURE, parts.log.lane(lane.peer, CLIENT_LANE), _ONLY_CAPTURES))
    if audience.vanished and parts.vanished.keeps(audience.vanished):
        changes = {"group": NO_GROUP, "served_groups": parts.vanished.served_groups(topic, audience.vanished)}
        copies.append(MessageCopy(CopyRole.VANISHED, parts.vanished.lane, changes))
    if audience.sharing:
        copies.append(MessageCopy(CopyRole.ABSENT, parts.absent.lane, {"group": NO_GROUP}))
    if audience.is_provisional:
        # Each topic must enter the scope of the offline period, and all share its lane.
        *_, lane = map(parts.unaddressed.lane_for, dict.fromkeys([each.topic for each in drafts]))
        served = audience.served_groups
        copies.append(MessageCopy(CopyRole.UNKNOWN, lane, _AS_IT_IS if served is None else {"served_groups": served}))
    return copies


def _changes_for_reader(audience: Audience, lane: PeerSender) -> Mapping[str, object]:
    if lane.peer in audience.closing:
        return {**(_NO_CAPTURES if audience.awaits_capture else {}), "is_for_seats": True}
    if lane.lane in PASSING_LANES or (audience.awaits_capture and lane.peer not in audience.capturing):
        return _NO_CAPTURES  # a capture there would store this copy ahead of earlier messages
    return _ONLY_CAPTURES if lane.peer in audience.inheriting else _AS_IT_IS


def count_for_offline_readers(
    parts: PublisherParts, audience: Audience, drafts: Sequence[TopicDraft], size_bytes: int, ttl_s: float
) -> None:
    """Count a batch for the readers that get no copy of their own, so that they can be told of a gap."""
    if not (audience.lapsed or audience.vanished or audience.tallied or audience.seemingly_lapsed):
        return
    topics = [each.topic for each in drafts]
    if audience.lapsed:  # offline for too long
        parts.log.context.gaps.add_skipped(audience.lapsed, topics)
    if audience.vanished:  # on members without a lasting identity, which may never return
        parts.vanished.absences.count(audience.vanished, topics)
    if audience.tallied:  # a crowd of offline subscribers, of which those that are ``sharing`` have one copy
        parts.absent.count(audience.tallied, topics, size_bytes if audience.sharing else 0, ttl_s)
    if audience.seemingly_lapsed:  # this node is cut off, and cannot see whether they are back
        parts.log.context.gaps.add_lapsed(audience.seemingly_lapsed, topics)
