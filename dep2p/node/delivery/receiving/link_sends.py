"""Calls the notification handlers for the reliable sends of one link, one at a time.

Most sends are like the one before: they have its headers and the next number, and nothing to wait for. `usual_handler`
recognises those, and `handle_usual` calls their handler at once. `take` makes all checks for any other.
"""

import contextlib
import logging
import weakref
from functools import partial
from typing import Final

from dep2p.base.concurrency.coroutines import final_result
from dep2p.base.handler_path import handler_failures
from dep2p.base.lateness import LateMessageError, is_late
from dep2p.errors import HandlerError, SealedContentError, StreamClosedError
from dep2p.node.delivery.receiving.inbound_link import DeliveryLink, RealmReceivers
from dep2p.node.delivery.suspects import KILLED, SendPlace, Suspects
from dep2p.node.messaging.handlers import HandlerAwayError, HandlerDiedError, NotifyEntry
from dep2p.protocols.delivery.outcome_codes import TOO_LATE, MessageOutcome, OutcomeCode, handler_failure
from dep2p.protocols.delivery.receiver import ReceiveWindow
from dep2p.protocols.messaging.incoming import Notification
from dep2p.protocols.rights.seal_mark import MARK, MARK_BYTES, is_sealed
from dep2p.protocols.wire.frame import Frame
from dep2p.protocols.wire.headers import HeaderKey, HeaderMap, app_headers
from dep2p.protocols.wire.payload import PayloadReader, required_name
from dep2p.types import Headers
lazy from dep2p.node.delivery.old_publishes import single_arrival

logger: logging.Logger = logging.getLogger("dep2p.delivery")

LEFT: Final = MessageOutcome(OutcomeCode.PENDING, "the app behind the handler has disconnected")
"""Stands in the place of a reason for a rejection: no program takes the message now, so its sender must resend it."""


