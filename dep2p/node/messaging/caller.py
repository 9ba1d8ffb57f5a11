"""The asking end of a link, and the calls that use it: request with retries, and notify."""

import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import trio
from msgspec import Struct
from outcome import Error, Value

from dep2p.base.arguments import WrongTypeError, as_bytes, check_number, check_text
from dep2p.base.concurrency.call_lines import CallLines
from dep2p.errors import Dep2pError, NotMemberError, OverloadedError, RequestTimeoutError, StreamClosedError
from dep2p.errors.own_removal import reworded
from dep2p.host.interface import ByteStream
from dep2p.node.messaging.context import MessageCall, MessagingContext, OnAnswer, Withdraw
from dep2p.node.realm.links.link import FrameCap, Link, LinkPool
from dep2p.node.realm.links.writer import YIELD_BYTES
from dep2p.protocols.messaging.answers import OWN_PREFIX
from dep2p.protocols.messaging.notify import (
    NOTIFIES_BODY_BYTES_MAX,
    NOTIFIES_BYTES_MAX,
    NOTIFIES_MAX,
    encode_notifies,
)
from dep2p.protocols.messaging.request import Requester
from dep2p.protocols.messaging.retry import RetryPolicy
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.wire.compression import Compression
from dep2p.protocols.wire.frame import HEADER, HEADER_BYTES, HEADERS, VERSION, Frame, FrameType, encode_header
from dep2p.protocols.wire.payload import (
    TIMEOUT_MS_MAX,
    PayloadReader,
    check_body,
    compressed_body,
    payload_bytes_max,
    plain_bytes_max,
)
from dep2p.types import PeerId, Rng

logger: logging.Logger = logging.getLogger("dep2p.messaging")

_REQUEST: Final = int(FrameType.REQUEST)
_NOTIFY: Final = int(FrameType.NOTIFY)
_SKIPPED_FRAMES: Final = {int(FrameType.RESPONSE): 0}
_CANCEL: Final = int(FrameType.CANCEL)
_URGENT_BYTES: Final = 16_384
_JOINED_BYTES_MAX: Final = 4_095
"""The largest notification, in bytes, that may share a frame."""
_JOINED_BYTES_MIN: Final = NOTIFIES_BODY_BYTES_MAX // NOTIFIES_MAX
"""A smaller one counts as this many bytes, so that one limit bounds both size and count."""
_LINKS_TRIED_MAX: Final = 4
"""Links that a request tries before it is sent over one."""

_Waiter = trio.lowlevel.Task | OnAnswer


