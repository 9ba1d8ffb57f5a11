"""A new published message on its way into the log."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec import Struct, structs

from dep2p.delivery.audience import Audience, ReaderLanes
from dep2p.delivery.audience_finder import AudienceFinder
from dep2p.delivery.client_lanes import sender_keys
from dep2p.delivery.entry import LogEntry
from dep2p.delivery.log import MessageLog
from dep2p.delivery.programs import ProgramFeed
from dep2p.delivery.reboot_gaps import RebootGaps
from dep2p.delivery.receipts import Receipt, TopicPublish
from dep2p.delivery.record_entry import record_receipts
from dep2p.delivery.sender import PeerSender
from dep2p.errors import MessageTooLargeError, StoreError
from dep2p.gossipsub.chained_headers import dated_headers
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.gossipsub.topic_types import PublishResult
from dep2p.protocols.delivery.lanes import CLIENT_LANE, PASSING_LANES, PRECAUTION_LANE, is_of_subscribers
from dep2p.protocols.delivery.records import NO_GROUP, CopyPurpose, TopicRecord, encode_topic_record
from dep2p.protocols.delivery.sender_keys import SenderKeys
from dep2p.pubsub.capture.service import Captures
from dep2p.pubsub.logged import GroupChoice, with_marks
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
    finder: AudienceFinder
    reboot_gaps: RebootGaps


class TopicEntry(LogEntry):
    """A new message. It gets its number only when the log has room, so numbers and lanes have the same order."""

    result: PublishResult
    body: bytes
    """The payload without a seal."""
    is_gossiped: bool = False
    origin: object | None = None
    readdress: Callable[[], Audience] | None = None
    """Finds the audience again. A reader that is learnt while the message waits gets it by no backfill."""

    def __init__(
        self, parts: PublisherParts, audience: Audience, topic: str, data: bytes, headers: MessageHeaders, ttl_s: float
    ) -> None:
        self.name = topic
        self.size_bytes: int = len(data) + headers.size_bytes + OVERHEAD_BYTES
        self.ttl_s = ttl_s
        self._parts = parts
        self.audience = audience
        self.is_from_client: bool = audience.is_from_client
        self.is_long_lived: bool = audience.is_from_client
        self._data = data
        self._headers = headers
        self._keys = sender_keys(topic, headers) if audience.is_from_client else None

    def lanes(self) -> list[PeerSender]:
        """Return the lanes of the readers, of each group's worker, of passed captures, and of unknown readers."""
        parts = self._parts
        if self.readdress is not None and self.audience.version != parts.finder.version:
            self.audience = self.readdress()
        audience = self.audience
        if self._keys is None:
            found = [parts.lanes.lane(peer, self.name) for peer in audience.readers]
        else:
            found = [parts.lanes.clients.choose(peer, self.name, self._keys) for peer in audience.readers]
        if audience.groups:
            found += [parts.lanes.choose_worker(key, workers) for key, workers in audience.groups.items()]
        if self._keys is not None:
            found += self._passed_captures(found)
        if audience.is_provisional:
            found.append(parts.log.unaddressed.lane_for(self.name))
        return found

    def _passed_captures(self, lanes: Sequence[PeerSender]) -> list[PeerSender]:
        passed = [each.peer for each in lanes if each.lane in PASSING_LANES and each.peer in self.audience.capturing]
        return [self._parts.log.lane(peer, CLIENT_LANE) for peer in passed]

    def is_dispensable(self, lane: PeerSender) -> bool:
        return lane.lane == PRECAUTION_LANE or (lane.peer in self.audience.plain and is_of_subscribers(lane.lane))

    def is_awaited(self, lane: PeerSender) -> bool:
        return not (
            lane.lane == PRECAUTION_LANE or (lane.peer in self.audience.unawaited and is_of_subscribers(lane.lane))
        )

    def may_skip(self, lane: PeerSender) -> bool:
        parts, audience, topic = self._parts, self.audience, self.name
        has_left = lane.is_waiting_for_program(topic) and not (
            lane.peer in audience.capturing
            or parts.finder.is_subscribed(lane.peer, topic)
            or (lane.peer == parts.own and parts.pubsub.joined.has_subscription(topic))
        )
        return parts.lanes.may_skip(audience, lane, topic if has_left else "")

    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        if self.refusals:
            raise StoreError(str(self.refusals[0]))
        parts, audience, topic, logged = self._parts, self.audience, self.name, self._parts.pubsub.logged
        headers, is_own_reader = self._signed_headers(lanes), parts.own in audience.readers
        message, self.result = logged.publish(
            topic, self._data, headers, self.origin, is_own_reader=is_own_reader or parts.own in audience.workers
        )
        if audience.capturing:
            parts.captures.published(message, audience.patterns)
        sent_to = audience.sent_to
        # A group that is learnt later gets its jobs by a backfill, so it must not take this copy.
        has_jobs = not (audience.has_undeclared or audience.named) and bool(
            audience.groups or audience.lapsed or audience.is_provisional
        )
        if is_own_reader and self.notes:  # QoS 2: if the commit fails, its client sends it again
            parts.programs.leave_to_lane()
        elif is_own_reader:
            parts.programs.offer_early(
                message,
                parts.own,
                self.body,
                self.origin,
                GroupChoice(not has_jobs, sent_to),
                is_caught_up=parts.log.is_caught_up(parts.own),
            )
        record = TopicRecord(
            topic,
            message.seqno,
            headers.encoded,
            self._data,
            audience.is_from_client,
            sent_to=sent_to,
            group=NO_GROUP if has_jobs else None,
        )
        if parts.log.uploads is not None:
            record.run = parts.log.uploads.run_for(lanes)
        receipts = record_receipts(record, self.ttl_s, lanes[: len(audience.readers)])
        for key, lane in zip(audience.groups, lanes[len(audience.readers) :], strict=False):
            receipts += record_receipts(structs.replace(record, group=key), self.ttl_s, [lane])
        if self._keys is not None:
            self._write_for_client(self._keys, record, lanes, receipts)
        if audience.is_provisional:
            receipts += record_receipts(record, self.ttl_s, lanes[-1:])
        for peer in audience.lapsed:
            parts.log.context.gaps.add(peer, topic)
        for peer in audience.closing:
            parts.reboot_gaps.add(peer, topic)
        return receipts

    def _write_for_client(
        self, keys: SenderKeys, record: TopicRecord, lanes: Sequence[PeerSender], receipts: list[Receipt]
    ) -> None:
        """Note the client in its lanes, and give a capture its own copy of a message that passes others."""
        for index, lane in enumerate(lanes[: len(self.audience.readers)]):
            self._parts.lanes.clients.note(lane, [keys])
            if lane.lane in PASSING_LANES:
                receipts[index].body = encode_topic_record(structs.replace(record, purpose=CopyPurpose.NO_CAPTURES))
                for_captures = structs.replace(record, purpose=CopyPurpose.ONLY_CAPTURES)
                receipts += record_receipts(for_captures, self.ttl_s, self._passed_captures([lane]))

    def published(self, receipts: list[Receipt]) -> TopicPublish:
        """Return what the publisher gets."""
        result, audience = self.result, self.audience
        if not self.is_gossiped:
            workers = [each for each in audience.workers if each != self._parts.own and each not in audience.present]
            result = structs.replace(result, sent_to=(*audience.present, *workers))
        return TopicPublish(result, receipts, self.audience.wait_for)

    def refuse(self, error: Exception) -> None:
        self._parts.pubsub.router_trace.not_accepted(self.result.id, self.name)
        super().refuse(error)

    def _signed_headers(self, lanes: Sequence[PeerSender]) -> MessageHeaders:
        parts, audience, headers = self._parts, self.audience, self._headers
        most = parts.pubsub.params.message_bytes_max
        if audience.capturing:
            headers = parts.captures.headers(headers, self.name, audience.patterns, audience.capturing)
            if (size := len(self._data) + headers.size_bytes + len(self.name.encode())) > most - _SIGNED_OVERHEAD_BYTES:
                raise MessageTooLargeError(
                    f"a reliable publish to a captured topic has {size} bytes with its topic and headers: at most "
                    f"{most - _SIGNED_OVERHEAD_BYTES} are allowed"
                )
        elif not audience.is_from_client:  # a client's message has the time among MQTT's fields
            with suppress(ValueError):
                dated = dated_headers(headers, parts.captures.clock.now_us())
                if len(self._data) + dated.size_bytes <= most - _SIGNED_OVERHEAD_BYTES:
                    headers = dated
        if self.is_gossiped:
            with suppress(ValueError):
                marked = with_marks(headers, parts.lanes.ignoring_gossip(audience, lanes))
                if len(self._data) + marked.size_bytes <= most:
                    return marked
            parts.log.context.counts["messages_dropped_no_room_for_readers"] += 1
        return headers
