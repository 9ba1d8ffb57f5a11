"""Opening streams to peers, and serving theirs."""

import logging
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial

import trio

from dep2p.base.arguments import as_bytes, check_text
from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.stall import run_while_moving
from dep2p.base.handler_path import handler_failures
from dep2p.errors import (
    Dep2pError,
    ErrorCode,
    HandlerError,
    MessageTooLargeError,
    NoHandlerError,
    OverloadedError,
    RateLimitedError,
    StreamClosedError,
    WireError,
)
from dep2p.host.interface import ByteStream
from dep2p.node.messaging.context import MessagingContext
from dep2p.node.messaging.handlers import Registry
from dep2p.node.messaging.message_stream import (
    MessageStream,
    abort_for_refused_item,
    keep_last_item,
    timeouts_of,
    wait_abandoned,
)
from dep2p.node.messaging.stream_handlers import StreamEntry, StreamHandler, StreamTurn
from dep2p.node.messaging.trace_events import outcome_of, trace_stream, trace_unopened_stream
from dep2p.node.realm.links.opening import open_member_stream
from dep2p.node.tracing.event_log import TraceLog
from dep2p.protocols.messaging.admission import PeerLoad
from dep2p.protocols.messaging.stream_timeouts import (
    NO_OWN_TIMEOUTS,
    StreamTimeouts,
)
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.timing.stall import LEFT_BYTES_MIN
from dep2p.protocols.wire.payload import check_body, retry_after_headers
from dep2p.types import PeerId, RealmId
lazy from dep2p.protocols.messaging.file_transfer import PROTOCOL_NAME as FILES_NAME

logger: logging.Logger = logging.getLogger("dep2p.messaging")


def stream_protocol(realm_id: RealmId) -> str:
    """The libp2p protocol id of app streams."""
    return f"/dep2p/app/{realm_id}/stream/1.0.0"


