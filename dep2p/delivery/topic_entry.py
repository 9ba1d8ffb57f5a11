"""A new published message on its way into the log."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec import Struct, structs

from dep2p.delivery.audience import Audience, ReaderLanes
from dep2p.delivery.entry import LogEntry
from dep2p.delivery.log import MessageLog
from dep2p.delivery.programs import ProgramFeed
from dep2p.delivery.receipts import Receipt, TopicPublish
from dep2p.delivery.record_entry import record_receipts
from dep2p.delivery.sender import PeerSender
from dep2p.errors import MessageTooLargeError, StoreError
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.gossipsub.topic_types import PublishResult
from dep2p.protocols.delivery.lanes import UNASKED_LANE
from dep2p.protocols.delivery.records import TopicRecord
from dep2p.pubsub.capture.service import Captures
from dep2p.pubsub.logged import with_marks
from dep2p.pubsub.service import PubSub
from dep2p.storage.delivery_store import OVERHEAD_BYTES
from dep2p.types import PeerId

_SIGNED_OVERHEAD_BYTES: Final = 512
"""Bytes that the signature, its proof and a seal add to a message in a capture."""


class PublisherParts(Struct, frozen=True):
    """The services that an entry uses."""

    own: PeerId
    log: MessageLog
    pubsub: PubSub
    captures: Captures
    lanes: ReaderLanes
    programs: ProgramFeed


class TopicEntry(LogEntry):
    """A new message. It gets its number only when the log has room, so numbers and lanes have the same order."""

    result: PublishResult
    body: bytes
    """The payload without a seal."""
    is_gossiped: bool = False
    origin: object | None = None

    def __init__(
        self, parts: PublisherParts, audience: Audience, topic: str, data: bytes, headers: MessageHeaders, ttl_s: float
    ) -> None:
        self.name = topic
        self.size_bytes: int = len(data) + headers.size_bytes + OVERHEAD_BYTES
        self.ttl_s = ttl_s
        self._parts = parts
        self._audience = audience
        self.is_from_client: bool = audience.is_from_client
        self.is_long_lived: bool = audience.is_from_client
        self._data = data
        self._headers = headers

    def lanes(self) -> list[PeerSender]:
        audience, lane = self._audience, self._parts.lanes.lane
        found = [lane(peer, self.name, audience.is_from_client) for peer in audience.readers]
        return found if audience.served is None else [*found, self._parts.log.lane(self._parts.own, UNASKED_LANE)]

    def may_skip(self, lane: PeerSender) -> bool:
        parts, audience, topic = self._parts, self._audience, self.name
        has_left = lane.is_waiting_for_program(topic) and not (
            lane.peer in (*audience.capturing, *parts.pubsub.peers(topic))
            or (lane.peer == parts.own and parts.pubsub.joined.has_subscription(topic))
        )
        return parts.lanes.may_skip(audience, lane, topic if has_left else "")

    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        if self.refusals:
            raise StoreError(str(self.refusals[0]))
        parts, audience, topic, logged = self._parts, self._audience, self.name, self._parts.pubsub.logged
        headers, is_own_reader = self._signed_headers(lanes), parts.own in audience.readers
        message, self.result = logged.publish(topic, self._data, headers, self.origin, is_own_reader=is_own_reader)
        if audience.capturing:
            parts.captures.published(message, audience.patterns)
        sent_to = audience.sent_to
        if is_own_reader and self.notes:  # QoS 2: if the commit fails, its client sends it again
            parts.programs.leave_to_lane()
        elif is_own_reader:
            parts.programs.offer_early(
                message, parts.own, self.body, self.origin, sent_to, is_caught_up=parts.log.is_caught_up(parts.own)
            )
        record = TopicRecord(
            topic, message.seqno, headers.encoded, self._data, audience.is_from_client, sent_to=sent_to
        )
        if parts.log.uploads is not None:
            record.run = parts.log.uploads.run_for(lanes)
        receipts = record_receipts(record, self.ttl_s, lanes[: len(audience.readers)])
        if audience.served is not None:
            receipts += record_receipts(structs.replace(record, served=audience.served), self.ttl_s, lanes[-1:])
        else:
            parts.log.context.gaps.assign_unasked(topic, audience.readers)
        return receipts

    def published(self, receipts: list[Receipt]) -> TopicPublish:
        """Return what the publisher gets."""
        result = (
            self.result if self.is_gossiped else structs.replace(self.result, sent_to=tuple(self._audience.present))
        )
        return TopicPublish(result, receipts, self._audience.wait_for)

    def refuse(self, error: Exception) -> None:
        self._parts.pubsub.router_trace.not_accepted(self.result.id, self.name)
        super().refuse(error)

    def _signed_headers(self, lanes: Sequence[PeerSender]) -> MessageHeaders:
        parts, audience, headers = self._parts, self._audience, self._headers
        most = parts.pubsub.params.message_bytes_max
        if audience.capturing:
            headers = parts.captures.headers(headers, self.name, audience.patterns, audience.capturing)
            if (size := len(self._data) + headers.size_bytes + len(self.name.encode())) > most - _SIGNED_OVERHEAD_BYTES:
                raise MessageTooLargeError(
                    f"a reliable publish to a captured topic has {size} bytes with its topic and headers: at most "
                    f"{most - _SIGNED_OVERHEAD_BYTES} are allowed"
                )
        if self.is_gossiped:
            with suppress(ValueError):
                marked = with_marks(headers, parts.lanes.ignoring_gossip(audience, lanes))
                if len(self._data) + marked.size_bytes <= most:
                    return marked
            parts.log.context.counts["messages_dropped_no_room_for_readers"] += 1
        return headers
