"""The answering end of a link: request handlers in worker tasks, notify handlers one after the other."""

import logging
from collections.abc import Iterable
from contextvars import copy_context
from functools import partial
from itertools import takewhile
from typing import Final

import trio

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.coroutines import final_result
from dep2p.base.concurrency.latch import Latch
from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.base.encoding.responses import answer_headers
from dep2p.base.handler_path import handler_failures
from dep2p.errors import Dep2pError, ErrorCode, NotMemberError, StreamClosedError
from dep2p.errors.closed_connection import is_connection_lost
from dep2p.errors.outside_text import one_line
from dep2p.errors.size_advice import raise_node_limit
from dep2p.host.interface import ByteStream
from dep2p.node.messaging.context import MessagingContext
from dep2p.node.messaging.handlers import Registry, RequestWork, start_waiting
from dep2p.node.messaging.trace_events import TracedCall, trace_notify
from dep2p.node.messaging.worker_pool import Workers, restore_context
from dep2p.node.realm.links.link import NOTIFY_TYPES, PAUSED_BY_INBOX, FrameCap, Link
from dep2p.node.realm.links.loss import short_reason
from dep2p.node.tracing.event_log import TraceLog
from dep2p.protocols.fairness.turns import UNITS_PER_TURN
from dep2p.protocols.messaging.admission import PeerLoad, Refusal
from dep2p.protocols.messaging.answers import OWN_PREFIX
from dep2p.protocols.messaging.incoming import Notification
from dep2p.protocols.messaging.notify import NotifyInbox, notifies_in
from dep2p.protocols.messaging.request import Abandon, Begin, Job, Responder, ResponderEffect
from dep2p.protocols.wire.compression import Compression
from dep2p.protocols.wire.frame import HEADER, HEADER_BYTES, HEADERS, VERSION, Frame, FrameType, encode_error
from dep2p.protocols.wire.headers import HeaderKey, HeaderMap, app_headers
from dep2p.protocols.wire.payload import (
    PayloadReader,
    compressed_body,
    encode_answer_headers,
    payload_bytes_max,
    plain_bytes_max,
    required_name,
)
from dep2p.types import Headers, RealmId

logger: logging.Logger = logging.getLogger("dep2p.messaging")

_SKIPPED_FRAMES: Final = {int(FrameType.REQUEST): 0, int(FrameType.NOTIFY): 0}
_RESPONSE: Final = int(FrameType.RESPONSE)
_URGENT_BYTES: Final = 16_384
_NOTIFIES_PER_STEP: Final = 128
"""Notifies after which a handler that never waits gives other tasks a turn."""
_EARLIER_SILENT_S: Final = 5.0
"""After this long without a notification, an earlier link stops blocking a later one. A request may keep it open."""
_NEVER: Final = float("inf")
_STALLED_LOOKS: Final = 4
"""How often, within ``Limits.answers_unread_timeout_s``, to check whether a peer is reading."""
_UNITS_PER_START: Final = 4
"""Units of a turn that starting a handler takes."""
_NOTIFY_BYTES_SHIFT: Final = 13
"""A large notify counts once more for each 8 KiB (a few compressed bytes can stand for a megabyte): 1 MiB a turn."""