class StreamService:
    """All streams of one realm."""

    def __init__(
        self,
        context: MessagingContext,
        realm_id: RealmId,
        registry: Registry,
        load_of: Callable[[PeerId], PeerLoad],
    ) -> None:
        self.protocol: str = stream_protocol(realm_id)
        self.is_draining: bool = False
        self.trace_log: TraceLog | None = None
        self._context = context
        self._gate = context.gate
        self._limits = context.limits
        self._counters = context.counters
        self._registry = registry
        self._load_of = load_of
        self._streams: dict[MessageStream, None] = {}
        self._nursery: trio.Nursery | None = None
        self.lingering: int = 0
        """Streams that their openers have left and whose other sides have not ended yet."""

    def serve_in(self, nursery: trio.Nursery | None) -> None:
        """Set the nursery of streams that their openers have left; with None no stream is opened any more."""
        self._nursery = nursery

    @property
    def streams(self) -> list[MessageStream]:
        """The streams that have not ended."""
        return list(self._streams)

    def drain(self) -> None:
        """Refuse new streams, and those that wait for a handler."""
        self.is_draining = True
        for entry in self._registry.streams.values():
            entry.dismiss_line()

    def _make(
        self, stream: ByteStream, *, is_opener: bool, timeouts: StreamTimeouts = NO_OWN_TIMEOUTS
    ) -> MessageStream:
        made = MessageStream(stream, self._context, is_opener=is_opener, timeouts=timeouts)
        self._streams[made] = None
        return made

    @asynccontextmanager
    async def stream(
        self,
        peer: PeerId,
        name: str,
        body: bytes,
        headers: Mapping[str, object] | None,
        timeouts: StreamTimeouts,
        *,
        is_one_try: bool = False,
    ) -> AsyncGenerator[MessageStream]:
        """See `Messaging.stream`."""
        nursery = self._nursery
        if nursery is None:
            raise StreamClosedError("messaging is not running")
        check_text(peer, "the peer")
        body = as_bytes(body, "the message")
        check_body(body, self._limits.message_bytes_max)
        head = self._context.encoder.encode_with(name, timeouts.headers(), headers)
        try:
            raw = await open_member_stream(self._gate, peer, self.protocol, self._limits)
        except Dep2pError as error:
            error.is_unsent = True
            if self.trace_log is not None:
                trace_unopened_stream(self.trace_log, peer, name, outcome_of(error))
            raise
        stream = self._make(raw, is_opener=True, timeouts=timeouts)
        lingers = False
        log, began = self.trace_log, trio.current_time()
        if log is not None and name == FILES_NAME:
            keep_last_item(stream)
        try:
            await stream.open(name, head, body, dict(headers or {}))
            self._counters["streams_opened"] += 1
            if log is not None:
                trace_stream(log, peer, name, "out", None, 0.0)
            yield stream
            await stream.aclose()
            stream.raise_unreported()
            if not stream.is_over and self._nursery is nursery:  # the service still runs
                lingers = True
                nursery.start_soon(run_contained, partial(self._linger, stream), "a stream that its opener left")
        except MessageTooLargeError as error:
            if abort_for_refused_item(stream, error):
                await stream.aclose()
            raise
        finally:
            if log is not None:
                trace_stream(log, peer, name, "out", stream, trio.current_time() - began, is_one_try=is_one_try)
            if not lingers:
                self._forget(stream)

    async def _linger(self, stream: MessageStream) -> None:
        """Wait for the end of a stream that the app has left: its data must still reach the peer."""
        self.lingering += 1
        try:
            timeout_s = timeouts_of(stream).idle_s or self._limits.stream_item_timeout_s
            await run_while_moving(stream.finish, lambda: stream.progress, timeout_s, least=LEFT_BYTES_MIN)
        finally:
            self.lingering -= 1
            if not stream.is_over:
                self._counters["streams_closed_unfinished"] += 1
            self._forget(stream)

    def _forget(self, stream: MessageStream) -> None:
        del self._streams[stream]
        if not stream.is_closed:
            stream.reset()

    # Serving

    async def serve(self, raw: ByteStream) -> None:
        """A peer opened a stream: find its handler, run it, end the stream. Never raises for what the peer does."""
        stream = self._make(raw, is_opener=False)
        load = self._load_of(stream.peer)
        load.streams += 1
        try:
            if not self._gate.is_verified(raw.connection):
                stream.lose_membership()
            elif load.streams > self._limits.streams_inbound_per_peer_max:
                load.refused("streams")
                self._refuse(
                    stream,
                    OverloadedError(
                        f"this peer has {load.streams - 1} streams here, the most allowed "
                        "(streams_inbound_per_peer_max): open more when some have ended"
                    ),
                )
            else:
                stream.start()
                await self._serve(stream)
            # Without a limit in time: a slow opener can still read the data that the handler sent.
            await stream.finish()
        finally:
            load.streams -= 1
            self._forget(stream)

    def _refuse(self, stream: MessageStream, error: WireError) -> None:
        self._counters[f"streams_refused_{error.code.name.lower()}"] += 1
        headers = retry_after_headers(error.retry_after_ms) if isinstance(error, RateLimitedError) else b""
        stream.abort(error, error.code, str(error), headers)

    async def _serve(self, stream: MessageStream) -> None:
        try:
            await stream.opened_by_peer()
        except Dep2pError as error:
            logger.debug("a stream of %s was not opened: %s", stream.peer, error)
            return
        if refusal := self._refusal(stream):
            self._refuse(stream, refusal)
            return
        entry, wait_s = self._registry.streams[stream.name], timeouts_of(stream).open_s
        waiting = trio.move_on_after(wait_s or 0.0)
        turn = StreamTurn(stream.peer, waiting.cancel)
        entry.enter(turn, can_wait=wait_s is not None)
        unsubscribe = self._gate.rights.subscribe(partial(self._end_if_denied, stream))
        try:
            if turn.program is None and wait_s:
                with waiting:
                    await wait_abandoned(stream)
            if stream.error is not None:
                logger.debug("a stream of %s ended before it had a handler: %s", stream.peer, stream.error)
            elif turn.program is None:
                self._turn_away(stream, entry, wait_s)
            elif refusal := self._rate_refusal(stream, entry):
                self._refuse(stream, refusal)
            else:
                await self._handle(stream, turn.program.fn)
        finally:
            unsubscribe()
            entry.leave(turn)

    def _refusal(self, stream: MessageStream) -> WireError | None:
        if self.is_draining:
            return OverloadedError("the receiving node is about to stop")
        if denial := self._gate.rights.denial(stream.peer, RightKind.STREAM, stream.name):
            return denial
        if stream.name not in self._registry.streams:
            return NoHandlerError(f"no handler for streams {stream.name[:200]!r}")
        return None

    def _rate_refusal(self, stream: MessageStream, entry: StreamEntry) -> RateLimitedError | None:
        load = self._load_of(stream.peer)
        wait_s = load.stream_wait_s(stream.name, entry.rate_per_s, trio.current_time())
        if not wait_s:
            return None
        load.refused("stream_rate")
        retry_ms = int(wait_s * 1000) + 1
        text = f"this peer opens streams of this name faster than allowed: try again after {retry_ms} ms"
        return RateLimitedError(text, retry_ms)

    def _turn_away(self, stream: MessageStream, entry: StreamEntry, waited_s: float | None) -> None:
        """Refuse a stream that got no handler."""
        busy = (
            f"{entry.places.taken} streams of this name are open here, {entry.places.held(stream.peer)} of them yours"
        )
        if refusal := self._refusal(stream):
            self._refuse(stream, refusal)
        elif waited_s is None:
            self._load_of(stream.peer).refused("stream_places")
            self._refuse(stream, OverloadedError(f"{busy}: open more when some have ended, or give open_timeout_s"))
        else:  # an ordinary step in the search for a free member, so `dep2p check` does not report it
            error = OverloadedError(f"no handler became free within {waited_s:g} s (open_timeout_s): {busy}")
            stream.abort(error, error.code, str(error))

    def _end_if_denied(self, stream: MessageStream) -> None:
        rights = self._gate.rights
        if rights.is_shut_out(stream.peer):
            stream.lose_membership()  # also drops the items that the handler has not read
        elif not stream.is_over and (denial := rights.denial(stream.peer, RightKind.STREAM, stream.name)):
            self._refuse(stream, denial)

    async def _handle(self, stream: MessageStream, handler: StreamHandler) -> None:
        self._counters["streams_accepted"] += 1
        log, began = self.trace_log, trio.current_time()
        if log is not None:
            trace_stream(log, stream.peer, stream.name, "in", None, 0.0)
        try:
            await self._run_handler(stream, handler)
        finally:
            if log is not None:
                trace_stream(log, stream.peer, stream.name, "in", stream, trio.current_time() - began)

    async def _run_handler(self, stream: MessageStream, handler: StreamHandler) -> None:
        try:
            with trio.CancelScope() as scope:
                stream.accept(scope)
                await handler(stream)
        except HandlerError as error:
            if error is not stream.error:  # the handler raised it itself, and did not pass on the opener's
                self._counters["handlers_failed"] += 1
                stream.abort(error, ErrorCode.HANDLER_FAILED, str(error))
        except handler_failures() as error:
            if stream.is_unwanted and isinstance(error, Dep2pError):
                logger.debug("the handler of streams %r ended by %r", stream.name, error)
                return
            self._counters["handlers_failed"] += 1
            logger.exception("the stream handler %r failed", stream.name)
            if not abort_for_refused_item(stream, error):
                stream.abort(HandlerError("the handler failed"), ErrorCode.HANDLER_FAILED, "the handler failed")
