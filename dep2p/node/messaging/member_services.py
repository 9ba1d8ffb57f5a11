"""Services of one realm: requests and streams to any member that offers them, and their descriptions."""

import logging
import math
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final
from zlib import crc32

import trio
from msgspec import Struct, json

from dep2p.base.arguments import as_bytes
from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.shared_nursery import shared_nursery
from dep2p.base.limits import Limits
from dep2p.errors import (
    Dep2pError,
    HandlerError,
    NoHandlerError,
    OverloadedError,
    ProtocolError,
    RateLimitedError,
    RequestTimeoutError,
    ServiceNotFoundError,
    ServiceUnavailableError,
    StreamClosedError,
)
from dep2p.errors.outside_text import one_line
from dep2p.node.messaging.any_call import SURELY_NOT_RUN, TRIES_MAX, AnyCall, failure_of
from dep2p.node.messaging.broadcast import to_each
from dep2p.node.messaging.context import MessageCall, Withdraw
from dep2p.node.messaging.message_stream import MessageStream
from dep2p.node.messaging.request_moves import RequestMoves, SentRequest
from dep2p.node.messaging.service import Messaging
from dep2p.node.messaging.service_streams import ServiceStreams
from dep2p.node.messaging.trace_events import TracedCall, trace_request
from dep2p.node.realm.membership import Membership
from dep2p.node.realm.topology import CONNECT_ROUND_TRIPS
from dep2p.protocols.messaging.incoming import Request
from dep2p.protocols.messaging.retry import RetryPolicy
from dep2p.protocols.messaging.stream_timeouts import (
    handler_wait_s,
)
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.statement import ServiceOffer
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.services.choice import Failure, MemberChoice, MemberStanding
from dep2p.protocols.services.info import INFO_NAME, ServiceInfo, ServiceInfos, decode_infos, encode_infos
from dep2p.protocols.services.options import AnyOptions, AnyStreamOptions
from dep2p.protocols.services.waiting import WAITING_NAME, WaitingQuery, WaitingReport, decode_waiting
from dep2p.protocols.timing.backoff import Backoff
from dep2p.protocols.wire.payload import check_name
from dep2p.traces.schema import UNSERVED
from dep2p.types import PeerId, Rng

CONNECTED_ENOUGH: Final = 8
"""If fewer connected members than this offer a service, the node connects to more of them."""
REACH_OUT_INTERVAL_S: Final = 5.0
"""Seconds between two such attempts."""
INFO_TIMEOUT_S: Final = 5.0
INFO_CONCURRENCY: Final = 8
INFO_RATE_PER_S: Final = 20.0
_TRIED_SHOWN_MAX: Final = 8
_TRY_MIN_S: Final = 0.01
"""Another round starts only if this much time is left, and at least twice the last round trip."""
_OFFER_PAUSES: Final = Backoff(first_s=0.01, max_s=0.25)
"""Pauses of a request that waits for its service. Offers change by records, rights and this node's own handlers."""

_logger = logging.getLogger("dep2p.services")


class AnyAnswer(Struct, frozen=True):
    """The answer of the member that was chosen."""

    peer: PeerId
    data: bytes


type FirstOutcome = AnyAnswer | Exception | Callable[[], Awaitable[AnyAnswer]]
"""The end of a request's first try: the answer, the final error, or the further tries, which need a task."""


@dataclass(frozen=True, slots=True)
class ServiceMember:
    """A member that offers a service, and this node's experience with it."""

    peer: PeerId
    offer: ServiceOffer
    is_connected: bool
    standing: MemberStanding | None


@dataclass(frozen=True, slots=True)
class ServiceMemberInfo:
    """A member's own report on its services, and the round-trip time of the query."""

    services: tuple[ServiceInfo, ...]
    rtt_s: float


