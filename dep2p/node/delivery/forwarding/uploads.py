"""The author's side of store and forward: uploads lanes to a holder, and decides when to fall back to direct links.

Invariant: the holder has every unacknowledged message of a lane up to `UploadedLane.held`, so no upload leaves a hole.
That number is forgotten whenever a stream ends, and the author then asks before it uploads more.
"""

import logging
import math
from functools import partial
from itertools import islice
from typing import Final, Protocol

import trio

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.base.system.clocks import boot_s
from dep2p.errors import Dep2pError, MessageTooLargeError, ProtocolError, StreamClosedError
from dep2p.errors.outside_text import one_line
from dep2p.host.interface import Connection
from dep2p.node.delivery.forwarding.packing import Pages, first_to_go, pack_parcels
from dep2p.node.delivery.forwarding.upload_link import UploadLink
from dep2p.node.delivery.forwarding.uploaded_lane import UploadedLane, run_of
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.pubsub.access import author_id
from dep2p.protocols.delivery.lanes import lane_key
from dep2p.protocols.delivery.parcels import ADDRESSES_MAX, LaneReport, ParcelUpload
from dep2p.protocols.delivery.records import TopicRecord, decode_topic_record
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId, peer_id_bytes

_logger = logging.getLogger("dep2p.delivery")

STALL_S: Final = 15.0
"""A lane tries its own link when the reader has confirmed nothing through the holder for this long."""
_DIRECT_S: Final = 60.0
"""How long a lane stays on its own link after a stall, or after the holder's first refusal."""
_RETRY_S: Final = 1.0
_PATIENCE_S: Final = 0.3
"""How long a new upload waits for the previous upload to finish, so that lanes stay in step and share parcels."""
_UPLOADS_MAX: Final = 4


class HolderChoice(Protocol):
    """Chooses the member that holds an author's parcels."""

    def holder(self) -> Connection | None:
        """Return the connection to the current holder, if there is one."""
        ...

    def is_holder_expected(self) -> bool:
        """Whether a holder is expected to connect soon, so that lanes should wait instead of dialing their readers."""
        ...

    def needs_holder(self, lane: PeerSender, /) -> bool:
        """Whether a lane that was queued for upload still needs the holder; its reader may have reconnected."""
        ...

    def review(self) -> None:
        """Choose the holder again after a connection has opened or closed."""

    def confirmed(self, reader: PeerId) -> None:
        """Called when a valid cursor of this reader has arrived through the holder."""


