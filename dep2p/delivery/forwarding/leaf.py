"""The leaf's part: uploads its lanes to its hub, and decides when a lane must reach its reader by a link of its own."""

import math
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Final

import trio

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.delivery.forwarding.packing import Pages, first_to_go, pack_parcels
from dep2p.delivery.forwarding.upload_link import UploadLink
from dep2p.delivery.forwarding.uploaded_lane import UploadedLane, run_of
from dep2p.delivery.log import MessageLog
from dep2p.delivery.previous_release.inferred_readers import InferredReaders
from dep2p.delivery.receipts import Receipt
from dep2p.delivery.sender import PeerSender
from dep2p.errors import Dep2pError, ProtocolError, StreamClosedError
from dep2p.host.interface import Connection
from dep2p.protocols.delivery.lanes import JOB_LANES, lane_key
from dep2p.protocols.delivery.parcels import ADDRESSES_MAX, LaneReport, ParcelUpload
from dep2p.protocols.delivery.records import TopicRecord, decode_topic_record
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.lookups import QUERIES_MAX
from dep2p.protocols.rights.right_set import RightKind
from dep2p.pubsub.access import author_id
from dep2p.realm.membership import Membership
from dep2p.types import PeerId, peer_id_bytes

_NOTE: Final = "hub"
_STALL_S: Final = 15.0
"""A lane tries its own link when the hub has held its messages for so long without a result."""
_DIRECT_S: Final = 60.0
"""How long a lane at first avoids a hub that has refused it, and keeps the link that a stall has opened."""
_RETRY_S: Final = 1.0
_PATIENCE_S: Final = 0.3
"""Lanes wait so long for another upload to end. They stay in step that way, and so share their messages."""
_WAKING_S: Final = 4.0
"""A leaf that stops within this time spends no bytes on learning about its readers."""
_LOOKUPS_MAX: Final = QUERIES_MAX // 4
_UPLOADS_MAX: Final = 4