class MemberServices:
    """Calls the services of one realm, and answers queries about this node's own."""

    def __init__(self, messaging: Messaging, membership: Membership, limits: Limits, own: PeerId, *, rng: Rng) -> None:
        self._messaging = messaging
        self._membership = membership
        self._limits = limits
        self._own = own
        self._choice = MemberChoice(rng)
        self._streams = ServiceStreams(messaging, self, self._choice)
        self._moves: dict[tuple[str | None, ...], RequestMoves] = {}
        """By what their requests want."""
        self._retry = RetryPolicy(limits, rng)
        self._rng = rng
        self._counts: Counter[str] = Counter()
        self._nursery: trio.Nursery | None = None
        self._reach_out_at = float("-inf")
        self._is_draining = False

    # RealmService

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        unregister = self._messaging.on_request(
            INFO_NAME, self._answer_infos, concurrency=INFO_CONCURRENCY, rate_per_s=INFO_RATE_PER_S
        )
        unregister_waiting = self._messaging.on_request(WAITING_NAME, self._answer_waiting)
        try:
            async with shared_nursery(self._serve_in):
                task_status.started()
                await trio.sleep_forever()
        finally:
            unregister()
            unregister_waiting()

    def _serve_in(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery

    async def drain(self) -> None:
        """Offer nothing any more. Messaging refuses requests that still come; their callers try other members."""
        self._is_draining = True
        self._messaging.offered.withdraw()
        await trio.lowlevel.checkpoint()

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return dict(self._counts)

    def stats(self) -> object:
        """Return the number of services known, and of members remembered."""
        return {"known": len(self._membership.offers.services()), "standings": len(self._choice)}

    async def _answer_infos(self, request: Request) -> bytes:
        try:
            name = request.body.decode("utf-8")
        except UnicodeDecodeError:
            raise HandlerError("the name of a service is text in UTF-8") from None
        await trio.lowlevel.checkpoint()
        return encode_infos(ServiceInfos(services=self._messaging.offered.infos(name)))

    async def _answer_waiting(self, request: Request) -> bytes:
        try:
            query = decode_waiting(request.body, WaitingQuery)
        except ProtocolError as error:
            raise HandlerError(str(error)) from None
        is_allowed = self._membership.rights.request_denial(request.peer, query.name) is None
        return json.encode(self._messaging.report_waiting(request.peer, query) if is_allowed else WaitingReport())

    # Who offers what

    def names(self) -> list[str]:
        """The names of all services that a member offers, this node's own included."""
        own = (offer.name for offer in self._messaging.offered.offers())
        return sorted({*self._membership.offers.services(), *own})

    def members(self, name: str) -> list[ServiceMember]:
        """The members that offer a service."""
        now = trio.current_time()
        return [
            ServiceMember(
                peer, offer, self._membership.topology.is_reachable(peer), self._choice.standing(name, peer, now)
            )
            for peer, offer in self._offers(name).items()
        ]

    def _offers(self, name: str) -> dict[PeerId, ServiceOffer]:
        """Return the offers of a service: this node's current ones, and those in other members' records."""
        rights, claimed = self._membership.rights, self._membership.offers.offers(name)
        offers = {peer: offer for peer, offer in claimed.items() if rights.allows(peer, RightKind.SERVE, name)}
        offers.pop(self._own, None)
        own = self._messaging.offered.offer(name)
        if own is not None:
            offers[self._own] = own
        return offers

    def _is_connected(self, peer: PeerId) -> bool:
        return self._membership.verified_connection(peer) is not None

    # Requests

    async def request_any(self, name: str, body: bytes, options: AnyOptions) -> AnyAnswer:
        """See `Node.request_any`."""
        check_name(name)
        timeout_s = options.get("timeout_s")
        timeout_s = self._limits.request_timeout_s if timeout_s is None else timeout_s
        if not timeout_s >= 0:
            raise ValueError(f"timeout_s is {timeout_s}: it cannot be negative")
        call = _call_of(name, body, timeout_s, options)
        self._counts["requests"] += 1
        request = _AnyRequest(self, call, began := trio.current_time())
        if self._membership.topology.is_leaf:
            with trio.move_on_after(timeout_s):
                await self._membership.look_up(MemberQuery("service", name))
        try:
            return await request.run()
        except ServiceNotFoundError, ServiceUnavailableError:
            if (log := self._messaging.trace_log) is not None and not request.has_failed_try:
                traced = TracedCall(self._own, name, "out", len(call.body))
                trace_request(log, traced, UNSERVED, trio.current_time() - began, None)
            raise

    def begin_request(self, call: AnyCall, on_outcome: Callable[[FirstOutcome], None]) -> Withdraw | None:
        """For the daemon: make the first try of `request_any` without a task, for a ``call`` that is already checked.

        Returns None, with nothing sent, for a request that must wait, or may be traced or run twice.
        """
        if call.idempotent or self._membership.topology.is_leaf:
            return None
        # All must be ready, or a second choice after a miss would favour those that are.
        if not (candidates := self.candidates(call)) or not all(map(self._messaging.can_begin, candidates)):
            return None
        attempt = self._new_try(call, self.choose(call, candidates))

        def on_answer(answer: bytes | Exception) -> None:
            outcome: FirstOutcome
            if isinstance(answer, bytes):
                outcome = attempt.answered(answer)
            else:
                try:
                    request = _AnyRequest(self, call, attempt.sent.sent_s)
                    outcome = partial(request.resume, candidates, attempt.failed(answer), attempt.sent.sent_s)
                except Exception as error:
                    outcome = error
            on_outcome(outcome)

        withdraw = None
        try:
            withdraw = self._messaging.begin_request(attempt.sent.peer, attempt.message(call.timeout_s), on_answer)
        finally:
            if withdraw is None:
                attempt.give_up()
        if withdraw is None:
            return None
        self._counts["requests"] += 1

        def give_up() -> None:
            attempt.give_up()
            withdraw()

        return give_up

    @asynccontextmanager
    async def stream_any(self, name: str, body: bytes, options: AnyStreamOptions) -> AsyncGenerator[MessageStream]:
        """See `Node.stream_any`."""
        check_name(name)
        idle_s = options.get("idle_timeout_s")
        call = _call_of(name, body, handler_wait_s(options.get("open_timeout_s"), idle_s, self._limits), options)
        await self._membership.look_up(MemberQuery("service", name))
        async with self._streams.open(call, idle_s) as stream:
            yield stream

    def providers(self, call: AnyCall) -> list[PeerId]:
        """The members that offer what a caller wants: all that are up, or else all."""
        fitting = self._fitting(call)
        return list(filter(self._membership.topology.is_reachable, fitting)) or fitting

    def _fitting(self, call: AnyCall) -> list[PeerId]:
        return [peer for peer, offer in self._offers(call.name).items() if call.fits(offer)]

    def _spare(self, call: AnyCall) -> Iterator[PeerId]:
        """Yield the members that are worth a new connection when all candidates are busy."""
        if len(self._membership.offers.offers(call.name)) >= CONNECTED_ENOUGH:
            yield from (peer for peer in self.providers(call) if not self._is_connected(peer))

    def candidates(self, call: AnyCall) -> list[PeerId]:
        """The members that offer what a caller wants: the connected ones and a few that are up, or else all."""
        fitting = self._fitting(call)
        connected = [peer for peer in fitting if self._is_connected(peer)]
        if len(connected) < min(len(fitting), CONNECTED_ENOUGH):
            others = [peer for peer in fitting if peer not in connected]
            # Each caller prefers its own few, so that all members get work.
            up = sorted(
                filter(self._membership.topology.is_reachable, others),
                key=lambda peer: crc32((peer + self._own).encode()),
            )
            connected += up[: CONNECTED_ENOUGH - len(connected)]
            if not up:
                self._reach_out(others)
        return connected or fitting

    def _reach_out(self, peers: list[PeerId]) -> None:
        """Connect to one further member, for the requests that follow: this one does not wait for a dial."""
        now = trio.current_time()
        if self._nursery is not None and now >= self._reach_out_at:
            self._reach_out_at = now + REACH_OUT_INTERVAL_S
            self._nursery.start_soon(self._connect, peers[int(self._rng.random() * len(peers))])

    async def _connect(self, peer: PeerId) -> None:
        self._counts["reached_out"] += 1
        try:
            await self._membership.connect(peer)
        except Dep2pError as error:
            _logger.debug("%s offers a service and is not reached: %s", peer, one_line(str(error)))

    def _moves_of(self, call: AnyCall) -> RequestMoves:
        """Return the moves of the requests that want the same as this one. Their task runs while any may be waiting."""
        key = call.name, call.group, call.version, call.schema
        if (moves := self._moves.get(key)) is not None:
            return moves
        moves = RequestMoves(self._messaging, call, self._least_busy_first)

        async def run() -> None:
            try:
                await run_contained(moves.run, "the moves of waiting requests")
            finally:
                del self._moves[key]

        if self._nursery is not None:
            self._moves[key] = moves
            self._nursery.start_soon(run)
        return moves

    def _least_busy_first(self, call: AnyCall) -> list[PeerId]:
        return self._choice.least_busy_first(call.name, self.providers(call), trio.current_time())

    def choose(self, call: AnyCall, candidates: list[PeerId]) -> PeerId:
        """Choose the member for a try."""
        return self._choice.choose(call.name, candidates, trio.current_time(), self._spare(call))

    async def try_one(self, call: AnyCall, peer: PeerId, timeout_s: float) -> "_TryResult":
        """Ask a member. Raises what is an answer: HandlerError, and errors of the request itself."""
        attempt = self._new_try(call, peer)
        try:
            data = await self._messaging.request_once(peer, attempt.message(timeout_s))
        except Dep2pError as error:
            return attempt.failed(error)
        except BaseException:
            attempt.give_up()
            raise
        return attempt.answered(data)

    def _new_try(self, call: AnyCall, peer: PeerId) -> "_Try":
        return _Try(call, peer, self._choice, self._moves_of(call), self._counts)

    def offer_pause_s(self, pauses: int) -> float | None:
        """Seconds until a request looks for its service again; None: this node stops, and waits for none."""
        return None if self._is_draining or self._nursery is None else _OFFER_PAUSES.jittered(pauses, self._rng)

    def retry_delay_s(self, error: Exception, tries: int) -> float | None:
        """Seconds until a further round of tries; None: there is none."""
        return self._retry.delay_s(error, tries)

    # Service descriptions

    async def infos(self, name: str) -> dict[PeerId, ServiceMemberInfo | Dep2pError]:
        """Ask each member that offers a service to describe it. Return an answer or an error for each.

        Raises ServiceNotFoundError when none offers it.
        """
        check_name(name)
        await self._membership.look_up(MemberQuery("service", name))
        peers = list(self._offers(name))
        if not peers:
            raise ServiceNotFoundError(f"no member of the realm {self._realm_name!r} offers {name!r}")

        async def ask(peer: PeerId) -> ServiceMemberInfo:
            began = trio.current_time()
            timeout_s = self._membership.topology.timeout_s(INFO_TIMEOUT_S, CONNECT_ROUND_TRIPS, peer)
            data = await self._messaging.request(peer, INFO_NAME, name.encode("utf-8"), timeout_s=timeout_s)
            return ServiceMemberInfo(decode_infos(data).services, trio.current_time() - began)

        return await to_each(peers, ask, 16)

    @property
    def _realm_name(self) -> str:
        return self._membership.realm.name

    def not_offered(self, call: AnyCall) -> ServiceNotFoundError:
        """Return the error of a service that no member offers."""
        others = {offer for offer in self._offers(call.name).values() if not call.fits(offer)}
        text = f"no member of the realm {self._realm_name!r} offers {call.described()}"
        if others:
            known = ", ".join(
                one_line(f"group {offer.group!r} version {offer.version!r} schema {offer.schema!r}")
                for offer in sorted(others)[:_TRIED_SHOWN_MAX]
            )
            text += f"; available: {known}"
        else:
            text += (
                ". A handler is a service only if it has a group (group= or --group); call any other by its peer, "
                "with request() or stream()"
            )
        return ServiceNotFoundError(text)


def _call_of(name: str, body: bytes, timeout_s: float, options: AnyOptions | AnyStreamOptions) -> AnyCall:
    return AnyCall(
        name,
        as_bytes(body, "the message"),
        timeout_s,
        options.get("idempotent", False),
        options.get("headers"),
        options.get("group"),
        options.get("version"),
        options.get("schema"),
        options.get("wait", True),
    )


class _FailedTry(Struct, frozen=True):
    peer: PeerId
    failure: Failure
    error: Dep2pError
    was_in_line: bool = False
    """Whether the member's last report had this node's requests waiting for a handler."""


class _MovedTry(Struct, frozen=True):
    """A try that a busy member has given back before it ran, because ``target`` has a free handler."""

    target: PeerId


type _TryResult = AnyAnswer | _FailedTry | _MovedTry


class _Try:
    """The bookkeeping of one try at one member. Exactly one of `answered`, `failed` and `give_up` ends it."""

    __slots__ = ("_call", "_choice", "_counts", "_moves", "sent")

    def __init__(
        self, call: AnyCall, peer: PeerId, choice: MemberChoice, moves: RequestMoves, counts: Counter[str]
    ) -> None:
        self._call, self._choice, self._moves, self._counts = call, choice, moves, counts
        self.sent = SentRequest(peer, trio.current_time())
        choice.began(call.name, peer)
        moves.may_wait[self.sent] = None

    def message(self, timeout_s: float) -> MessageCall:
        call, movable = self._call, self._moves.movable
        return MessageCall(
            call.name, call.body, max(0.0, timeout_s), call.idempotent, call.headers, is_one_try=True, movable=movable
        )

    def answered(self, data: bytes, *, is_error: bool = False) -> AnyAnswer:
        sent, now = self.sent, trio.current_time()
        self._moves.may_wait.pop(sent, None)
        self._choice.answered(self._call.name, sent.peer, now - sent.sent_s, now, is_error=is_error)
        return AnyAnswer(sent.peer, data)

    def failed(self, error: Exception) -> _FailedTry | _MovedTry:
        """Raises ``error`` if it is an answer."""
        moves, peer = self._moves, self.sent.peer
        if isinstance(error, HandlerError):
            self.answered(b"", is_error=True)
            raise error
        if isinstance(error, OverloadedError) and (target := moves.target_for(peer)) is not None:
            self.give_up()  # a busy member may be the next free one, so it is not avoided
            self._counts["requests_moved"] += 1
            return _MovedTry(target)
        if not isinstance(error, Dep2pError) or (failure := failure_of(error)) is None:
            self.give_up()
            raise error
        was_in_line = self.sent in moves.may_wait and bool(moves.waiting.get(peer))
        moves.may_wait.pop(self.sent, None)
        avoid_s = error.retry_after_ms / 1000 if isinstance(error, RateLimitedError) else 0.0
        self._choice.failed(self._call.name, peer, failure, trio.current_time(), avoid_s=avoid_s)
        self._counts[f"tries_failed_{failure}"] += 1
        return _FailedTry(peer, failure, error, was_in_line)

    def give_up(self) -> None:
        self._moves.may_wait.pop(self.sent, None)
        self._choice.given_up(self._call.name, self.sent.peer)


class _AnyRequest:
    """One request, which tries each member at most once per round until one answers."""

    def __init__(self, services: MemberServices, call: AnyCall, began: float) -> None:
        self._services = services
        self._call = call
        self._deadline = began + call.timeout_s
        self._failed: list[_FailedTry] = []
        self._in_round: dict[PeerId, None] = {}
        self._rounds = 0
        self._pauses = 0
        self._last_round_at = self._deadline
        """No round starts after this time. The deadline would interrupt it, and the caller could not tell that no
        handler ran."""

    @property
    def has_failed_try(self) -> bool:
        """Whether a member has failed, and was not only busy."""
        return not all(isinstance(each.error, OverloadedError) for each in self._failed)

    async def run(self) -> AnyAnswer:
        services, call = self._services, self._call
        while True:
            candidates = services.candidates(call)
            left = [peer for peer in candidates if peer not in self._in_round]
            if not candidates and not call.wait:
                await trio.lowlevel.checkpoint()
                raise self._error() if self._failed else services.not_offered(call)
            if not candidates:
                await self._wait_for_offer()
                continue
            if not left or len(self._in_round) >= TRIES_MAX:
                await self._wait_for_round()
                continue
            peer, timeout_s, began = services.choose(call, left), self._try_timeout_s(len(left)), trio.current_time()
            result = await services.try_one(call, peer, min(timeout_s, self._deadline - began))
            if (answer := await self._conclude(left, result, began, timeout_s)) is not None:
                return answer

    async def resume(self, left: list[PeerId], first: _TryResult, began: float) -> AnyAnswer:
        """Do `run` for a request whose first try has ended."""
        return await self._conclude(left, first, began, self._call.timeout_s) or await self.run()

    async def _conclude(
        self, left: list[PeerId], result: _TryResult, began: float, timeout_s: float
    ) -> AnyAnswer | None:
        """Follow a try that moves between members until it runs. Returns None if another try may follow."""
        services, call = self._services, self._call
        while isinstance(result, _MovedTry):
            target = result.target
            may_have_run = any(each.peer == target and each.failure not in SURELY_NOT_RUN for each in self._failed)
            peer = services.choose(call, left) if may_have_run and target not in left else target
            began = trio.current_time()
            # A move does not shorten the time for the work, as far as the deadline allows.
            result = await services.try_one(call, peer, min(timeout_s, self._deadline - began))
        if isinstance(result, AnyAnswer):
            return result
        if result.failure == "absent":  # an answer, so its time is a round trip
            self._last_round_at = self._deadline - max(_TRY_MIN_S, 2 * (trio.current_time() - began))
        self._failed.append(result)
        self._in_round[result.peer] = None
        if not call.idempotent and result.failure not in SURELY_NOT_RUN:
            raise self._error()
        if trio.current_time() >= self._deadline:
            raise self._error()
        _logger.debug("request %r to any member is tried again: %s", call.name, one_line(str(result.error)))
        return None

    def _try_timeout_s(self, left: int) -> float:
        """Return half of the remaining time if another member could still be tried."""
        left_s = self._deadline - trio.current_time()
        return left_s / 2 if self._call.idempotent and left > 1 and left_s < math.inf else left_s

    async def _wait_for_offer(self) -> None:
        self._pauses += 1
        pause_s = self._services.offer_pause_s(self._pauses)
        await trio.sleep_until(min(self._deadline, trio.current_time() + (pause_s or 0.0)))
        if pause_s is None or trio.current_time() >= self._last_round_at:
            raise self._error() if self._failed else self._services.not_offered(self._call)
        self._in_round.clear()

    async def _wait_for_round(self) -> None:
        last = self._failed[-1].error
        if self._call.wait and isinstance(last, NoHandlerError):  # its program restarts; the offer is still listed
            return await self._wait_for_offer()
        self._rounds += 1
        delay_s = self._services.retry_delay_s(_retriable(last), self._rounds)
        if delay_s is None or trio.current_time() + delay_s >= self._last_round_at:
            raise self._error()
        self._in_round.clear()
        await trio.sleep(delay_s)

    def _error(self) -> Dep2pError:
        last = self._failed[-1]
        latest = {each.peer: each.error for each in self._failed}
        tried = "; ".join(f"{peer}: {error}" for peer, error in list(latest.items())[-_TRIED_SHOWN_MAX:])
        text = f"no member answered {self._call.described()}; tried {len(self._failed)}: {one_line(tried)}"
        match last.failure:
            case "silent" if last.was_in_line:
                return RequestTimeoutError(
                    f"{text}. The member was busy, and this node's calls were still waiting for a handler when "
                    f"timeout_s ({self._call.timeout_s:g} s) was over: raise timeout_s, start fewer calls at once, or "
                    "use a queue"
                )
            case "silent":
                return RequestTimeoutError(f"{text}. A wait for a free handler counts towards timeout_s")
            case "lost":
                return StreamClosedError(text)
            case _:
                return ServiceUnavailableError(text)


def _retriable(error: Dep2pError) -> Exception:
    """Whether every failure of the round is temporary: an absent member or a missing handler may return."""
    return error if isinstance(error, RateLimitedError) else OverloadedError(str(error))