class LinkSends:
    """The sends of one link. It remembers the last headers that it has parsed, and whose sender had the right."""

    def __init__(self, link: DeliveryLink, receivers: RealmReceivers, payloads: PayloadReader) -> None:
        self.headers: HeaderMap | None = None
        self.name: str = ""
        """The handler's name in `headers`; empty if they belong to a publish of release 0.4.0."""
        self._app: Headers = {}
        """The program's own among `headers`."""
        self._link: DeliveryLink = weakref.proxy(link)  # a cycle would keep an ended connection in memory
        self._context, self._peer = link.context, link.peer
        self._inbox, self._acks, self._announcer = link.inbox, link.acks, link.announcer
        self._counters = link.context.counts
        self._notifies = link.context.notify_entries
        self._receivers = receivers
        self._payloads = payloads

    def forget_headers(self) -> None:
        """Make the next message pass `take`, which checks the sender's rights."""
        self.headers = None

    # The usual send

    def usual_handler(self, number: int, what: Frame | HeaderMap, body: bytes) -> NotifyEntry | None:
        """Return the handler of a send that needs none of the checks and waits of `take`, or else None."""
        if what is not self.headers or (entry := self._notifies.get(self.name)) is None:
            return None
        context = self._context
        must_wait = entry.running >= entry.concurrency or number <= self._announcer.until
        if must_wait or self.name in context.dying.sends.by_reader or number in self._inbox.deadlines_s:
            return None
        is_plain = len(body) <= context.limits.message_bytes_max and body[:MARK_BYTES] != MARK  # so it is not sealed
        return entry if is_plain else None

    async def handle_usual(self, window: ReceiveWindow, entry: NotifyEntry, number: int, body: bytes) -> None:
        """Call the `usual_handler` for a message that ``window`` has begun, and record the result."""
        context, headers, reason = self._context, self.headers, None
        app = dict(self._app) if self._app else {}
        entry.running += 1
        try:
            # The last argument is `is_reliable`. As a keyword, it would make the call take a third longer.
            result = await entry.fn(Notification(self._peer, self.name, body, app, context.realm_id, 0.0, True))
            if result is not None:
                await final_result(result)
        except handler_failures() as error:
            reason = self._failed(number, entry.name, error)
        except BaseException:
            window.abandon(number)
            raise
        finally:
            if entry.running >= entry.concurrency:  # only then can another message wait for it
                entry.release()
            else:
                entry.running -= 1
        if reason is None and not self._link.is_over and context.trace_log is None:
            window.finish(number)
            self._acks.handled_count += 1
            self._acks.handled.append(number)
        else:
            assert headers is not None
            self._link.settle(number, reason, len(body), headers)

    # Any other send

    async def take(self, link: DeliveryLink, number: int, what: Frame | HeaderMap, content: bytes) -> None:
        """Check a send of ``link``, call its handler, and record the result. Raises ProtocolError."""
        window, size = link.window, len(content)
        assert window is not None
        if not link.begin(number, size, what):
            return
        try:
            headers, body = self._payloads.read(what) if isinstance(what, Frame) else (what, content)
            self._payloads.check_body(body)
            if headers is not self.headers:
                self._look_at(headers)
            if not self.name:
                await self._receivers.topics.receive([single_arrival(link, number, headers, body)])
                window.abandon(number)  # in case it has no verdict
                return
            reason = self._denial() or await self._give(number, headers, body)
        except BaseException:
            window.abandon(number)
            raise
        link.settle(number, reason, size, headers)

    def _look_at(self, headers: HeaderMap) -> None:
        """Parse and cache the handler name and application headers for later messages. Raises ProtocolError."""
        self.name = "" if HeaderKey.TOPIC in headers else required_name(headers)
        self._app = app_headers(headers)
        self.headers = headers

    def _denial(self) -> MessageOutcome | None:
        denial = self._context.gate.rights.request_denial(self._peer, self.name)
        if denial is None:
            return None
        self._counters["messages_denied"] += 1
        self.forget_headers()
        return MessageOutcome(OutcomeCode.DENIED, denial)

    async def _give(self, number: int, headers: HeaderMap, body: bytes) -> MessageOutcome | None:
        """Give a message to its handler, if there is one. Returns as `_handle`."""
        if (entry := self._notifies.get(self.name)) is None:
            self._link.wait_for(number, ("handler", self.name))
            return LEFT
        if (suspects := self._context.dying.sends.get(entry.name)) is not None:
            return await self._handle_with_suspects(suspects, number, headers, body)
        return await self._handle(number, entry, body)

    async def _handle(self, number: int, entry: NotifyEntry, body: bytes) -> MessageOutcome | None:
        """Call a message's notification handler, once that is below its concurrency limit.

        Returns None on success, `LEFT` if the handler's program has disconnected, or else the reason for rejection.
        """
        name, app = self.name, self._app
        if is_sealed(body):
            try:
                body = await self._context.open_sealed("message", name, body)
            except SealedContentError as error:
                return MessageOutcome(OutcomeCode.UNREADABLE, str(error))
        if number <= self._announcer.until:
            await self._announcer.announce(number)
        await entry.acquire()
        try:
            if denial := self._denial():  # the sender may have lost the right during the wait
                return denial
            if is_late(late_at_s := self._inbox.deadlines_s.pop(number, None)):
                return TOO_LATE
            realm_id = self._context.realm_id
            headers = dict(app) if app else {}
            result = await entry.fn(Notification(self._peer, name, body, headers, realm_id, 0.0, True, late_at_s))
            if result is not None:
                await final_result(result)
        except handler_failures() as error:
            return self._failed(number, name, error)
        finally:
            entry.release()
        return None

    def _failed(self, number: int, name: str, error: BaseException) -> MessageOutcome:
        """Turn a handler's exception into a rejection reason, or into `LEFT` if its program has disconnected."""
        if isinstance(error, HandlerDiedError) and not self._context.is_draining:
            if self._context.dying.sends.of(name, name).died((self._link.window, number)):
                return KILLED
            if name in self._notifies:  # its successor must not begin with a later message
                (self._link.live_link() or self._link).restart(f"the app for {name!r} has ended")
        if isinstance(error, HandlerAwayError) or (self._context.is_closed and isinstance(error, StreamClosedError)):
            self._app_left(number)
            return LEFT
        if isinstance(error, LateMessageError):
            return TOO_LATE
        if isinstance(error, HandlerError):
            return handler_failure(str(error))
        self._counters["handlers_failed"] += 1
        logger.error("the notify handler %r failed for a reliable message", name, exc_info=error)
        return handler_failure()

    def _app_left(self, number: int) -> None:
        """Leave a message unacknowledged, because the program behind its handler has disconnected."""
        if self._notifies.get(self.name) is None:
            self._link.wait_for(number, ("handler", self.name))
        elif self._link.window is not None:  # a new one has come, or it is there for other realms
            self._link.window.abandon(number)

    # A handler whose program has lately died (suspects.py)

    async def _handle_with_suspects(
        self, suspects: Suspects[SendPlace], number: int, headers: HeaderMap, body: bytes
    ) -> MessageOutcome | None:
        """Like `_handle`, for a name whose program has lately died. A message is passed by leaving it to its sender."""
        name, window, place = self.name, self._link.window, (self._link.window, number)
        resend = partial(self._receivers.app_came, ("handler", name))
        async with suspects.turn if suspects.is_in_trial else contextlib.nullcontext():
            if (entry := self._notifies.get(name)) is None or self._link.is_over:
                self._app_left(number)
                return LEFT
            if suspects.is_in_trial:
                suspects.begin(self._context.start, suspects.turn.locked, resend)
            if suspects.passes(place):
                return self._pass(number)
            if (reason := await self._handle(number, entry, body)) is not None:
                if reason is not LEFT:
                    suspects.forget(place)
                return reason

            def is_earlier(other: SendPlace) -> bool:
                return other[0] is window and other[1] < number

            if suspects.succeeded(place, is_earlier):
                if any(map(is_earlier, suspects.doubted)):
                    suspects.confirm_witness = partial(self._link.settle, number, None, len(body), headers)
                    reason = self._pass(number)
                resend()
            return reason

    def _pass(self, number: int) -> MessageOutcome:
        """Leave a suspected message with its sender, so that a later one can show whether the program works."""
        self._link.leave(number)
        (self._link.live_link() or self._link).wanted["handler", self.name] = None
        return LEFT
