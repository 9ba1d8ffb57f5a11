"""The messages that a busy MQTT client has in flight, as one entry of the log. That saves a quarter of the work."""

from collections.abc import Sequence
from typing import Final

import trio

from dep2p.delivery.audience import Audience
from dep2p.delivery.client_lanes import sender_keys
from dep2p.delivery.entry import LogEntry
from dep2p.delivery.receipts import Receipt
from dep2p.delivery.sender import PeerSender
from dep2p.delivery.topic_entry import PublisherParts
from dep2p.errors import Dep2pError
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.protocols.delivery.lanes import CLIENT_LANE
from dep2p.protocols.delivery.records import TopicRecord, encode_topic_record

_MARGIN_BYTES: Final = 4_096
"""More than a capture adds to a message."""


class ClientWindow(LogEntry):
    """Messages with the same headers and readers, all of whom are other members."""

    name: str
    size_bytes: int
    receipts: Sequence[Receipt]

    def __init__(
        self, parts: PublisherParts, audience: Audience, headers: MessageHeaders, ttl_s: float, origin: object
    ) -> None:
        self.ttl_s = ttl_s
        self._parts = parts
        self._audience = audience
        self._headers = headers
        self._origin = origin
        self._messages: list[tuple[str, bytes]] = []

    def try_append(self, topics: Sequence[str], bodies: Sequence[bytes]) -> bool:
        """Append all. Returns False, with nothing done, if any of them needs more than a place in the log."""
        parts, audience, pubsub = self._parts, self._audience, self._parts.pubsub
        if (
            not audience.readers
            or audience.is_provisional
            or audience.groups
            or audience.version != parts.finder.version
            or parts.own in audience.readers
            or pubsub.router_trace.log is not None
            or not pubsub.validators.by_topic.keys().isdisjoint(topics)
            or parts.lanes.needs_gossip(audience)
        ):
            return False
        try:
            self._messages = list(zip(topics, map(pubsub.outgoing, topics, bodies), strict=True))
            self.name, self.size_bytes = topics[0], sum(map(len, bodies))
            for topic in dict.fromkeys(topics):
                pubsub.logged.check(topic, self.size_bytes + self._headers.size_bytes + _MARGIN_BYTES)
        except (Dep2pError, ValueError):
            return False
        lanes = self.lanes()
        if self._headers.size_bytes > _MARGIN_BYTES // 8 or not parts.log.bounds.is_far_from_bounds(
            lanes, self.size_bytes
        ):
            return False
        keys, clients = (
            {topic: sender_keys(topic, self._headers) for topic in dict.fromkeys(topics)},
            parts.lanes.clients,
        )
        if any(clients.choose(lane.peer, topic, keys[topic]) is not lane for lane in lanes for topic in keys):
            return False
        if is_paced := pubsub.logged.try_pace(len(topics)):
            for lane in lanes:
                clients.note(lane, keys.values(), len(topics))
            self.receipts = self.write(lanes)
            parts.log.store(self, lanes * len(topics), set())
        return is_paced

    def lanes(self) -> list[PeerSender]:
        return [self._parts.log.lane(peer, CLIENT_LANE) for peer in self._audience.readers]

    def may_skip(self, lane: PeerSender) -> bool:
        return False

    def is_dispensable(self, lane: PeerSender) -> bool:
        return lane.peer in self._audience.plain

    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        parts, audience, headers, now = self._parts, self._audience, self._headers, trio.current_time()
        run, receipts = b"" if parts.log.uploads is None else parts.log.uploads.run_for(lanes), list[Receipt]()
        for topic, data in self._messages:
            if audience.capturing:
                headers = parts.captures.headers(self._headers, topic, audience.patterns, audience.capturing)
            message, _ = parts.pubsub.logged.publish(topic, data, headers, self._origin, is_own_reader=False)
            if audience.capturing:
                parts.captures.published(message, audience.patterns)
            record = TopicRecord(topic, message.seqno, headers.encoded, data, True, "", None, audience.sent_to, run)
            body = encode_topic_record(record)
            for each in lanes:
                receipts.append(Receipt(b"", 0, body, now, False, self.ttl_s, peer=each.peer, name=topic, topic=topic))
        return receipts