class InboundLink(Link):
    """The link of a peer that sends us requests and notifies. Requests run side by side, notifies in their order."""

    def __init__(
        self,
        stream: ByteStream,
        context: MessagingContext,
        *,
        registry: Registry,
        workers: Workers,
        load: PeerLoad,
        nursery: trio.Nursery,
        links: Iterable["InboundLink"],
    ) -> None:
        """``nursery``: where the task of the notify handlers goes; the link ends before it does.
        ``links``: a live view of the realm's inbound links, the oldest first."""
        limits, zstd, fairness = context.limits, context.zstd_for(stream.connection), context.fairness
        cap = FrameCap(payload_bytes_max(limits), fairness.sizes, _SKIPPED_FRAMES)
        super().__init__(stream, context.gate, limits, context.counters, cap=cap, fairness=fairness)
        self.realm_id: RealmId = context.gate.realm_id
        self._turns = fairness
        self._ready: list[RequestWork] = []
        """Jobs that hold a slot and wait for the peer's turn."""
        self._held: list[RequestWork] = []
        """Jobs that wait until the peer reads its answers. They need no slot until then."""
        self._stalled_at = _NEVER
        """When to check next whether the peer is reading; never, while nothing waits for that."""
        self._stalled_looks = 0
        """Consecutive checks that found the peer not reading."""
        self._stalled_writes = (0, 0)
        self._nursery = nursery
        self._links = links
        self.finished: Latch = Latch()
        """Set when the link is over and its notifies are handled."""
        self.notifies_handled: trio.Event | None = None
        """Set when the task of the notify handlers has ended; None until a notify starts it."""
        self._notified_s = -_NEVER
        self._registry = registry
        self.workers: Workers = workers
        self._load = load
        self._timer = context.timer
        self._time = trio.lowlevel.current_clock().current_time  # saves a look-up of the run for each message
        self._plain_bytes_max = plain_bytes_max(limits)
        self._compression = None if zstd is None else Compression(zstd, limits.compress_bytes_min)
        payloads = PayloadReader(limits, zstd, self.size_guard)
        self.responder: Responder = Responder(
            payloads,
            registry.request_policies,
            load,
            default_timeout_s=limits.request_timeout_s,
            denial=partial(context.gate.rights.request_denial, self.peer),
        )
        self.inbox: NotifyInbox = NotifyInbox(
            payloads, items_max=limits.link_in_items_max, bytes_max=limits.link_in_bytes_max
        )
        self._works: dict[Job, RequestWork] = {}
        self._batch = 0
        self._half_closed = False
        self._notify_sleeper = Sleeper()
        self._inbox_closed = False
        self._has_notify_rate = limits.notifies_per_peer_per_s > 0
        self.trace_log: TraceLog | None = None

    # Frames

    def receive(self, frames: list[Frame]) -> None:
        now = self._time()
        is_one_request = len(frames) == 1 and frames[0][0] not in NOTIFY_TYPES
        if not is_one_request and (notifies := [frame for frame in frames if frame[0] in NOTIFY_TYPES]):
            self._receive_notifies(notifies, now)
            if len(notifies) == len(frames):
                return
            frames = [frame for frame in frames if frame[0] not in NOTIFY_TYPES]
        self._batch = len(frames)
        self._perform(self.responder.handle(frames, now))
        if self.responder.violation is not None:
            self.violate(self.responder.violation)

    def _perform(self, effects: list[ResponderEffect]) -> None:
        for effect in effects:
            if isinstance(effect, Begin):  # a class pattern of `match` takes ten times as long
                self._begin(effect.job)
            elif isinstance(effect, Abandon):
                self._abandon(effect.job)
            elif self.error is None:
                self.out.put((effect.frame,), len(effect.frame))

    def _begin(self, job: Job) -> None:
        self.counters["requests_received"] += 1
        if job.name.startswith(OWN_PREFIX):
            self.counters["internal_requests_received"] += 1
        entry = self._registry.requests.get(job.name)
        if entry is None or self.error is not None:  # a handler of this read has removed it, or ended the link
            self._refuse(job, Refusal(ErrorCode.NO_HANDLER, f"no handler for requests {job.name[:200]!r}"))
            return
        work = self._works[job] = RequestWork(self, entry, job)
        is_full = self.out.is_full
        may_run_here = entry.never_waits and not (is_full or self._held or entry.queue.running)
        if may_run_here and self.workers.run_at_once(work) and not work.has_rest:
            return  # it has overtaken none and needed no place, and its answer has found room
        if job.deadline < self._timer.at:
            self._timer.schedule(job.deadline)
        if is_full:
            self._hold(work)
        else:
            self._offer(work)

    def _offer(self, work: RequestWork) -> None:
        match work.entry.queue.offer(self.peer, work):
            case "start":
                work.has_place = work.is_started = True
                forwarder = work.entry.forwarder
                # A request whose CANCEL came in the same read must not reach the program.
                if forwarder is not None and self.trace_log is None and self.responder.is_wanted(work.job):
                    work.forward(forwarder, self._batch <= 1)
                else:
                    self.workers.start(work)
            case "refuse":
                del self._works[work.job]
                self._load.refused("waiting_requests")
                text = "too many requests from this peer are waiting for this handler: send more when some are answered"
                self._refuse(work.job, Refusal(ErrorCode.OVERLOADED, text))
            case "wait":
                pass

    def _refuse(self, job: Job, refusal: Refusal) -> None:
        frame = self.responder.refuse(job, refusal)
        if frame is not None and self.error is None:
            self.out.put((frame,), len(frame))

    def movable_works(self, name: str, movable: int) -> list[RequestWork]:
        """Return the requests of a name with this header MOVABLE, the oldest first."""
        jobs = self._works.items()
        return [work for job, work in jobs if job.name == name and job.headers.get(HeaderKey.MOVABLE) == movable]

    def give_back(self, work: RequestWork) -> None:
        """Refuse a request that waits for a place, so that its caller can send it to another member."""
        assert work.is_waiting
        work.entry.queue.withdraw(self.peer, work)
        del self._works[work.job]
        self._refuse(work.job, Refusal(ErrorCode.OVERLOADED, "all handlers are busy, and the caller asked for it back"))
        self._end_when_done()

    def start_work(self, work: RequestWork) -> bool:
        """See `AnsweringLink`."""
        if self.out.is_full:
            self._hold(work)
            return False
        if self._ready or self._turns.is_shared(self.peer):
            self._ready.append(work)
            self.want_turn(self._turns)
        else:
            work.is_started = True
            self.workers.start(work)
        return True

    def work_for(self, units: int) -> bool:
        """Start works that have got a place, then take frames that wait."""
        ready = self._ready
        while ready and units > 0:
            work = ready.pop(0)
            if work.has_place:
                work.is_started = True
                self.workers.start(work)
                units -= _UNITS_PER_START
        return super().work_for(units) or bool(ready)

    def _hold(self, work: RequestWork) -> None:
        """The peer is not reading: park its requests without a slot, and close the link if that continues."""
        self._held.append(work)
        if self._stalled_at == _NEVER:
            self._watch_reading(trio.current_time())

    def _output_low(self) -> None:
        super()._output_low()
        self._stalled_at = _NEVER
        held, self._held = self._held, []
        for work in held:
            if work.job in self._works:
                self._offer(work)

    def _watch_reading(self, now: float) -> None:
        writes = (self.out.writes, self.stream.unsent_bytes)
        is_same = self._stalled_at != _NEVER and writes == self._stalled_writes
        self._stalled_looks = self._stalled_looks + 1 if is_same else 0
        self._stalled_writes = writes
        self._stalled_at = now + self.limits.answers_unread_timeout_s / _STALLED_LOOKS
        self._timer.schedule(self._stalled_at)

    def _cut_if_stalled(self, now: float) -> None:
        if now < self._stalled_at:
            return
        self._watch_reading(now)
        if self._stalled_looks < _STALLED_LOOKS:
            return
        self._stalled_at = _NEVER
        self.counters["links_cut_answers_unread"] += 1
        self._load.refused("unread_answers")
        logger.warning(
            "closed a link of %s: it has read no answer for %g s, and %d bytes are waiting for it",
            self.peer,
            self.limits.answers_unread_timeout_s,
            self.out.waiting_bytes + self.stream.unsent_bytes,
        )
        self.end(StreamClosedError("the peer does not read its answers"), abort=True)

    def _abandon(self, job: Job) -> None:
        self.counters["requests_abandoned"] += 1
        work = self._works.get(job)
        if work is None:
            return
        work.is_cancelled = True
        if work.scope is not None:
            work.scope.cancel()
        elif work.withdraw is not None:
            work.withdraw()
            self.work_ended(work)
        elif not work.is_started:  # it waits for a slot, for the peer's turn, or until the peer reads
            if not work.has_place:
                work.entry.queue.withdraw(self.peer, work)
            self.handler_ended(work)
            self._forget(work)
            self._end_when_done()

    def handler_ended(self, work: RequestWork) -> None:
        """See `AnsweringLink`."""
        if work.has_place:
            work.has_place = False
            queue = work.entry.queue
            if queue.done(self.peer):
                start_waiting(queue)

    def work_ended(self, work: RequestWork) -> None:
        """A worker is done with a request: forget it."""
        if work.has_place:
            self.handler_ended(work)
        if work.job in self._works:  # it was not answered
            self._forget(work)
        if self._half_closed:
            self._end_when_done()

    def _forget(self, work: RequestWork) -> None:
        if self._works.pop(work.job, None) is not None:
            self.responder.finish(work.job)

    # Answers

    def answer_now(self, job: Job, data: bytes, head: bytes) -> bool:
        """Send a RESPONSE if the output has space. Returns False, with nothing done, when `answer` must do it."""
        if self.out.is_full:
            return False
        if len(data) <= self._plain_bytes_max:
            self._put_answer(job, 0, head, data)
        elif len(data) <= min(_URGENT_BYTES, self.limits.message_bytes_max):
            flags, body = compressed_body(self._compression, data)
            self._put_answer(job, flags, head, body)
        else:
            return False
        return True

    async def answer(self, job: Job, data: bytes) -> None:
        """Send a RESPONSE, or ERROR/MESSAGE_TOO_LARGE; waits while the peer does not read, up to the deadline."""
        if len(data) > self.limits.message_bytes_max:
            most = self.limits.message_bytes_max
            text = f"the response has {len(data)} bytes: at most {most} are allowed. {raise_node_limit(len(data))}"
            logger.error("the request handler %r failed: %s", job.name, one_line(text))
            await self.answer_error(job, ErrorCode.MESSAGE_TOO_LARGE, text)
            return
        head = encode_answer_headers(own, self.limits.headers_bytes_max) if (own := answer_headers(data)) else b""
        flags, body = compressed_body(self._compression, data)
        if not self.out.is_full or await self._wait_until_read(job, len(head) + len(body)):
            self._put_answer(job, flags, head, body)

    def _put_answer(self, job: Job, flags: int, head: bytes, body: bytes | memoryview) -> None:
        del self._works[job]
        if self.responder.finish(job) and self.error is None:
            if head:
                flags, body = flags | HEADERS, head + body
            size = len(body)
            header = HEADER.pack(VERSION, _RESPONSE, flags, job.req_id, size)
            if self._batch <= 1 and size <= _URGENT_BYTES and not self.responder.in_flight:
                self.out.put_urgent(header + body)
            else:
                self.out.put((header, body), HEADER_BYTES + size)
            self.counters["responses_sent"] += 1

    async def answer_error(self, job: Job, code: ErrorCode, text: str) -> None:
        """Send an ERROR instead of an answer."""
        frame = encode_error(code, text, req_id=job.req_id, text_bytes_max=self.limits.error_text_bytes_max)
        if self.out.is_full and not await self._wait_until_read(job, len(frame)):
            return
        if self._is_expected(job):
            self.out.put((frame,), len(frame))

    async def _wait_until_read(self, job: Job, size: int) -> bool:
        """Wait for output space. Return False if too much is already waiting for this peer, which was told so."""
        load = self._load
        if not load.keep_answer(size):
            self.counters["responses_dropped_unread"] += 1
            if self._is_expected(job):
                text = (
                    f"{load.answers_bytes} bytes of answers are waiting for this peer to read them, the most allowed "
                    "(answers_unread_bytes_max), so this answer was dropped: read answers before sending more requests"
                )
                # Not OVERLOADED, which says that no handler ran: the caller would ask again.
                frame = encode_error(ErrorCode.TIMEOUT, text, req_id=job.req_id)
                self.out.put((frame,), len(frame))
            return False
        if self._stalled_at == _NEVER:
            self._watch_reading(trio.current_time())
        try:
            await self.out.wait_for_space(size)
        finally:
            load.answer_left(size)
        return True

    def _is_expected(self, job: Job) -> bool:
        del self._works[job]
        return self.responder.finish(job) and self.error is None

    # Notifies

    def _receive_notifies(self, frames: list[Frame], now: float) -> None:
        if self.responder.is_draining:
            self.counters["notifies_dropped_draining"] += sum(map(notifies_in, frames))
            return
        inbox, before = self.inbox, len(self.inbox)
        inbox.handle(frames, now)
        self._notified_s = now
        self.counters["notifies_received"] += len(inbox) - before
        self._notify_sleeper.wake()
        if self.notifies_handled is None:
            self.notifies_handled = trio.Event()
            self._nursery.start_soon(self._run_notify_task, self.notifies_handled)
        if inbox.must_pause:
            self.pause(PAUSED_BY_INBOX)

    @property
    def notifies_pending(self) -> int:
        """Notifies that are queued or being handled."""
        return len(self.inbox) + (
            self.notifies_handled is not None and self._notify_sleeper.task is None and not self._inbox_closed
        )

    async def _wait_for_earlier_links(self) -> None:
        """Keep the order when the peer has moved to this connection: notifies may still come over its last one."""
        earlier = takewhile(lambda each: each is not self, self._links)
        for link in [each for each in earlier if each.peer == self.peer and each.connection is not self.connection]:
            while not link.finished.is_set:
                began_s, was_busy = trio.current_time(), link.notifies_pending
                with trio.move_on_after(_EARLIER_SILENT_S):
                    await link.finished.wait()
                if not was_busy and link._notified_s < began_s:
                    break

    async def _run_notify_task(self, handled: trio.Event) -> None:
        try:
            await run_contained(self._handle_notifies, "the notifies of a served link")
        finally:
            self.end(StreamClosedError("this side is closing"), abort=True)  # after a failure; else it has ended
            handled.set()

    async def _handle_notifies(self) -> None:  # noqa: C901  (a call for each step would slow every notify)
        """Call the notify handlers of this link, in order, until the link is over and all is handled. One task does
        it."""
        await self._wait_for_earlier_links()
        inbox, notifies, connection = self.inbox, self._registry.notifies, self.connection
        is_verified, realm = self.gate.is_verified, self.realm_id
        known: HeaderMap = {}
        name = ""
        headers: Headers = {}
        rights, checked_version, is_allowed = self.gate.rights, -1, False
        left, following = _NOTIFIES_PER_STEP, inbox.following
        task, clean = trio.lowlevel.current_task(), copy_context()
        while True:
            if task.context != clean:
                await restore_context(clean)
            if left <= 0:
                await self._turns.wait_turn(self.peer)
                left = UNITS_PER_TURN if self._turns.is_shared(self.peer) else _NOTIFIES_PER_STEP
            if following:
                body = following.popleft()
            else:
                item = self._take_while_paused() if self._paused else inbox.take()
                if item is None:
                    self._end_if_violated()
                    if self._inbox_closed:
                        return
                    await self._notify_sleeper.wait()
                    continue
                body = item[1]
                if item[0] is not known:
                    known, name, headers, checked_version = item[0], required_name(item[0]), app_headers(item[0]), -1
            left -= 1 + (len(body) >> _NOTIFY_BYTES_SHIFT)
            entry = notifies.get(name)
            if entry is None:
                self.counters["notifies_dropped_no_handler"] += 1
                continue
            if entry.rate_per_s or self._has_notify_rate:
                await self._pace(name, entry.rate_per_s)
            if entry.running < entry.concurrency:
                entry.running += 1
            else:
                await entry.acquire()
            if checked_version != rights.version:  # after the waits: the peer may have lost the right meanwhile
                checked_version, is_allowed = rights.version, rights.request_denial(self.peer, name) is None
            try:
                if not is_allowed:
                    self.counters["notifies_dropped_denied"] += 1
                # A verdict ends with its connection. Notifies that a member sent before it hung up still count; `ended`
                # drops those of a member that was expelled.
                elif self._inbox_closed or is_verified(connection):
                    result = await entry.fn(
                        Notification(self.peer, name, body, dict(headers) if headers else {}, realm)
                    )
                    if result is not None:
                        await final_result(result)
                    if self.trace_log is not None:
                        trace_notify(self.trace_log, TracedCall(self.peer, name, "in", len(body)), "ok")
                else:
                    self.counters["notifies_dropped_not_member"] += 1
            except handler_failures():
                self._notify_failed(name, len(body))
            finally:
                entry.release()

    def _take_while_paused(self) -> tuple[HeaderMap, bytes] | None:
        inbox = self.inbox
        while True:
            if inbox.may_resume:
                self.resume(PAUSED_BY_INBOX)
            item = inbox.take()
            # If only oversized notifies had filled the inbox, no later call would resume the link.
            if item is not None or inbox.violation is not None or not self._paused & PAUSED_BY_INBOX:
                return item

    def _end_if_violated(self) -> None:
        if self.inbox.violation is not None:
            self.counters["notifies_dropped_behind_violation"] += self.inbox.clear()
            self.violate(self.inbox.violation)

    def _notify_failed(self, name: str, size_bytes: int) -> None:
        self.counters["handlers_failed"] += 1
        logger.exception("the notify handler %r failed", name)
        if self.trace_log is not None:
            trace_notify(self.trace_log, TracedCall(self.peer, name, "in", size_bytes), "handler_failed")

    async def _pace(self, name: str, rate_per_s: float) -> None:
        while wait_s := self._load.notify_wait_s(name, rate_per_s, trio.current_time()):
            self.counters["notifies_delayed_rate"] += 1
            await trio.sleep(wait_s)

    # Deadlines and the end

    def next_deadline(self) -> float | None:
        """Return the earliest deadline of the running requests, and of a check whether the peer reads."""
        deadline = self.responder.next_deadline()
        if self._stalled_at == _NEVER:
            return deadline
        return self._stalled_at if deadline is None else min(deadline, self._stalled_at)

    def on_deadline(self, now: float) -> None:
        """Cancel the jobs whose callers wait no more; cut the link of a peer that reads nothing."""
        self._perform(self.responder.on_deadline(now))
        self._cut_if_stalled(now)

    def drain(self) -> None:
        """Refuse new work from now on."""
        self.responder.is_draining = True

    @property
    def is_busy(self) -> bool:
        return super().is_busy or bool(self._works)

    def peer_half_closed(self) -> None:
        self._half_closed = True
        self._end_when_done()

    def _end_when_done(self) -> None:
        if self._half_closed and not self._works:
            self.end(StreamClosedError("the peer closed the link"))

    def collect_counts(self) -> None:
        """Move the responder's counts into the common counters."""
        for name, count in self.responder.refused.items():
            self.counters[f"requests_refused_{name.lower()}"] += count
        self.responder.refused.clear()

    def ended(self, error: Dep2pError) -> None:
        self.collect_counts()
        self._stalled_at = _NEVER
        self._perform(self.responder.close(short_reason(error)))
        if isinstance(error, NotMemberError) and not is_connection_lost(error):
            self.counters["notifies_dropped_not_member"] += self.inbox.clear()
        self._inbox_closed = True
        self._notify_sleeper.wake()
