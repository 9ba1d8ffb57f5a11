"""Appends the publishes that arrive together, of a program or of an MQTT client, in as few entries as possible.

Invariant: the lanes end up as if each message had been appended alone, in order. A batch never waits and refuses
nothing. It stops before the first message that might, and its caller publishes the rest one by one.
"""

from collections.abc import Sequence
from typing import Final

from dep2p.errors import Dep2pError
from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.parts import PublisherParts
from dep2p.node.delivery.accepting.topic_entry import TopicEntry
from dep2p.node.delivery.types import TopicDraft

_MARGIN_BYTES: Final = 4_096
"""An upper bound on the bytes that a capture adds to a message."""
_HEADERS_BYTES_MAX: Final = 4_096
"""The largest headers of a batched message. They leave room for the headers that a capture adds."""


def append_batch(
    parts: PublisherParts, audience: Audience, drafts: Sequence[TopicDraft], ttl_s: float, origin: object | None
) -> list[TopicEntry]:
    """Append publishes with one audience to the outbox, and return their entries. Await `LogEntry.stored` on each.

    It stops before the first draft that needs a validator, might be refused, or would wait for room or the rate limit.
    """
    assert not audience.named  # such a message may have to wait for room in gossip
    drafts = _sealed(parts, drafts)
    if not drafts or audience.version != parts.finder.version:
        return []
    parts.log.forget_idle()
    is_gossiped = audience.needs_gossip
    if len(drafts) > 1 and not is_gossiped and _share_lanes(parts, audience, drafts):
        runs = [drafts]
    else:
        runs = [[each] for each in drafts]
    entries: list[TopicEntry] = []
    for run in runs:
        entry = TopicEntry(parts, audience, run, ttl_s)
        entry.origin, entry.is_gossiped = origin, is_gossiped
        lanes = entry.lanes()
        if not (parts.log.bounds.has_ample_room(entry, lanes) and parts.pubsub.logged.try_pace(entry.items)):
            break
        parts.log.appender.append_admitted(entry, lanes)
        entries.append(entry)
    return entries


def _sealed(parts: PublisherParts, drafts: Sequence[TopicDraft]) -> list[TopicDraft]:
    """Seal and return the messages before the first that needs a validator, or that a check might refuse."""
    pubsub, sealed = parts.pubsub, list[TopicDraft]()
    for each in drafts:
        if each.topic in pubsub.validators.by_topic or each.headers.size_bytes > _HEADERS_BYTES_MAX:
            break
        try:
            each.data = pubsub.outgoing(each.topic, each.body)
            pubsub.logged.check(each.topic, len(each.data) + each.headers.size_bytes + _MARGIN_BYTES)
        except Dep2pError, ValueError:
            break
        sealed.append(each)
    return sealed


def _share_lanes(parts: PublisherParts, audience: Audience, drafts: Sequence[TopicDraft]) -> bool:
    """Whether all drafts go to the same lanes as the first, so that they can share one entry."""
    # Each job chooses its worker, and this node's programs get a message early only if no other waits for them.
    if audience.groups or parts.own in audience.readers:
        return False
    if audience.is_from_client:  # a client stays in its lane while it has a message there
        return True
    first, *others = dict.fromkeys([each.topic for each in drafts])
    return not others or all(parts.lanes.follow(peer, first, others) for peer in audience.readers)
