"""Messaging of one joined realm: request, notify, stream, broadcast, and the handlers of all of them."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from dep2p.base.arguments import checks_arguments, unchecked
from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.deadlines import DeadlineTimer
from dep2p.base.concurrency.shared_nursery import shared_nursery
from dep2p.base.limits import HANDLER_CONCURRENCY, Limits
from dep2p.errors import Dep2pError, RequestTimeoutError
from dep2p.host.interface import ByteStream, Connection, Host
from dep2p.node.messaging.caller import BulkLink, Caller, OutboundLink
from dep2p.node.messaging.context import MessageCall, MessagingContext, OnAnswer, Withdraw
from dep2p.node.messaging.handlers import (
    NotifyEntry,
    NotifyHandler,
    Registry,
    RequestHandler,
)
from dep2p.node.messaging.message_stream import MessageStream
from dep2p.node.messaging.offered_services import OfferedService, OfferedServices, ServiceHandler
from dep2p.node.messaging.responder import InboundLink
from dep2p.node.messaging.stream_handlers import StreamHandler
from dep2p.node.messaging.stream_service import StreamService
from dep2p.node.messaging.trace_events import TracedCall, outcome_of, trace_notify, trace_request
from dep2p.node.messaging.worker_pool import Workers
from dep2p.node.realm.interface import RealmGate
from dep2p.node.realm.links.fairness import Fairness
from dep2p.node.realm.links.link import LinkPool
from dep2p.node.tracing.event_log import TraceLog
from dep2p.protocols.control_link.opening import CONTROL_STREAM
from dep2p.protocols.messaging.admission import PeerLoad
from dep2p.protocols.messaging.incoming import Notification, Request
from dep2p.protocols.messaging.stream_timeouts import NO_OWN_TIMEOUTS, StreamTimeouts, handler_wait_s
from dep2p.protocols.services.waiting import WaitingQuery, WaitingReport
from dep2p.protocols.wire.payload import check_name
from dep2p.types import PeerId, RealmId, Rng
lazy from dep2p.node.messaging.broadcast import to_each

__all__ = [
    "MessageStream",
    "Messaging",
    "MessagingPeerStats",
    "Notification",
    "NotifyHandler",
    "Request",
    "RequestHandler",
    "StreamHandler",
    "message_protocol",
]

logger: logging.Logger = logging.getLogger("dep2p.messaging")

_INBOUND_LINKS_PER_PEER_MAX: Final = 8
"""A peer needs two; more appear for a moment when it reconnects."""


def message_protocol(realm_id: RealmId) -> str:
    """The libp2p protocol id of requests and notifies."""
    return f"/dep2p/app/{realm_id}/msg/1.0.0"


@dataclass(frozen=True, slots=True)
class MessagingPeerStats:
    """One peer's share of messaging at this moment."""

    peer: PeerId
    links_out: int
    links_in: int
    requests_out: int
    """Requests of ours that wait for this peer's answer."""
    requests_in: int
    """This peer's requests that are in progress here."""
    queued_out_items: int
    queued_out_bytes: int
    queued_in_items: int
    """Notifies of this peer that wait for their handlers."""
    queued_in_bytes: int