class OutboundLink(Link):
    """The link that we opened: our requests and notifies go out, answers come in."""

    def __init__(self, stream: ByteStream, context: MessagingContext) -> None:
        limits, zstd = context.limits, context.zstd_for(stream.connection)
        cap = FrameCap(payload_bytes_max(limits), context.fairness.sizes, _SKIPPED_FRAMES)
        super().__init__(stream, context.gate, limits, context.counters, cap=cap)
        self._timer = context.timer
        self.time: Callable[[], float] = trio.lowlevel.current_clock().current_time
        """`trio.current_time`, without its look-up of the run for each message."""
        self.compression: Compression | None = None if zstd is None else Compression(zstd, limits.compress_bytes_min)
        self.requester: Requester[_Waiter] = Requester(
            PayloadReader(limits, zstd, self.size_guard), in_flight_max=limits.requests_in_flight_per_peer_max
        )
        self._places = trio.lowlevel.ParkingLot()
        self._body_bytes_max = limits.link_in_bytes_max
        """The peer refuses requests beyond this, if its limit is the same as this node's."""
        self._without_room: dict[trio.Event, int] = {}
        """The callers that wait for room for their bodies, and the size of each."""
        self._reserved_bytes = 0
        self._batch = 0
        self.last_notify_head: bytes = b""

    @property
    def is_busy(self) -> bool:
        return super().is_busy or self.requester.in_flight > 0

    def has_room(self, body_bytes: int) -> bool:
        """Whether the peer can hold one more body of this size beside those in flight."""
        held = self.requester.body_bytes + self._reserved_bytes
        return held + body_bytes <= self._body_bytes_max or not held or not body_bytes

    def share_room(self) -> None:
        """Reserve room for the waiting callers whose bodies fit, oldest first, and wake them."""
        for event, body_bytes in list(self._without_room.items()):
            if self.has_room(body_bytes) or self.error is not None:
                del self._without_room[event]
                self._reserved_bytes += body_bytes
                event.set()

    async def place(self, size: int, body_bytes: int) -> None:
        """Wait until one more request of about ``size`` bytes may be sent, and the peer has room for ``body_bytes``.

        The caller sends in the same step, or calls `share_room`. Raises StreamClosedError.
        """
        event = trio.Event()
        try:
            if self.has_room(body_bytes):
                self._reserved_bytes += body_bytes
            else:
                self._without_room[event] = body_bytes
                await event.wait()
            await self._place_in_flight(size)
        except BaseException:
            if self._without_room.pop(event, None) is None:
                self._reserved_bytes -= body_bytes
                self.share_room()
            raise
        self._reserved_bytes -= body_bytes

    async def _place_in_flight(self, size: int) -> None:
        while self.requester.is_full and self.error is None:
            await self._places.park()
        if self.out.is_full:
            try:
                await self.out.wait_for_space(size)
            except BaseException:
                self._places.unpark()  # this caller was woken for the free slot, so pass it to the next one
                raise

    def ask(
        self, head: bytes, flags: int, body: bytes | memoryview, plain_bytes: int, deadline: float
    ) -> Awaitable[bytes]:
        """Send a request at once, and return the wait for its answer, which the caller awaits in the same step.

        ``head``: the encoded headers. ``plain_bytes``: the size of the body without compression. Raises what the peer
        answers, StreamClosedError or RequestTimeoutError.
        """
        req_id = self.send(trio.lowlevel.current_task(), head, flags, body, plain_bytes, deadline)

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self.give_up(req_id)
            return trio.lowlevel.Abort.SUCCEEDED

        # The caller awaits it: a coroutine around the wait would cost a request about a hundredth of its time.
        return trio.lowlevel.wait_task_rescheduled(abort)  # noqa: ASYNC105

    def send(
        self, waiter: _Waiter, head: bytes, flags: int, body: bytes | memoryview, plain_bytes: int, deadline: float
    ) -> int:
        """Send a request whose answer goes to ``waiter``, and return its id. Raises the error of an ended link."""
        if self.error is not None:
            raise _again(self.error)
        requester = self.requester
        req_id = requester.start(waiter, deadline, plain_bytes)
        self.was_used = True
        size = len(head) + len(body)
        header = HEADER.pack(VERSION, _REQUEST, flags, req_id, size)
        try:
            if requester.in_flight == 1 and self._batch <= 1 and size <= _URGENT_BYTES:
                self.out.put_urgent(b"".join((header, head, body)))
            else:
                self.out.put((header, head, body), HEADER_BYTES + size)
        except BaseException:
            requester.give_up(req_id)
            raise
        if deadline < self._timer.at:
            self._timer.schedule(deadline)
        return req_id

    def give_up(self, req_id: int) -> None:
        """Cancel a request. Its waiter is told nothing."""
        if self.requester.give_up(req_id):
            self.counters["requests_cancelled"] += 1
            self._send_cancel(req_id)
        self._places.unpark()
        self.share_room()

    def _send_cancel(self, req_id: int) -> None:
        if self.error is None:
            self.out.put((encode_header(_CANCEL, 0, req_id=req_id),), HEADER_BYTES)

    def receive(self, frames: list[Frame]) -> None:
        requester = self.requester
        answers = requester.handle(frames, self.time())
        self._batch = len(answers)
        for waiter, answer in answers:
            _settle(waiter, answer)
        if self._places:
            self._places.unpark(count=len(answers))
        if self._without_room:
            self.share_room()
        if requester.link_error is not None:
            self.counters["links_refused_by_peer"] += 1
            self.end(requester.link_error)
        elif requester.violation is not None:
            self.violate(requester.violation)

    def next_deadline(self) -> float | None:
        """Return the earliest deadline of the requests in flight."""
        return self.requester.next_deadline()

    def on_deadline(self, now: float) -> None:
        """Raise RequestTimeoutError in callers that have timed out, and cancel their requests at the peer."""
        for req_id, waiter in self.requester.on_deadline(now):
            self.counters["requests_timed_out"] += 1
            _settle(waiter, RequestTimeoutError("no answer within the deadline"))
            self._send_cancel(req_id)
            self._places.unpark()
        self.share_room()

    def peer_half_closed(self) -> None:
        self.end(StreamClosedError("the peer closed the link"))

    def collect_counts(self) -> None:
        """Move the requester's counts into the common counters."""
        self.out.close_frame()
        self.counters["responses_unmatched"] += self.requester.unmatched
        self.requester.unmatched = 0

    def ended(self, error: Dep2pError) -> None:
        self.collect_counts()
        for waiter in self.requester.close():
            _settle(waiter, _again(error))
        self._places.unpark_all()
        self.share_room()


