"""The holder's side of store and forward: keeps parcels until their readers have them, and returns their cursors."""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from msgspec import msgpack

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.base.system.clocks import boot_s
from dep2p.errors import Dep2pError, ErrorCode, ProtocolError, StreamClosedError
from dep2p.host.interface import ByteStream
from dep2p.node.delivery.dated_notes import DatedNotes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.log.record_entry import RecordEntry
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.pubsub.access import author_id
from dep2p.node.realm.interface import MemberEvent
from dep2p.node.realm.links.pull_link import LinkCalls, SessionLink
from dep2p.node.realm.membership import Membership
from dep2p.protocols.delivery.lanes import CLIENT_LANE, JOB_LANES, PARCEL_LANES, lane_key
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.parcels import (
    SIGNATURE_BYTES,
    LaneReport,
    Parcel,
    ParcelUpload,
    decode_upload,
    decoded,
    forwarding_frame,
)
from dep2p.protocols.delivery.records import TopicRecord, decode_topic_record
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.wire.frame import Frame, FrameType
from dep2p.protocols.wire.levels import DEADLINES
from dep2p.types import PeerId, peer_id_bytes

_LINKS_MAX: Final = 16
_CURSOR_S: Final = 0.1
"""How long the response to a one-message upload waits to include the readers' cursors, which saves two packets."""
_SMALL_CURSOR_BYTES: Final = 512

_Lane = tuple[PeerId, int]
"""Identifies one of an author's lanes, by the reader's peer id and the lane's number."""


class _AuthorLink:
    """The holder's end of an upload stream. The author must await each response before it sends the next upload."""

    def __init__(self, log: MessageLog, stream: ByteStream) -> None:
        self.uploads: deque[Frame] = deque()
        self.sleeper = Sleeper()
        self.answering: dict[_Lane, LaneReport] = {}
        self.due: dict[_Lane, LaneReport] = {}
        """The reports to send to the author. Only each lane's latest is kept, so a slow author builds no backlog."""
        calls = LinkCalls(self._collect, self._on_frames, lambda _link, _error: self.sleeper.wake())
        self.link: SessionLink = log.context.make_link(stream, calls)

    def _on_frames(self, _link: SessionLink, frames: list[Frame]) -> None:
        if len(uploads := [each for each in frames if each.type != FrameType.CLOCK]) < len(frames):
            self.send_clock()
        self.uploads += uploads
        if len(self.uploads) > 1:
            raise ProtocolError("an upload came before the answer to the last one")
        self.sleeper.wake()

    def send_clock(self) -> None:
        with suppress(StreamClosedError):
            self.link.out.put_urgent(forwarding_frame(FrameType.CLOCK, boot_s()))

    def _collect(self, _bytes_max: int) -> list[bytes]:
        due, self.due = self.due, {}
        return [forwarding_frame(FrameType.NOTIFY, [each]) for each in due.values()]

    def answer(self) -> None:
        reports, self.answering = list(self.answering.values()), {}
        with suppress(StreamClosedError):
            for each in reports:
                if len(each.cursor) > _SMALL_CURSOR_BYTES:  # together they could exceed a frame
                    self.link.out.put_urgent(forwarding_frame(FrameType.NOTIFY, [each]))
                    each.cursor = b""
            self.link.out.put_urgent(forwarding_frame(FrameType.RESPONSE, reports))


