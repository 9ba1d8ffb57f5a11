"""Adds dep2p's own headers to a reliable publish, before it is signed.

| Header | For | Without room for it |
|---|---|---|
| the *chain* | a capture, which notices by it that the author's previous message is missing | the publish fails |
| the date, if there is no chain | readers, since the message may wait for days | it is left out |
| the *marks* | the members that get a copy from the outbox, and so must ignore that of gossip | see `_with_marks` |
| the time to live, with the marks | the members that get only gossip's copy | the same |
"""

from contextlib import suppress
from typing import Final

from dep2p.errors import MessageTooLargeError
from dep2p.errors.size_advice import raise_node_limit
from dep2p.gossipsub.chained_headers import dated_headers
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader, message_headers
from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.parts import PublisherParts
from dep2p.node.delivery.types import TopicDraft
from dep2p.node.pubsub.logged import with_marks

_STORED_OVERHEAD_BYTES: Final = 512
"""Bytes that signing and encryption add to a message in a capture."""


def with_own_headers(
    parts: PublisherParts, audience: Audience, draft: TopicDraft, left_s: float | None, *, is_gossiped: bool
) -> MessageHeaders:
    """Return all headers of a message, which has ``left_s`` until its deadline. Raises MessageTooLargeError."""
    topic, headers = draft.topic, draft.headers
    most = parts.pubsub.params.message_bytes_max - _STORED_OVERHEAD_BYTES
    if audience.capturing:
        headers = parts.captures.chain.headers(headers, topic, audience.patterns, audience.capturing)
        if (size := len(draft.data) + headers.size_bytes + len(topic.encode())) > most:
            raise MessageTooLargeError(
                f"a reliable publish to a captured topic has {size} bytes with its topic and headers: at most "
                f"{most} are allowed. {raise_node_limit(size)}"
            )
    # MQTT's sessions need no date, but a capture does, of which a node that is cut off may learn later.
    elif audience.is_provisional or not audience.is_from_client:
        with suppress(ValueError):
            dated = dated_headers(headers, parts.captures.clock.now_us())
            if len(draft.data) + dated.size_bytes <= most:
                headers = dated
    return _with_marks(parts, audience, draft, headers, left_s) if is_gossiped else headers


def _with_marks(
    parts: PublisherParts, audience: Audience, draft: TopicDraft, headers: MessageHeaders, left_s: float | None
) -> MessageHeaders:
    """Without the marks, gossip does not carry a message, so it reaches only the members that get a copy."""
    with suppress(ValueError):
        marked = with_marks(headers, audience.ignoring_gossip)
        if left_s is not None and not audience.is_from_client:  # a client's message has this header already
            marked = message_headers(marked, {**marked.own, OwnHeader.EXPIRY_MS: max(1, int(left_s * 1_000))})
        if len(draft.data) + marked.size_bytes <= parts.pubsub.params.message_bytes_max:
            return marked
    parts.log.context.counts["messages_dropped_no_room_for_readers"] += 1
    return headers