class BulkLink(OutboundLink):
    """The link of `Messaging.request_bulk`, whose requests time out only while it is quiet. The peer still ends a
    request whose handler takes too long."""

    def receive(self, frames: list[Frame]) -> None:
        self.quiet_at(self.time())  # or a page of long ago would count at the next deadline
        super().receive(frames)

    def next_deadline(self) -> float | None:
        deadline = super().next_deadline()
        return deadline and max(deadline, self.quiet_at(self.time()))

    def on_deadline(self, now: float) -> None:
        if now >= self.quiet_at(now):
            super().on_deadline(now)


def _settle(waiter: _Waiter, answer: bytes | Exception) -> None:
    if callable(waiter):
        waiter(answer)
    else:
        trio.lowlevel.reschedule(waiter, Value(answer) if isinstance(answer, bytes) else Error(answer))


def _again(error: Dep2pError) -> Dep2pError:
    """Make a new error for one caller, so that tracebacks do not pile up on a shared one."""
    if isinstance(error, NotMemberError):
        return reworded(error, str(error))
    return StreamClosedError(str(error))


class _OpenNotifies(Struct, eq=False):
    """A NOTIFIES frame that still grows. The notify in front of it has passed the checks of name and right."""

    link: OutboundLink
    name: str
    head: bytes
    rights_version: int
    bodies: list[bytes]
    room_bytes: int = NOTIFIES_BODY_BYTES_MAX