class LeafUploads:
    """A `LaneUploads`."""

    def __init__(self, log: MessageLog, known: InferredReaders, membership: Membership) -> None:
        context = self._context = log.context
        self._log = log
        self._known = known
        self._membership = membership
        self._looked_up: set[PeerId] = set()
        self._topology = context.gate.topology
        self._own = context.gate.rights.own
        self._run = b""
        """Empty while the hub is the only reader, which a lane's own link serves at half the cost."""
        self._lanes: dict[str, UploadedLane] = {}
        self._due: dict[UploadedLane, None] = {}
        self._busy: set[UploadedLane] = set()
        self._links: list[UploadLink] = []
        self._idle: list[UploadLink] = []
        self._began: list[float] = []
        """When each running upload began."""
        self._failures = 0
        self._started_s = trio.current_time()
        self._retry_s = -math.inf
        self._sleeper = Sleeper()

    def _hub(self) -> Connection | None:
        hubs = self._topology.hubs()
        connection = self._context.gate.verified_connection(hubs[0]) if hubs else None
        return connection if connection is not None and self._context.has_lanes(connection) else None

    def _state(self, lane: PeerSender) -> UploadedLane:
        state = self._lanes.get(lane.key)
        if state is None or state.lane is not lane:
            state = self._lanes[lane.key] = UploadedLane(self._log, lane)
            if lane.link is None and (first := state.first) is not None and first.is_restored:
                lane.pause_expiry(_STALL_S)
        return state

    # For the log

    def run_for(self, lanes: Sequence[PeerSender]) -> bytes:
        """See `LaneUploads`."""
        if not self._run:
            hub = self._context.notes.get(_NOTE, b"").decode()
            if not hub or all(each.peer in (hub, self._own) for each in lanes):
                return b""
        renewed = [each for each in lanes if each.core.next_number == 1 and each.peer != self._own]
        for each in renewed:
            self._state(each).held = None
        if renewed or not self._run:
            self._run = self._context.new_epoch()
        return self._run

    def reaches(self, peer: PeerId) -> bool:
        """See `LaneUploads`."""
        is_refused = any(self._state(each).direct_until_s > -math.inf for each in self._log.lanes_of(peer))
        is_connected = self._context.gate.verified_connection(peer) is not None
        return not (is_refused or is_connected or self._failures) and self._hub() is not None

    def added(self, lane: PeerSender) -> None:
        """See `LaneUploads`."""
        if lane.link is not None and not self._run:
            return
        state = self._state(lane)
        if lane.link is not None:
            if trio.current_time() < state.stalled_s + _DIRECT_S or lane.waiting_for_programs or self._is_direct(state):
                return
            lane.link.end(StreamClosedError("the hub forwards this lane"))
        if not self._run and (first := state.first) is not None and run_of(first.head, first.body):
            self._run = self._context.new_epoch()  # new messages must not wait behind those of an earlier run
        if self._run:
            self._due[state] = None
            self._sleeper.wake()

    def paged_in(self, lane: PeerSender) -> None:
        """See `LaneUploads`."""
        self._state(lane).confirm()

    def is_held(self, lane: PeerSender) -> bool:
        """See `LaneUploads`."""
        state = self._state(lane)
        is_complete = state.held is not None and state.held >= lane.last_topic_number and not self._is_direct(state)
        return is_complete and (state.is_absent or trio.current_time() > state.progress_s + _RETRY_S)

    def is_uploading(self, lane: PeerSender) -> bool:
        """See `LaneUploads`."""
        state = self._state(lane)
        return (state in self._due or state in self._busy) and self._hub() is not None and not self._failures

    async def until_direct(self, lane: PeerSender) -> None:
        """See `LaneUploads`."""
        state = self._state(lane)
        state.progress_s = trio.current_time()
        lane.is_forwarded = not (state.is_absent or self._is_direct(state))
        self.added(lane)
        while (first := state.first) is not None and not self._is_direct(state):
            is_held, now = first.number <= (state.held or 0), trio.current_time()
            stall_s = state.progress_s + self._topology.timeout_s(_STALL_S, 8)
            if is_held and (now >= stall_s or (state.is_absent and self._log.is_connected(lane.peer))):
                state.stalled_s = now
                break
            if not is_held:
                state.progress_s = now
                self.added(lane)  # the message before it may have been one that the hub does not take
            with trio.move_on_at(stall_s if is_held else now + _RETRY_S):
                await state.sleeper.wait()
        lane.is_forwarded &= first is None

    def _is_direct(self, state: UploadedLane) -> bool:
        first, hub = state.first, self._hub()
        if first is None or trio.current_time() < state.direct_until_s or self._failures:
            return True
        if hub is None:
            is_old = any(map(self._context.gate.verified_connection, self._topology.hubs()))
            is_starting = trio.current_time() < self._started_s + _RETRY_S
            return is_old or not (run_of(first.head, first.body) and (is_starting or self._topology.expects_hub()))
        return self._record_for(hub.peer, first) is None

    def _record_for(self, hub: PeerId, message: Receipt) -> TopicRecord | None:
        """Return a message's record if the hub may see it."""
        if message.head or not self._context.gate.rights.allows(hub, RightKind.SUBSCRIBE, message.topic):
            return None
        if message.lane in JOB_LANES and self._known.is_old(hub):
            return None
        record = decode_topic_record(message.body)
        return record if record.run and record.served is None else None

    # Uploads

    async def run(self) -> None:
        """Serve until cancelled."""
        ends = self._topology.subscribe(self._review_hub), self._context.gate.subscribe_verified(self._review_hub)
        try:
            self._review_hub(None)
            while True:
                with trio.move_on_at(self._start_upload()):
                    await self._sleeper.wait()
        finally:
            for end in ends:
                end()

    def _review_hub(self, _cause: object) -> None:
        hub = self._hub()
        for each in [each for each in self._links if each.link.connection is not hub]:
            each.link.end(StreamClosedError("the leaf has another connection to a hub"), abort=True)
        if hub is None:
            self._failures, self._retry_s = 0, -math.inf
        elif not self._failures:
            self._context.note(_NOTE, hub.peer.encode())
        self._wake_all()

    def _wake_all(self) -> None:
        self._sleeper.wake()
        for each in self._lanes.values():
            each.sleeper.wake()

    def _start_upload(self) -> float:
        """Start one if it is due, and return when to look again."""
        hub, now = self._hub(), trio.current_time()
        if self._failures and now >= self._retry_s and not self._began:
            self._due |= dict.fromkeys(islice(self._lanes.values(), 1))  # its question shows whether the hub is back
        lanes = list(islice((each for each in self._due if each not in self._busy), ADDRESSES_MAX))
        if hub is None or len(self._began) >= _UPLOADS_MAX or not (lanes or now < self._retry_s):
            return math.inf
        if now < (start_s := max(self._retry_s, max(self._began, default=-math.inf) + _PATIENCE_S)):
            return start_s
        for each in lanes:
            del self._due[each]
        self._busy.update(lanes)
        self._began.append(now)
        self._context.start(partial(self._upload, hub, lanes, now))
        return now + _PATIENCE_S if self._due else math.inf

    async def _upload(self, hub: Connection, lanes: list[UploadedLane], began_s: float) -> None:
        try:
            await self._exchange(hub, lanes)
        except Dep2pError:
            self._context.counts["uploads_failed"] += 1
            self._due |= dict.fromkeys(lanes)
            if hub is self._hub():
                self._failures += 1
                self._retry_s = trio.current_time() + _RETRY_S * 2 ** min(self._failures - 1, 12)
                self._wake_all()
        finally:
            self._busy.difference_update(lanes)
            self._began.remove(began_s)
            self._sleeper.wake()

    async def _exchange(self, hub: Connection, lanes: list[UploadedLane]) -> None:
        """Make one request. Removes from ``lanes`` those that another upload may take meanwhile."""
        now = trio.current_time()
        ready = [each for each in lanes if self._failures or (each.lane.link is None and now >= each.direct_until_s)]
        asked = [each for each in ready if self._must_ask(each)]
        pages = {} if asked else await self._pages(hub.peer, ready)
        chosen = first_to_go(pages)
        if not (asked or chosen):
            return
        if not asked:
            self._busy.difference_update(each for each in lanes if each not in chosen)
            self._due |= {each: None for each in pages if each not in chosen}
            lanes[:] = chosen
            self._sleeper.wake()
        link = self._idle.pop() if self._idle else await self._open(hub)
        try:
            parcels, last = pack_parcels(
                self._log, {each: page for each, page in chosen.items() if each.held is not None}
            )
            questions = [(peer_id_bytes(each.lane.peer), each.lane.lane) for each in asked]
            await self._take_answer(link, await link.request(ParcelUpload(parcels, questions)), asked, last)
        finally:
            if link.link.error is None:
                self._idle.append(link)
        self._failures = 0
        self._due |= {each: None for each in lanes if (each.held or 0) < each.lane.last_topic_number}

    def _must_ask(self, state: UploadedLane) -> bool:
        """Whether the hub may hold some of a lane already, or a cursor for messages that count as lost."""
        first = state.first
        if state.held is None and not self._context.gaps.has(state.lane.peer):
            if not (state.lane.backlog if first is None else first.tries or first.is_restored):
                state.held = 0
        return state.held is None or bool(self._failures)

    async def _pages(self, hub: PeerId, lanes: list[UploadedLane]) -> Pages:
        pages: Pages = {}
        for state in lanes:
            for each in await state.lane.read(state.held or 0):
                if (record := self._record_for(hub, each)) is None:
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
                if (first := state.first) is not None and first.number > (state.held or 0):
                    state.progress_s = trio.current_time()
                held = last[state] if state in last else await state.checked(*report.held or (b"", 0))
                is_valid = link.link.error is None and (state in asked or state.held is not None)
                state.held, state.is_absent = held if is_valid else None, report.is_absent
                state.lane.is_forwarded &= not report.is_absent
            state.sleeper.wake()

    async def _open(self, hub: Connection) -> UploadLink:
        context = self._context
        stream = await hub.open_stream(context.upload_protocol, timeout_s=context.limits.stream_open_timeout_s)
        self._links.append(made := UploadLink(context, stream, self._on_report, self._on_end))
        made.link.start()
        context.start(made.link.run)
        self._review_hub(None)
        return made

    def _on_report(self, report: LaneReport) -> None:
        if report.cursor and (lane := self._log.lanes.get(lane_key(author_id(report.member), report.lane))):
            state = self._state(lane)
            try:
                state.take_cursor(report.cursor)
            except ProtocolError:  # one reader must not end the link that serves all
                self._context.counts["cursors_malformed"] += 1
            else:
                state.is_absent = False
                self._known.note_lanes(lane.peer)
                self._learn_about(lane.peer)

    def _learn_about(self, reader: PeerId) -> None:
        """Fetch a reader's address and certificate, without which this leaf could not serve it when the hub fails."""
        if reader not in self._looked_up and len(self._looked_up) < _LOOKUPS_MAX:
            self._looked_up.add(reader)
            self._context.start(partial(self._look_up, reader))
        elif trio.current_time() > self._started_s + _WAKING_S and self._context.gate.rights.of(reader) is None:
            self._membership.admission.want([reader])

    async def _look_up(self, reader: PeerId) -> None:
        await trio.sleep_until(self._started_s + _WAKING_S)
        if not self._log.is_connected(reader):
            await self._membership.look_up(MemberQuery("peer", reader))

    def _on_end(self, link: UploadLink) -> None:
        """The next hub, or the next run of this one, may hold less."""
        self._links.remove(link)
        self._idle = [each for each in self._idle if each is not link]
        for each in self._lanes.values():
            each.held = None
        self._due |= {each: None for each in self._lanes.values() if each.lane.backlog}
        self._wake_all()