class ParcelUploads:
    """Uploads the lanes that are given to `offer` or `route`, all to the same holder."""

    def __init__(self, log: MessageLog, choice: HolderChoice) -> None:
        context = self._context = log.context
        self._log = log
        self._choice = choice
        self._topology = context.gate.topology
        self._lanes: dict[str, UploadedLane] = {}
        self._due: dict[UploadedLane, None] = {}
        self._busy: set[UploadedLane] = set()
        self._links: list[UploadLink] = []
        self._idle: list[UploadLink] = []
        self._began: list[float] = []
        """When each running upload began."""
        self._failures = 0
        self._retry_s = -math.inf
        self._sleeper = Sleeper()

    def state(self, lane: PeerSender) -> UploadedLane:
        """Return a lane's upload state, which tracks what the holder has of it. The state is created on first use."""
        if not self.has(lane):
            self._lanes[lane.key] = UploadedLane(self._log, lane)
        state = self._lanes[lane.key]
        if state.numbering != lane.numbering:
            state.held, state.numbering = None, lane.numbering
        return state

    def has(self, lane: PeerSender) -> bool:
        """Whether a lane has an upload state, which `state` creates on first use."""
        return lane.key in self._lanes and self._lanes[lane.key].lane is lane

    def has_stalled(self, lane: PeerSender) -> bool:
        """Whether a lane has recently waited in vain for the holder, and therefore prefers its own link."""
        return trio.current_time() < self.state(lane).stalled_s + _DIRECT_S

    @property
    def is_failing(self) -> bool:
        """Whether the last upload has failed."""
        return bool(self._failures)

    # For the log

    def offer(self, lane: PeerSender) -> None:
        """Schedule an upload of a lane's messages that the holder lacks. A lane with its own link is skipped."""
        self._due[self.state(lane)] = None
        self._sleeper.wake()

    def route(self, lane: PeerSender) -> None:
        """Switch a lane to the holder: end its own link and schedule an upload, unless it still needs that link."""
        if lane.link is not None:
            if self.has_stalled(lane) or lane.receiver.waiting_for_programs or self._is_direct(self.state(lane)):
                return
            lane.link.end(StreamClosedError("the holder forwards this lane"))
        self.offer(lane)

    def recall(self, lane: PeerSender) -> None:
        """Ask the holder to delete a lane's parcels after a drop or a move, and upload the rest again."""
        self._log.recalls.add(lane)
        self.state(lane).held = None  # so a page that was read before is not uploaded
        self.offer(lane)

    def is_held(self, lane: PeerSender) -> bool:
        """Whether the holder has all of a lane's publishes, and no confirmation from the reader is expected soon."""
        state = self.state(lane)
        is_complete = state.held is not None and state.held >= lane.last_topic_number and not self._is_direct(state)
        return is_complete and (state.is_absent or trio.current_time() > state.progress_s + _RETRY_S)

    def is_uploading(self, lane: PeerSender) -> bool:
        """Whether messages of a lane are on their way to the holder."""
        state = self.state(lane)
        is_pending = state in self._due or state in self._busy
        return is_pending and self._choice.holder() is not None and not self._failures

    async def until_direct(self, lane: PeerSender) -> None:
        """Wait while the holder delivers a lane's messages, until the lane is empty or needs its own link.

        The lane needs that link if there is no holder, or if the holder refuses the lane, fails or makes no progress.
        It also does once it is no longer routed through the holder, and the holder has delivered its part.
        """
        state = self.state(lane)
        state.progress_s = trio.current_time()
        lane.receiver.is_forwarded = not (state.is_absent or self._is_direct(state))
        while (first := state.lane.core.oldest) is not None and not self._is_direct(state):
            is_held, now = first.number <= (state.held or 0), trio.current_time()
            stall_s = state.progress_s + self._topology.timeout_s(STALL_S, 8)
            only_author_reaches = state.is_absent and self._log.is_connected(lane.peer)
            if is_held and (now >= stall_s or only_author_reaches):
                state.stalled_s = now
                break
            if not is_held:
                if not self._choice.needs_holder(lane):
                    break  # its route has changed meanwhile, so no upload would take the rest
                state.progress_s = now
                self.offer(lane)  # the message before it may have been one that the holder does not take
            with trio.move_on_at(stall_s if is_held else now + _RETRY_S):
                await state.sleeper.wait()
        lane.receiver.is_forwarded &= first is None

    def _is_direct(self, state: UploadedLane) -> bool:
        first, holder = state.lane.core.oldest, self._choice.holder()
        if first is None or trio.current_time() < state.direct_until_s or self._failures:
            return True
        if holder is None:
            return not (run_of(first.head, first.body) and self._choice.is_holder_expected())
        return self._record_for(holder.peer, first) is None

    def _record_for(self, holder: PeerId, message: Receipt) -> TopicRecord | None:
        """Decode a message for an upload. Returns None if it cannot be forwarded, or ``holder`` may not read it."""
        if message.head or not self._context.gate.rights.allows(holder, RightKind.SUBSCRIBE, message.topic):
            return None
        record = decode_topic_record(message.body)
        return record if record.run and record.served is None else None

    # Uploads

    async def run(self) -> None:
        """Upload the lanes' new messages to the holder, until cancelled."""
        ends = self._topology.subscribe(self.review), self._context.gate.subscribe_verified(self.review)
        try:
            self.review()
            while True:
                with trio.move_on_at(self._start_upload()):
                    await self._sleeper.wait()
        finally:
            for end in ends:
                end()

    def review(self, _cause: object = None) -> None:
        """Choose the holder again, end the upload streams on other connections, and wake the waiting lanes."""
        self._choice.review()
        holder = self._choice.holder()
        for each in [each for each in self._links if each.link.connection is not holder]:
            each.link.end(StreamClosedError("the author has another connection to a holder"), abort=True)
        if holder is None:
            self._failures, self._retry_s = 0, -math.inf
        self._wake_all()

    def _wake_all(self) -> None:
        self._sleeper.wake()
        for each in self._lanes.values():
            each.sleeper.wake()

    def _start_upload(self) -> float:
        """Start an upload if one is due, and return when to check again."""
        holder, now = self._choice.holder(), trio.current_time()
        if self._failures and now >= self._retry_s and not self._began:
            self._due |= dict.fromkeys(islice(self._lanes.values(), 1))  # its question shows whether the holder is back
        lanes = list(islice((each for each in self._due if each not in self._busy), ADDRESSES_MAX))
        has_work = bool(lanes) or now < self._retry_s
        if holder is None or len(self._began) >= _UPLOADS_MAX or not has_work:
            return math.inf
        if now < (start_s := max(self._retry_s, max(self._began, default=-math.inf) + _PATIENCE_S)):
            return start_s
        for each in lanes:
            del self._due[each]
        self._busy.update(lanes)
        self._began.append(now)
        self._context.start(partial(self._upload, holder, lanes, now))
        return now + _PATIENCE_S if self._due else math.inf

    async def _upload(self, holder: Connection, lanes: list[UploadedLane], began_s: float) -> None:
        try:
            await self._exchange(holder, lanes)
        except Dep2pError:
            self._context.counts["uploads_failed"] += 1
            self._due |= dict.fromkeys(lanes)
            if holder is self._choice.holder():
                self._failures += 1
                self._retry_s = trio.current_time() + _RETRY_S * 2 ** min(self._failures - 1, 12)
                self._wake_all()
        finally:
            self._busy.difference_update(lanes)
            self._began.remove(began_s)
            self._sleeper.wake()

    async def _exchange(self, holder: Connection, lanes: list[UploadedLane]) -> None:
        """Perform one upload for ``lanes``: ask the holder which messages it has, or else send the next parcels.

        Pending requests to delete parcels are sent first. Lanes that are put off until a later upload are removed from
        ``lanes``.
        """
        if recalled := [each for each in lanes if self._log.recalls.is_due(each.lane)]:
            await self._recall(holder, recalled)
        ready = [each for each in lanes if self._failures or self._may_upload(each)]
        asked = [each for each in ready if self._must_ask(each)]
        pages = {} if asked else await self._pages(holder.peer, ready)
        chosen = first_to_go(pages)
        if not (asked or chosen):
            return
        if not asked:
            self._busy.difference_update(each for each in lanes if each not in chosen)
            self._due |= {each: None for each in pages if each not in chosen}
            lanes[:] = chosen
            self._sleeper.wake()
        link = self._idle.pop() if self._idle else await self._open(holder)
        ttls_s = [each.ttl_s for page in chosen.values() for each, its in page if each.ttl_s and its.ttl_is_deadline]
        packed_s = await link.holders_time_s(min(ttls_s)) if ttls_s else None
        # A reader may have returned while the pages were read or the stream was opened.
        chosen = {each: page for each, page in chosen.items() if each.held is not None and self._may_upload(each)}
        try:
            parcels, last = pack_parcels(self._log, chosen)
            for each, number in last.items():
                each.upload, each.upload_until = link.link, number
                self._log.recalls.note_upload(each.lane, holder.peer)
            questions = [(peer_id_bytes(each.lane.peer), each.lane.lane) for each in asked]
            try:
                reports = await link.request(ParcelUpload(parcels, questions, packed_s=packed_s))
            except MessageTooLargeError as error:
                reports = []  # these lanes count as refused, so that the author's others go on
                self._context.counts["uploads_refused_too_large"] += 1
                _logger.warning("a hub holds neither a reliable message nor those behind it: %s", one_line(str(error)))
            await self._take_answer(link, reports, asked, last)
        finally:
            for each in chosen:
                each.upload = None
            if link.link.error is None:
                self._idle.append(link)
        self._failures = 0
        self._due |= {each: None for each in lanes if (each.held or 0) < each.lane.last_topic_number}

    async def _recall(self, holder: Connection, lanes: list[UploadedLane]) -> None:
        link = self._idle.pop() if self._idle else await self._open(holder)
        asked = [(peer_id_bytes(each.lane.peer), each.lane.lane) for each in lanes]
        reports = await link.request(ParcelUpload([], asked, is_recall=True))
        self._idle.append(link)
        forgotten = {lane_key(author_id(each.member), each.lane) for each in reports if each.is_forgotten}
        for each in lanes:
            each.held = None
            self._log.recalls.answered(each.lane, holder.peer, has_forgotten=each.lane.key in forgotten)

    def _may_upload(self, state: UploadedLane) -> bool:
        is_refused = trio.current_time() < state.direct_until_s
        return state.lane.link is None and not is_refused and self._choice.needs_holder(state.lane)

    def _must_ask(self, state: UploadedLane) -> bool:
        """Whether the author must ask the holder about a lane before it uploads.

        The holder may already have part of the lane, or a cursor that confirms messages which are listed as lost.
        """
        first = state.lane.core.oldest
        if state.held is None and not self._context.gaps.has(state.lane.peer):
            if not (state.lane.backlog if first is None else first.tries or first.is_restored):
                state.held = 0
        return state.held is None or bool(self._failures)

    async def _pages(self, holder: PeerId, lanes: list[UploadedLane]) -> Pages:
        pages: Pages = {}
        for state in lanes:
            for each in await state.lane.read(state.held or 0):
                if (record := self._record_for(holder, each)) is None:
                    break
                pages.setdefault(state, []).append((each, record))
        return pages

    async def _take_answer(
        self, link: UploadLink, reports: list[LaneReport], asked: list[UploadedLane], last: dict[UploadedLane, int]
    ) -> None:
        by_key = {lane_key(author_id(each.member), each.lane): each for each in reports}
        for state in (*asked, *last):
            state.lane.resume_expiry()
            if (report := by_key.get(state.lane.key)) is None or report.is_refused:
                state.held, state.direct_until_s = None, trio.current_time() + _DIRECT_S * 2**state.refusals
                state.refusals = min(state.refusals + 1, 6)
            else:
                if state not in asked:
                    state.refusals = 0
                if (first := state.lane.core.oldest) is not None and first.number > (state.held or 0):
                    state.progress_s = trio.current_time()
                held = last[state] if state in last else await state.checked(*report.held or (b"", 0))
                is_valid = link.link.error is None and (state in asked or state.held is not None)
                state.held, state.is_absent = held if is_valid else None, report.is_absent
                state.lane.receiver.is_forwarded &= not report.is_absent
            state.sleeper.wake()

    async def _open(self, holder: Connection) -> UploadLink:
        context, opened_s = self._context, boot_s()
        stream = await holder.open_stream(context.upload_protocol, timeout_s=context.limits.stream_open_timeout_s)
        self._links.append(made := UploadLink(context, stream, self._on_report, self._on_end, opened_s))
        made.link.start()
        context.start(made.link.run)
        self.review()
        return made

    def _on_report(self, report: LaneReport) -> None:
        if report.cursor and (lane := self._log.lanes.get(lane_key(author_id(report.member), report.lane))):
            state = self.state(lane)
            try:
                state.take_cursor(report.cursor)
            except ProtocolError:  # one reader must not end the link that serves all
                self._context.counts["cursors_malformed"] += 1
            else:
                state.is_absent = False
                self._choice.confirmed(lane.peer)

    def _on_end(self, link: UploadLink) -> None:
        """Forget what the holder has when a stream ends, because a new or restarted holder may have less."""
        self._links.remove(link)
        self._idle = [each for each in self._idle if each is not link]
        for each in self._lanes.values():
            each.held = None
        self._due |= {each: None for each in self._lanes.values() if each.lane.backlog}
        self._choice.review()
        self._wake_all()