class Caller:
    """The methods that send over outbound links."""

    def __init__(self, pool: LinkPool[OutboundLink], context: MessagingContext, rng: Rng) -> None:
        self._pool = pool
        self._limits = context.limits
        self._counters = context.counters
        self._encoder = context.encoder
        self._rights = context.gate.rights
        self._allowed_name, self._allowed_version = "", -1
        """The last notify that this node had the right to send, and the version of the rights then."""
        self._retry = RetryPolicy(context.limits, rng)
        self._is_verified = context.gate.is_verified
        self._open: dict[str, _OpenNotifies] = {}
        """By peer."""
        self._waiting = CallLines[OutboundLink](trio.Event)
        """The notifies that wait for a link or for room on it, by peer."""
        self._plain_bytes_max = plain_bytes_max(self._limits)
        self._joined_bytes_max = min(_JOINED_BYTES_MAX, self._plain_bytes_max)
        self._timeout_ms = _timeout_ms(self._limits.request_timeout_s)

    def request_now(self, peer: PeerId, name: str, data: bytes) -> Awaitable[bytes] | None:
        """Send a small request without options over an open link, and return the wait for its answer: see
        `OutboundLink.ask`. Returns None, with nothing done, when `request` must do it."""
        if type(peer) is not str or type(data) is not bytes or len(data) > self._plain_bytes_max:
            return None
        link = self._pool.ready(peer)
        if link is None or link.out.is_full or link.requester.is_full or not link.has_room(len(data)):
            return None
        head = self._encoder.encode(name, self._timeout_ms)
        self._counters["requests_sent"] += 1
        if name.startswith(OWN_PREFIX):
            self._counters["internal_requests_sent"] += 1
        return link.ask(head, HEADERS, data, len(data), link.time() + self._limits.request_timeout_s)

    def begin_request(self, peer: PeerId, call: MessageCall, on_answer: OnAnswer) -> Withdraw | None:
        """See `Messaging.begin_request`."""
        link = self._pool.ready(peer)
        if link is None or link.out.is_full or link.requester.is_full or call.idempotent:
            return None
        if not link.has_room(len(call.body)) and _waits_for_room(call):
            return None
        timeout_s = self._limits.request_timeout_s if call.timeout_s is None else call.timeout_s
        head = self._encoder.encode(call.name, _timeout_ms(timeout_s), False, call.headers, call.movable)
        flags, body = compressed_body(link.compression, call.body)
        req_id = link.send(on_answer, head, flags | HEADERS, body, len(call.body), link.time() + timeout_s)
        self._counters["requests_sent"] += 1
        return partial(link.give_up, req_id)

    def can_begin(self, peer: PeerId) -> bool:
        """See `Messaging.can_begin`."""
        link = self._pool.ready(peer)
        return link is not None and not link.out.is_full and not link.requester.is_full

    async def request(self, peer: PeerId, call: MessageCall) -> bytes:
        """See `Messaging.request`."""
        # Calls pay for checks by their type alone; what has another type gets the whole check.
        if type(peer) is not str:
            check_text(peer, "the peer")
        data = call.body if type(call.body) is bytes else as_bytes(call.body, "the message")
        check_body(data, self._limits.message_bytes_max)
        timeout_s = self._pool.default_timeout_s(peer) if call.timeout_s is None else call.timeout_s
        if type(timeout_s) is not float or timeout_s != timeout_s:
            check_number(timeout_s, "timeout_s")
        if type(call.idempotent) is not bool:
            raise WrongTypeError(f"idempotent must be True or False, not {type(call.idempotent).__name__}")
        if not timeout_s >= 0:
            raise ValueError(f"timeout_s is {timeout_s}: it cannot be negative")
        deadline = trio.current_time() + timeout_s
        self._counters["requests_sent"] += 1
        if type(call.name) is str and call.name.startswith(OWN_PREFIX):
            self._counters["internal_requests_sent"] += 1
        if not call.idempotent or call.is_one_try:
            return await self._try(peer, call, data, timeout_s, deadline)
        tries = 0
        while True:
            try:
                return await self._try(peer, call, data, timeout_s, deadline)
            except Dep2pError as error:
                tries += 1
                delay_s = self._retry.delay_s(error, tries)
                if delay_s is None or trio.current_time() + delay_s >= deadline:
                    raise
                logger.debug("request %r to %s is tried again: %s", call.name, peer, error)
            self._counters["requests_retried"] += 1
            await trio.sleep(delay_s)
            timeout_s = deadline - trio.current_time()

    def _try(self, peer: PeerId, call: MessageCall, data: bytes, timeout_s: float, deadline: float) -> Awaitable[bytes]:
        """Send over the open link, if it has space, and return the wait for the answer; else return the whole try."""
        head = self._encoder.encode(call.name, _timeout_ms(timeout_s), call.idempotent, call.headers, call.movable)
        link = self._pool.ready(peer)
        if (
            link is None
            or link.out.is_full
            or link.requester.is_full
            or (not link.has_room(len(data)) and _waits_for_room(call))
        ):
            return self._try_later(peer, call, data, len(head), deadline)
        flags, body = compressed_body(link.compression, data)
        return link.ask(head, flags | HEADERS, body, len(data), deadline)

    async def _try_later(self, peer: PeerId, call: MessageCall, data: bytes, head_bytes: int, deadline: float) -> bytes:
        body_bytes, refusals = len(data) if _waits_for_room(call) else 0, 0
        while True:
            try:
                link, lacked_room = await self._wait_for_link(peer, head_bytes + len(data), body_bytes, deadline)
            except Dep2pError as error:
                error.is_unsent = True
                raise
            left_ms = _timeout_ms(deadline - trio.current_time())
            head = self._encoder.encode(call.name, left_ms, call.idempotent, call.headers, call.movable)
            flags, body = compressed_body(link.compression, data)
            try:
                return await link.ask(head, flags | HEADERS, body, len(data), deadline)
            except OverloadedError as error:
                # No handler has run. Room that a cancelled request has left is free only once its handler has ended.
                refusals += 1
                delay_s = self._retry.delay_s(error, refusals) if lacked_room or refusals > 1 else None
                if delay_s is None or trio.current_time() + delay_s >= deadline:
                    raise
            self._counters["requests_retried"] += 1
            await trio.sleep(delay_s)

    async def _wait_for_link(
        self, peer: PeerId, size: int, body_bytes: int, deadline: float
    ) -> tuple[OutboundLink, bool]:
        """Return a link that takes the request now, and whether its body had to wait for room."""
        # Nothing is sent yet: a link that ends or is replaced meanwhile, as when both sides have dialed, costs a try.
        error: Dep2pError = StreamClosedError("the link was replaced")
        with trio.move_on_at(deadline):
            for _ in range(_LINKS_TRIED_MAX):
                link = await self._pool.get(peer, deadline)
                lacks_room = not link.has_room(body_bytes)
                try:
                    await link.place(size, body_bytes)
                except StreamClosedError as ended:
                    error = ended
                if link.error is None and self._pool.ready(peer) is link:
                    return link, lacks_room
                link.share_room()
                if link.error is not None and not isinstance(link.error, StreamClosedError):
                    raise _again(link.error)  # the peer refused the link: it would refuse another one, too
            raise _again(error)
        raise RequestTimeoutError(f"nothing could be sent to {peer} within the deadline")

    def append_notify(self, peer: str, name: str, data: bytes) -> bool:
        """Add a notify without headers to the peer's open frame. Returns False, with nothing done, if it cannot."""
        frame = self._open.get(peer) if type(peer) is str else None
        if frame is None or name != frame.name or type(data) is not bytes or peer in self._waiting.lines:
            return False
        size, link = len(data), frame.link
        room_bytes = frame.room_bytes - (size if size > _JOINED_BYTES_MIN else _JOINED_BYTES_MIN)
        if room_bytes < 0 or size > self._joined_bytes_max or frame.rights_version != self._rights.version:
            return False
        if not self._is_verified(link.connection) or link.connection.is_superseded:
            return False
        frame.room_bytes = room_bytes
        frame.bodies.append(data)
        link.out.items += 1
        return True

    def _open_notifies(self, link: OutboundLink, name: str, head: bytes, rights_version: int) -> None:
        frame = _OpenNotifies(link, name, head, rights_version, [])
        if link.out.open_frame(partial(self._finish_notifies, frame), NOTIFIES_MAX, NOTIFIES_BYTES_MAX):
            self._open[link.peer] = frame

    def _finish_notifies(self, frame: _OpenNotifies) -> bytes:
        self._open.pop(frame.link.peer, None)
        self._counters["notifies_sent"] += len(frame.bodies)
        return encode_notifies(frame.head, frame.bodies) if frame.bodies else b""

    async def notify(
        self, peer: PeerId, name: str, data: bytes, headers: Mapping[str, object] | None, may_join: bool
    ) -> None:
        """See `Messaging.notify`. ``may_join``: whether `append_notify` may take the next ones."""
        if type(peer) is not str:
            check_text(peer, "the peer")
        if type(data) is not bytes:
            data = as_bytes(data, "the message")
        if len(data) > self._limits.message_bytes_max:
            check_body(data, self._limits.message_bytes_max)
        head = self._encoder.encode(name, 0, False, headers)
        rights = self._rights
        version = rights.version
        if (name != self._allowed_name or rights.version != self._allowed_version) and peer != rights.own:
            rights.require_own(RightKind.REQUEST, name)
            self._allowed_name, self._allowed_version = name, rights.version
        link = self._pool.ready(peer)
        if link is None or link.out.is_full or peer in self._waiting.lines:
            out = (await self._notify_in_turn(peer, head, data)).out
        else:
            self._put_notify(link, head, data)
            out = link.out
            if head is not link.last_notify_head:  # the encoder gives the same object for a name without headers
                link.last_notify_head = head
            elif out.items > 1 and may_join and not headers and len(data) <= self._joined_bytes_max:
                self._open_notifies(link, name, head, version)
        if out.waiting_bytes >= YIELD_BYTES:
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.checkpoint_if_cancelled()

    def _put_notify(self, link: OutboundLink, head: bytes, data: bytes) -> None:
        body: bytes | memoryview = data
        flags = HEADERS
        if 0 < self._limits.compress_bytes_min <= len(data):
            compressed, body = compressed_body(link.compression, data)
            flags |= compressed
        size = len(head) + len(body)
        link.was_used = True
        link.out.put((HEADER.pack(VERSION, _NOTIFY, flags, 0, size), head, body), HEADER_BYTES + size)
        self._counters["notifies_sent"] += 1

    async def _notify_in_turn(self, peer: PeerId, head: bytes, data: bytes) -> OutboundLink:
        """Send a notify after those that wait already, and return the link that has taken it."""
        deadline = trio.current_time() + self._pool.default_timeout_s(peer)
        granted: OutboundLink | None = None

        def attempt() -> OutboundLink | None:
            link = granted or self._pool.ready(peer)
            if link is None or (link.out.is_full and link is not granted):
                return None
            self._put_notify(link, head, data)
            return link

        async def wait_for_room() -> None:
            nonlocal granted
            granted = await self._link_with_room(peer, len(head) + len(data), deadline)

        with self._waiting.join(peer) as place:
            await self._pool.get(peer, deadline)  # not in turn, so that all calls share one dial and its failure
            return await place.perform(attempt, wait_for_room)

    async def _link_with_room(self, peer: PeerId, size: int, deadline: float) -> OutboundLink:
        # A link that dies while a caller waits for room has not accepted the message: another try is safe.
        while True:
            link = await self._pool.get(peer, deadline)
            if not link.out.is_full:
                return link
            try:
                await link.out.wait_for_space(size)
            except StreamClosedError:
                continue
            if self._pool.ready(peer) is link:
                return link


def _waits_for_room(call: MessageCall) -> bool:
    """A try of `request_any` does not wait, since a refusal sends it to another member. Nor do the node's own calls."""
    return not (call.is_one_try or call.name.startswith(OWN_PREFIX))


def _timeout_ms(timeout_s: float) -> int:
    timeout_ms = timeout_s * 1000
    if timeout_ms < 1:
        return 1
    return int(timeout_ms) if timeout_ms < TIMEOUT_MS_MAX else TIMEOUT_MS_MAX