class ParcelKeeper:
    """Stores other authors' parcels in this node's log. It skips no parcel of a lane, so readers get them in order."""

    def __init__(self, log: MessageLog, membership: Membership) -> None:
        self._log = log
        self._context = log.context
        self._membership = membership
        self._rights = membership.rights
        self._held = DatedNotes(log.context, "held ")
        self._cursors = DatedNotes(log.context, "cursor ")
        self._links: dict[PeerId, list[_AuthorLink]] = {}
        self._failing: set[PeerId] = set()
        self._given_way: set[PeerId] = set()
        """The readers whose parcels have made room. They get no more until they are back, or authors would upload the
        same backlog at each start."""
        membership.subscribe(self._on_member)

    def _on_member(self, event: MemberEvent) -> None:
        if event.peer in self._given_way and self._membership.topology.is_reachable(event.peer):
            self._given_way.remove(event.peer)

    # Authors

    async def serve(self, stream: ByteStream) -> None:
        """Store the parcels that an author uploads on ``stream``, and answer each upload, until the stream ends."""
        links = self._links.setdefault(author := stream.connection.peer, [])
        if len(links) >= _LINKS_MAX:
            stream.reset()
            return
        links.append(inlet := _AuthorLink(self._log, stream))
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._answer_all, inlet)
                (inlet.link.start if self._membership.is_verified(stream.connection) else inlet.link.lose_membership)()
                if inlet.link.level >= DEADLINES:
                    inlet.send_clock()
                await inlet.link.run()
            if isinstance(error := inlet.link.error, ProtocolError) and error.code == ErrorCode.MESSAGE_TOO_LARGE:
                self._context.counts["parcels_refused_too_large"] += 1
        finally:
            links.remove(inlet)
            if not links:
                del self._links[author]

    async def _answer_all(self, inlet: _AuthorLink) -> None:
        try:
            while inlet.link.error is None:
                await (self._answer(inlet, inlet.uploads.popleft()) if inlet.uploads else inlet.sleeper.wait())
        except ProtocolError as error:
            inlet.link.violate(error)

    async def _answer(self, inlet: _AuthorLink, frame: Frame) -> None:
        author, reports = inlet.link.peer, inlet.answering
        upload, parcels = decode_upload(frame, self._context.zstd_for(inlet.link.connection))
        held_bytes_max = self._log.bounds.held_bytes_max()
        for reader, lane in [*upload.asked, *((one.reader, one.lane) for each in parcels for one in each.addresses)]:
            peer = author_id(reader)
            is_absent = not self._membership.topology.is_reachable(peer)
            lacks_room = peer in self._given_way or self._held_bytes(peer) >= held_bytes_max
            self._context.counts["parcels_refused_full"] += lacks_room
            is_refused = lacks_room or not self._serves(peer)
            reports[peer, lane] = LaneReport(reader, lane, is_absent=is_absent, is_refused=is_refused)
        for reader, lane in upload.asked:
            report, key = reports[author_id(reader), lane], _key(author_id(reader), author, lane)
            if upload.is_recall:
                report.is_forgotten = await self._forget(author, author_id(reader), lane)
            report.cursor = self._cursors.get(key)
            report.held = msgpack.decode(self._held.get(key) or b"\x92\xc4\x00\x00", type=tuple[bytes, int])
        try:
            entries = await self._store(author, reports, upload, parcels)
        except Dep2pError:
            entries = []
            for report in reports.values():
                report.is_refused = True
        if len(entries) == len(parcels) == 1 == len(parcels[0].records):
            with trio.move_on_after(_CURSOR_S):
                for held, receipt in entries[0].kept:
                    if held.backlog == 1 and self._log.is_connected(held.peer):
                        await receipt.until_ended()
        inlet.answer()

    async def _forget(self, author: PeerId, reader: PeerId, number: int) -> bool:
        """Delete the held parcels of the lane ``number`` from ``author`` to ``reader``.

        Returns True if none can still be delivered: there were none, or the deletion is committed and no link to the
        reader is open.
        """
        lane = self._log.lanes.get(lane_key(reader, PARCEL_LANES[number == CLIENT_LANE]))
        if lane is None:
            return True

        def is_recalled(held: Receipt) -> bool:
            record = decode_topic_record(held.body)
            addresses = decoded(record.data[SIGNATURE_BYTES:], Parcel).addresses if record.author == author else ()
            return any((author_id(each.reader), each.lane) == (reader, number) for each in addresses)

        self._held.remove(_key(reader, author, number))
        await self._log.sweep(lane, lane.core.next_number, lambda page: list(filter(is_recalled, page)))
        return await self._context.journal.commit() and lane.link is None

    def _serves(self, reader: PeerId) -> bool:
        is_listed = reader == self._rights.own or self._membership.member(reader) is not None
        # Without a ledger, a member that this node has never met is listed for only a day of its absence.
        return (is_listed or self._membership.topology.is_expected_back(reader)) and reader not in self._failing

    def _held_bytes(self, reader: PeerId) -> int:
        return sum(each.backlog_bytes for each in self._log.lanes_of(reader) if each.lane in PARCEL_LANES)

    async def _store(
        self, author: PeerId, reports: dict[_Lane, LaneReport], upload: ParcelUpload, parcels: list[Parcel]
    ) -> list[RecordEntry]:
        """Append an upload's parcels to their readers' lanes, await the commit, and return the outbox entries.

        A lane whose author or reader lacks the right to a topic is marked as refused in ``reports``. Raises StoreError,
        and the errors of `LogAppender.append`.
        """
        entries, last, allows = list[RecordEntry](), dict[_Lane, tuple[bytes, int]](), self._rights.allows
        for data, parcel in zip(upload.parcels, parcels, strict=True):
            topics, lanes = {each.topic for each in parcel.records}, list[PeerSender]()
            may_publish = all(allows(author, RightKind.PUBLISH, topic) for topic in topics)
            for address in parcel.addresses:
                report = reports[lane := (reader := author_id(address.reader), address.lane)]
                report.is_refused |= not (
                    may_publish and all(allows(reader, RightKind.SUBSCRIBE, one) for one in topics)
                )
                if not report.is_refused:
                    lanes.append(self._log.lane(reader, PARCEL_LANES[address.lane == CLIENT_LANE]))
                    last[lane] = parcel.records[-1].run, address.first + len(parcel.records) - 1
            record = TopicRecord(parcel.records[0].topic, parcel.records[0].seqno, b"", data, author=author)
            record.is_timed, packed_s = bool(parcel.deadlines_ms), None
            if record.is_timed and upload.packed_s is not None:
                self._context.ages.note_sleep()
                packed_s = trio.current_time() - min(max(0.0, boot_s() - upload.packed_s), parcel.ttl_s)
            entries.append(_ParcelEntry(record, parcel.ttl_s, partial(_same, lanes), packed_s))
            await self._log.appender.append(entries[-1], wait=False)
        for each in entries:
            await each.stored()
        for (reader, number), place in last.items():
            if not reports[reader, number].is_refused:
                self._held.set(_key(reader, author, number), msgpack.encode(place))
        self._context.counts["parcels_stored"] += len(entries)
        return entries

    # Readers

    def topics_of(self, body: bytes) -> set[str]:
        """Return the topics of the messages in a held parcel, given the parcel's body in the outbox."""
        return {each.topic for each in decoded(decode_topic_record(body).data[SIGNATURE_BYTES:], Parcel).records}

    def on_cursor(self, reader: PeerId, frame: Frame) -> None:
        """Store the signed cursors in a reader's frame, and pass them on to connected authors. Raises ProtocolError."""
        for each in decoded(frame.payload, list[LaneReport]):
            author, lane = author_id(each.member), (reader, each.lane)
            links, key = self._links.get(author, []), _key(reader, author, each.lane)
            if not (links or self._held.get(key) or self._membership.member(author)):
                continue
            self._cursors.set(key, each.cursor)
            if answering := [one.answering[lane] for one in links if lane in one.answering]:
                answering[-1].cursor = each.cursor
            elif links:
                links[-1].due[lane] = LaneReport(peer_id_bytes(reader), each.lane, each.cursor)
                links[-1].link.wake()

    def on_failure(self, reader: PeerId) -> None:
        """Drop all parcels for a reader after one has failed, to keep their order. The authors upload them again."""
        if reader not in self._failing and self._context.start(partial(self._start_over, reader)):
            self._failing.add(reader)

    async def give_way(self, reader: PeerId) -> bool:
        """Drop all parcels for an absent reader to make room, and return whether that has happened.

        Their authors still have them. The oldest cannot go alone, since the reader takes a lane's messages in order.
        """
        if reader in self._failing:
            return False
        self._failing.add(reader)
        self._given_way.add(reader)
        self._context.counts["parcels_refused_full"] += 1
        await self._start_over(reader)
        return True

    async def _start_over(self, reader: PeerId) -> None:
        for lane in self._log.lanes_of(reader):
            if lane.lane in PARCEL_LANES:
                await self._context.journal.flush()
                lane.drop_all(MessageOutcome(OutcomeCode.NO_ROOM, "an earlier parcel has failed"))
        for author, links in list(self._links.items()):
            for each in links if self._has_parcels(reader, author) else ():
                each.link.end(StreamClosedError("the holder has given up parcels"))  # so the author asks what is held
        self._held.remove_all(reader)
        self._failing.remove(reader)

    def _has_parcels(self, reader: PeerId, author: PeerId) -> bool:
        return any(self._held.get(_key(reader, author, lane)) for lane in range(JOB_LANES.stop))


class _ParcelEntry(RecordEntry):
    def may_skip(self, lane: PeerSender) -> bool:
        return False


def _same(lanes: Sequence[PeerSender], _topic: str) -> list[PeerSender]:
    return list(dict.fromkeys(lanes))


def _key(reader: PeerId, author: PeerId, lane: int) -> str:
    return f"{reader} {author} {lane}"