@checks_arguments
class Messaging:
    """The app messages of one realm. Everything but `run` may be called while `run` runs in another task."""

    def __init__(
        self,
        host: Host,
        gate: RealmGate,
        realm_id: RealmId,
        limits: Limits,
        *,
        rng: Rng,
        fairness: Fairness | None = None,
    ) -> None:
        """``fairness``: the node's instance, which all its realms share."""
        self._host = host
        self._gate = gate
        self._limits = limits
        self._protocol = message_protocol(realm_id)
        self._timer = DeadlineTimer(self._on_time)
        self.fairness: Fairness = fairness or Fairness()
        self._context = context = MessagingContext(gate, limits, self._timer, self.fairness)
        self._counters = context.counters
        self._registry = Registry()
        self.offered: OfferedServices = OfferedServices(self._registry)
        """The services that this node offers in the realm."""
        self._workers = Workers()
        self._pool: LinkPool[OutboundLink] = LinkPool(gate, self._protocol, limits, self._counters, self._outbound_link)
        self._caller = Caller(self._pool, context, rng)
        self._bulk_pool: LinkPool[OutboundLink] = LinkPool(
            gate, self._protocol, limits, self._counters, partial(BulkLink, context=context)
        )
        self._bulk_caller = Caller(self._bulk_pool, context, rng)
        self.append_notify: Callable[[str, str, bytes], bool] = self._caller.append_notify
        """Does `notify` at once for a further message of a burst; False when it has done nothing."""
        self._inbound: dict[InboundLink, None] = {}
        self._loads: dict[PeerId, PeerLoad] = {}
        self._streams = StreamService(context, realm_id, self._registry, self._load)
        self._nursery: trio.Nursery | None = None
        self._idle_check_at = float("inf")
        self._is_draining = False
        self._trace_log: TraceLog | None = None

    def trace_to(self, log: TraceLog | None) -> None:
        """Write events to this trace from now on; None stops tracing."""
        self._trace_log = self._streams.trace_log = log
        for link in self._inbound:
            link.trace_log = log

    @property
    def trace_log(self) -> TraceLog | None:
        """The trace that is on."""
        return self._trace_log

    @property
    def realm_id(self) -> RealmId:
        """The realm whose members it talks to."""
        return self._gate.realm_id

    # Life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. ``task_status.started`` is called when peers can reach the handlers."""
        unsubscribe = self._gate.subscribe_unverified(self._on_unverified)
        unfollow = self._gate.subscribe_verified(self._follow)
        unwatch = self._host.watch_calls(self._has_calls)
        try:
            async with shared_nursery(self._serve_in) as nursery:
                self._workers.serve_in(nursery)
                self._host.set_stream_handler(self._protocol, self._accept_link)
                self._host.set_stream_handler(self._streams.protocol, self._accept_stream)
                if self._limits.link_idle_timeout_s > 0:
                    self._idle_check_at = trio.current_time() + self._limits.link_idle_timeout_s
                    self._timer.schedule(self._idle_check_at)
                task_status.started()
                await self._timer.run()
        finally:
            unsubscribe()
            unfollow()
            unwatch()
            self._host.remove_stream_handler(self._protocol)
            self._host.remove_stream_handler(self._streams.protocol)
            for stream in self._streams.streams:
                stream.reset()

    def _serve_in(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery
        self._pool.serve_in(nursery)
        self._bulk_pool.serve_in(nursery)
        self._streams.serve_in(nursery)

    def _on_time(self, now: float) -> float:
        following = self._idle_check_at
        if now >= following:
            self._pool.close_idle()
            self._bulk_pool.close_idle()
            following = self._idle_check_at = now + self._limits.link_idle_timeout_s
        parts: list[OutboundLink | InboundLink | MessageStream] = [
            *self._outbound(),
            *self._inbound,
            *self._streams.streams,
        ]
        for part in parts:
            part.on_deadline(now)
            deadline = part.next_deadline()
            if deadline is not None:
                following = min(following, deadline)
        return following

    def _has_calls(self, connection: Connection) -> bool:
        links = [*self._outbound(), *self._inbound]
        has_requests = any(link.connection is connection and link.is_busy for link in links)
        return has_requests or any(stream.is_on(connection) for stream in self._streams.streams)

    def _on_unverified(self, connection: Connection) -> None:
        for link in [*self._outbound(), *self._inbound]:
            if link.connection.id == connection.id:
                link.lose_membership()
        for stream in self._streams.streams:
            if stream.is_on(connection):
                stream.lose_membership()

    async def drain(self) -> None:
        """Refuse new inbound work from now on (OVERLOADED), and wait for work in flight and for sent messages.

        Waits at most ``Limits.drain_timeout_s``; the rest is counted as ``drain_abandoned``.
        """
        self._is_draining = True
        self._streams.drain()
        for inbound in self._inbound:
            inbound.drain()
        try:
            with trio.move_on_after(self._limits.drain_timeout_s):
                while self._work_left():  # noqa: ASYNC110  (many parts end work, and this happens once in a life)
                    await trio.sleep(0.02)
                for link in [*self._inbound, *self._outbound()]:
                    await link.flush()
        finally:  # also when the caller has the same timeout, and cancels this first
            self._counters["drain_abandoned"] += self._work_left()

    def _work_left(self) -> int:
        jobs = sum(load.jobs + load.streams for load in self._loads.values())
        if (control := self._registry.streams.get(CONTROL_STREAM)) is not None:
            jobs -= control.places.taken  # such a link may itself wait for this drain; the daemon counts its calls
        return jobs + self._streams.lingering + sum(link.notifies_pending for link in self._inbound)

    # Links

    def _outbound(self) -> list[OutboundLink]:
        return [*self._pool.running(), *self._bulk_pool.running()]

    def _follow(self, connection: Connection) -> None:
        self._pool.follow(connection)
        self._bulk_pool.follow(connection)

    def _outbound_link(self, stream: ByteStream) -> OutboundLink:
        return OutboundLink(stream, self._context)

    async def _accept_link(self, stream: ByteStream) -> None:
        if self._nursery is None:
            stream.reset()
            return
        # In our own nursery: received messages are still handled when the connection is gone.
        self._nursery.start_soon(run_contained, partial(self._serve_link, stream, self._nursery), "a served link")

    async def _accept_stream(self, stream: ByteStream) -> None:
        if self._nursery is None:
            stream.reset()
            return
        self._nursery.start_soon(run_contained, partial(self._streams.serve, stream), "a served stream")

    async def _serve_link(self, stream: ByteStream, nursery: trio.Nursery) -> None:
        load = self._load(stream.connection.peer)
        if load.links >= _INBOUND_LINKS_PER_PEER_MAX:
            self._counters["links_refused_per_peer_max"] += 1
            stream.reset()
            return
        load.links += 1
        link: InboundLink | None = None
        try:
            link = InboundLink(
                stream,
                self._context,
                registry=self._registry,
                workers=self._workers,
                load=load,
                nursery=nursery,
                links=self._inbound,
            )
            self._inbound[link] = None
            link.trace_log = self._trace_log
            if self._is_draining:
                link.drain()
            if self._gate.is_verified(stream.connection):
                link.start()
            else:
                link.lose_membership()
            await link.run()
            if link.notifies_handled is not None:
                await link.notifies_handled.wait()
        finally:
            load.links -= 1
            if link is not None:
                self._inbound.pop(link, None)
                link.finished.set()

    def report_waiting(self, peer: PeerId, query: WaitingQuery) -> WaitingReport:
        """Give back the waiting requests that a caller asks for, and report on the rest."""
        links = (link for link in self._inbound if link.peer == peer)
        works = [(link, work) for link in links for work in link.movable_works(query.name, query.movable)]
        waiting = [(link, work) for link, work in works if work.is_waiting]
        for link, work in waiting[: query.give_back]:
            link.give_back(work)
        entry = self._registry.requests.get(query.name)
        # A program that joins or leaves gives the service a new queue, which does not count the jobs from before.
        free = 0 if entry is None else min(entry.queue.room_for(peer), self.offered.free_handlers(query.name))
        return WaitingReport(len(works) - len(waiting), max(0, len(waiting) - query.give_back), free)

    def _load(self, peer: PeerId) -> PeerLoad:
        load = self._loads.get(peer)
        if load is None:
            if len(self._loads) >= self._limits.peers_known_max:
                for idle in [known for known, its in self._loads.items() if its.is_idle]:
                    del self._loads[idle]
            load = self._loads[peer] = PeerLoad(self._limits, peer, self.fairness.ledger)
        return load

    # Handlers

    def on_request(
        self,
        name: str,
        handler: RequestHandler,
        *,
        concurrency: int = HANDLER_CONCURRENCY,
        rate_per_s: float = 0.0,
        waiting_max: int = 1024,
        service: OfferedService | None = None,
    ) -> Callable[[], None]:
        """Handle requests named ``name`` with ``handler``; returns a function that unregisters it.

        ``concurrency``: how many handlers run at a time across all peers; one peer may use seven eighths of them. Up to
        ``waiting_max`` more requests per peer wait, and the peers take turns; further ones get OVERLOADED.
        ``rate_per_s``: requests per second from one peer, 0 for no limit; those over it get RATE_LIMITED. The handler
        is cancelled when the caller gives up, its deadline passes or its link closes. Raises ``ValueError`` when the
        name is taken or a value is invalid. A handler without an ``await`` may run in the task that reads the request,
        which is faster.

        ``service``: offer it to all members; other handlers of this node with the same offer share the requests.
        """
        if service is not None:
            return self.offered.add(service, ServiceHandler(handler, concurrency, rate_per_s, waiting_max))
        return self._registry.on_request(
            name, handler, concurrency=concurrency, rate_per_s=rate_per_s, waiting_max=waiting_max
        )

    def on_notify(
        self, name: str, handler: NotifyHandler, *, concurrency: int = 64, rate_per_s: float = 0.0
    ) -> Callable[[], None]:
        """Handle notifications named ``name`` with ``handler``; returns a function that unregisters it.

        One peer's notifications are handled one at a time, in the order sent; ``concurrency`` counts across peers. A
        peer over ``rate_per_s`` is slowed down, and so is one whose queue here is full; nothing is dropped in either
        case. Raises ``ValueError`` when the name is taken or a value is invalid.
        """
        return self._registry.on_notify(name, handler, concurrency=concurrency, rate_per_s=rate_per_s)

    def on_stream(
        self,
        name: str,
        handler: StreamHandler,
        *,
        concurrency: int = HANDLER_CONCURRENCY,
        rate_per_s: float = 0.0,
        service: OfferedService | None = None,
        streams_max: int | None = None,
    ) -> Callable[[], None]:
        """Serve streams named ``name`` with ``handler``; returns a function that unregisters it.

        The stream ends when the handler returns; an exception aborts it, and the opener gets HandlerError, which has
        the exception's text only if that was a HandlerError. Above ``concurrency`` open streams of this name, openers
        get OVERLOADED; a peer that opens more than ``rate_per_s`` streams per second gets RATE_LIMITED. A handler that
        does not notice the stream's early end is cancelled after ``Limits.close_timeout_s``. Raises ``ValueError`` as
        the other ``on_`` methods do.

        ``service`` is as for `on_request`. ``streams_max`` is for a handler that queues streams itself: it gets up to
        that many of those that have no timeouts of their own, and so cannot wait for it here.
        """
        if service is not None:
            return self.offered.add_streams(service, handler, concurrency, rate_per_s)
        return self._registry.on_stream(
            name, handler, concurrency=concurrency, rate_per_s=rate_per_s, streams_max=streams_max
        )

    @property
    def notify_entries(self) -> Mapping[str, NotifyEntry]:
        """The notification handlers by name, for messages that arrive another way; updated as handlers come and go."""
        return self._registry.notifies

    def watch_notify_handlers(self, on_added: Callable[[str], None]) -> Callable[[], None]:
        """Call ``on_added`` with the name of each new notification handler; return a function that unsubscribes."""
        return self._registry.watch_notifies(on_added)

    # Verbs

    @unchecked
    async def request(
        self,
        peer: PeerId,
        name: str,
        body: bytes,
        *,
        timeout_s: float | None = None,
        idempotent: bool = False,
        headers: Mapping[str, object] | None = None,
    ) -> bytes:
        """Send a request to ``peer`` and wait for the response.

        ``timeout_s`` (``Limits.request_timeout_s`` by default; ``math.inf`` for no limit) bounds the whole call:
        finding the peer, and all attempts. Only an ``idempotent`` request is retried: after TIMEOUT, OVERLOADED,
        RATE_LIMITED or a lost link. Cancelling the call cancels the handler on the other side.

        Raises the :class:`~dep2p.errors.WireError` that the peer returned, RequestTimeoutError, StreamClosedError (the
        link ended; the request may or may not have been handled), PeerNotFoundError, NotMemberError,
        ProtocolNotSupportedError, MessageTooLargeError (nothing was sent), or ``ValueError`` for bad headers.
        """
        answer = await self.request_once(peer, MessageCall(name, body, timeout_s, idempotent, headers))
        return answer if type(answer) is bytes else bytes(answer)

    @unchecked
    async def request_bulk(self, peer: PeerId, name: str, body: bytes, *, timeout_s: float | None = None) -> bytes:
        """Like `request`, for the node's own protocols that move stored data. They have a link of their own, so that
        no program's request waits behind a page, and their time does not run out while a page is on its way."""
        answer = await self.request_once(peer, MessageCall(name, body, timeout_s, is_bulk=True))
        return answer if type(answer) is bytes else bytes(answer)

    @unchecked
    def request_now(self, peer: PeerId, name: str, body: bytes) -> Awaitable[bytes] | None:
        """Begin a `request` without options, and return its wait, which the caller awaits in the same step. Returns
        None, with nothing done, when it cannot be sent at once."""
        return self._caller.request_now(peer, name, body) if self._trace_log is None else None

    @unchecked
    def begin_request(self, peer: PeerId, call: MessageCall, on_answer: OnAnswer) -> Withdraw | None:
        """For the daemon: do as `request_once` without a task, for a ``call`` that is already checked. Returns None,
        with nothing done, for a request that must wait, or may be retried or traced."""
        return self._caller.begin_request(peer, call, on_answer) if self._trace_log is None else None

    @unchecked
    def can_begin(self, peer: PeerId) -> bool:
        """Whether `begin_request` would now send a request that is not idempotent."""
        return self._trace_log is None and self._caller.can_begin(peer)

    @unchecked
    def request_once(self, peer: PeerId, call: MessageCall) -> Coroutine[object, object, bytes]:
        """Like `request`, with its arguments in ``call``, which also says whether the caller does its own retries. The
        answer keeps its headers."""
        log, caller = self._trace_log, self._bulk_caller if call.is_bulk else self._caller
        return caller.request(peer, call) if log is None else self._traced_request(log, caller, peer, call)

    async def _traced_request(self, log: TraceLog, caller: Caller, peer: PeerId, call: MessageCall) -> bytes:
        began, outcome, reply_size = trio.current_time(), "ok", None
        try:
            reply = await caller.request(peer, call)
            reply_size = len(reply)
            return reply
        except BaseException as error:
            outcome = outcome_of(error, is_one_try=call.is_one_try, is_to_all=call.is_to_all)
            raise
        finally:
            traced = TracedCall(peer, call.name, "out", len(call.body))
            trace_request(log, traced, outcome, trio.current_time() - began, reply_size)

    @unchecked
    async def notify(
        self, peer: PeerId, name: str, body: bytes, *, headers: Mapping[str, object] | None = None
    ) -> None:
        """Send a one-way message. Notifications to one peer arrive in the order of the calls, or not at all.

        When the peer gets a better connection, new notifications wait for those on the old connection, unless that is
        silent for 5 s. Returns when the message is in the bounded buffer of the link; waits while that is full. Raises
        PeerNotFoundError, NotMemberError, ProtocolNotSupportedError, StreamClosedError, RequestTimeoutError (no link
        within ``Limits.request_timeout_s``), MessageTooLargeError or ``ValueError``; in these cases nothing was sent.
        """
        if not headers and self.append_notify(peer, name, body):
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await self._caller.notify(peer, name, body, headers, self._trace_log is None)
        if self._trace_log is not None:
            trace_notify(self._trace_log, TracedCall(peer, name, "out", len(body)), "ok")

    def stream(
        self,
        peer: PeerId,
        name: str,
        body: bytes = b"",
        *,
        headers: Mapping[str, object] | None = None,
        open_timeout_s: float | None = None,
        idle_timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[MessageStream]:
        """Open a two-way stream of items, with ``body`` as the opening payload: ``async with … as stream``.

        Entering waits until the peer's handler accepts it, and raises what `request` raises. Leaving the block closes
        this side, waits briefly for the peer to close its side (see `MessageStream.aclose`), and raises the error with
        which the peer aborted the stream, if no other call has raised it. Leaving the block with an exception resets
        the stream. The timeouts are those of `Node.stream`.
        """
        timeouts = NO_OWN_TIMEOUTS
        if open_timeout_s is not None or idle_timeout_s is not None:
            timeouts = StreamTimeouts(handler_wait_s(open_timeout_s, idle_timeout_s, self._limits), idle_timeout_s)
        return self._streams.stream(peer, name, body, headers, timeouts)

    def try_stream(
        self, peer: PeerId, call: MessageCall, idle_timeout_s: float | None
    ) -> AbstractAsyncContextManager[MessageStream]:
        """Like `stream`, for a caller that looks further if no handler of the peer is free in ``call.timeout_s``."""
        timeouts = StreamTimeouts(handler_wait_s(call.timeout_s, idle_timeout_s, self._limits), idle_timeout_s)
        return self._streams.stream(peer, call.name, call.body, call.headers, timeouts, is_one_try=True)

    async def broadcast_request(
        self,
        peers: Iterable[PeerId],
        name: str,
        body: bytes,
        *,
        timeout_s: float | None = None,
        idempotent: bool = False,
        concurrency: int = 16,
        headers: Mapping[str, object] | None = None,
    ) -> dict[PeerId, bytes | Dep2pError]:
        """Send a `request` to each peer, at most ``concurrency`` at a time; return each one's response or error, in the
        order of the peers.
        """
        return await self.request_each(peers, MessageCall(name, body, timeout_s, idempotent, headers), concurrency)

    async def request_each(
        self, peers: Iterable[PeerId], call: MessageCall, concurrency: int
    ) -> dict[PeerId, bytes | Dep2pError]:
        """Like `broadcast_request`, with its arguments in ``call``."""
        check_name(call.name)
        if call.timeout_s is not None and not call.timeout_s >= 0:
            raise ValueError(f"timeout_s is {call.timeout_s}: it cannot be negative")

        async def ask(peer: PeerId) -> bytes:
            return bytes(await self.request_once(peer, call))

        return await to_each(peers, ask, concurrency)

    async def broadcast_notify(
        self,
        peers: Iterable[PeerId],
        name: str,
        body: bytes,
        *,
        concurrency: int = 16,
        headers: Mapping[str, object] | None = None,
    ) -> dict[PeerId, Dep2pError | None]:
        """Send a `notify` to each peer; return None or an error for each, in the order of the peers.

        A peer whose link stays full for ``Limits.request_timeout_s`` gets RequestTimeoutError, and does not delay the
        others.
        """
        check_name(name)

        async def one(peer: PeerId) -> None:
            with trio.move_on_after(self._limits.request_timeout_s):
                await self.notify(peer, name, body, headers=headers)
                return
            raise RequestTimeoutError(f"{peer} does not accept notifies now")

        return await to_each(peers, one, concurrency)

    # Watching

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name; each drop and refusal has its reason in its name."""
        for link in [*self._outbound(), *self._inbound]:
            link.collect_counts()
        return dict(self._counters)

    def stats(self) -> list[MessagingPeerStats]:
        """Return the current in-flight and queued counts for each peer that has a link."""
        out = dict(self._pool.links)
        into: dict[PeerId, list[InboundLink]] = {}
        for link in self._inbound:
            into.setdefault(link.peer, []).append(link)
        return [_peer_stats(peer, out.get(peer), into.get(peer, []), self._loads.get(peer)) for peer in {**out, **into}]


def _peer_stats(
    peer: PeerId, out: OutboundLink | None, into: list[InboundLink], load: PeerLoad | None
) -> MessagingPeerStats:
    outputs = [link.out for link in into] + ([out.out] if out is not None else [])
    return MessagingPeerStats(
        peer=peer,
        links_out=int(out is not None),
        links_in=len(into),
        requests_out=out.requester.in_flight if out is not None else 0,
        requests_in=load.jobs if load is not None else 0,
        queued_out_items=sum(output.items for output in outputs),
        queued_out_bytes=sum(output.waiting_bytes for output in outputs),
        queued_in_items=sum(len(link.inbox) for link in into),
        queued_in_bytes=sum(link.inbox.queued_bytes for link in into),
    )
