"""Streams to any member of a service: the search for a free handler (docs/design/messaging.md).

A stream is offered to one member at a time, and only that member ends the offer: it accepts or refuses. So no two
handlers get the same stream, unless it is idempotent and an answer was lost.

Each round asks the members that may be free, and then waits briefly in the line of one. With a backlog, one stream
waits at each member and the rest here, so a handler that finishes has its next stream at once.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Final, Protocol
from weakref import WeakValueDictionary

import trio

from dep2p.errors import Dep2pError, OverloadedError, ServiceNotFoundError, ServiceUnavailableError
from dep2p.errors.outside_text import one_line
from dep2p.node.messaging.any_call import SURELY_NOT_RUN, TRIES_MAX, AnyCall, failure_of
from dep2p.node.messaging.context import MessageCall
from dep2p.node.messaging.message_stream import MessageStream
from dep2p.node.messaging.service import Messaging
from dep2p.node.messaging.trace_events import trace_unopened_stream
from dep2p.protocols.services.choice import MemberChoice
from dep2p.traces.schema import UNSERVED
from dep2p.types import PeerId

ROUND_S: Final = 1.0
"""Seconds that a stream waits at one busy member before it asks the others again."""
_SEARCHES_MIN: Final = 8
"""Streams that search at once, if the service has fewer members than this."""


class ServiceDirectory(Protocol):
    """Knows who offers a service."""

    def providers(self, call: AnyCall) -> list[PeerId]: ...
    def offer_pause_s(self, pauses: int) -> float | None: ...
    def not_offered(self, call: AnyCall) -> ServiceNotFoundError: ...


@dataclass(eq=False)
class _Backlog:
    """This node's streams that want the same service and have no handler yet."""

    searches: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(_SEARCHES_MIN))
    waiting_at: Counter[PeerId] = field(default_factory=Counter[PeerId])


class ServiceStreams:
    """Opens the streams of one node to the services of one realm."""

    def __init__(self, messaging: Messaging, directory: ServiceDirectory, choice: MemberChoice) -> None:
        self._messaging = messaging
        self._directory = directory
        self._choice = choice
        self._backlogs: WeakValueDictionary[str, _Backlog] = WeakValueDictionary()

    @asynccontextmanager
    async def open(self, call: AnyCall, idle_timeout_s: float | None) -> AsyncGenerator[MessageStream]:
        """Yield a stream that a free handler has accepted within ``call.timeout_s``."""
        async with AsyncExitStack() as stack:

            async def offer(peer: PeerId, wait_s: float) -> MessageStream:
                one = MessageCall(call.name, call.body, wait_s, headers=call.headers)
                return await stack.enter_async_context(self._messaging.try_stream(peer, one, idle_timeout_s))

            backlog = self._backlogs.setdefault(call.described(), _Backlog())
            try:
                stream = await _HandlerSearch(call, offer, backlog, self._directory, self._choice).run()
            except ServiceNotFoundError, ServiceUnavailableError:
                if (log := self._messaging.trace_log) is not None:
                    trace_unopened_stream(log, log.node, call.name, UNSERVED)
                raise
            began = trio.current_time()
            try:
                yield stream
            finally:
                now = trio.current_time()
                self._choice.answered(call.name, stream.peer, now - began, now, is_error=stream.error is not None)


class _HandlerSearch:
    """The search of one stream. The stream that it returns still counts as in flight in `MemberChoice`."""

    def __init__(
        self,
        call: AnyCall,
        offer: Callable[[PeerId, float], Awaitable[MessageStream]],
        backlog: _Backlog,
        directory: ServiceDirectory,
        choice: MemberChoice,
    ) -> None:
        self._call = call
        self._offer = offer
        self._backlog = backlog
        self._directory = directory
        self._choice = choice
        self._deadline = trio.current_time() + call.timeout_s
        self._last_refusal = "earlier streams of this node are still waiting"

    async def run(self) -> MessageStream:
        searches = self._backlog.searches
        self._providers()
        try:
            searches.acquire_nowait()
        except trio.WouldBlock:
            with trio.move_on_at(self._deadline) as waiting:
                await searches.acquire()
            if waiting.cancelled_caught:
                raise self._error() from None
        try:
            return await self._search()
        finally:
            searches.release()

    async def _search(self) -> MessageStream:
        rounds = 0
        while True:
            began = trio.current_time()
            stream = await self._ask_around() or await self._wait_at_one()
            if stream is not None:
                return stream
            rounds += 1
            pause_s = self._directory.offer_pause_s(rounds)
            if pause_s is None or trio.current_time() >= self._deadline:
                raise self._error()
            await trio.sleep_until(min(self._deadline, began + pause_s))  # over already, if a member let it wait

    def _providers(self) -> list[PeerId]:
        """Return the members to ask, those with the fewest streams of this node first."""
        providers = self._directory.providers(self._call)
        if not providers and not self._call.wait:
            raise self._directory.not_offered(self._call)
        self._backlog.searches.total_tokens = max(_SEARCHES_MIN, len(providers))
        return self._choice.least_busy_first(self._call.name, providers, trio.current_time())

    async def _ask_around(self) -> MessageStream | None:
        asked: list[PeerId] = []
        while len(asked) < TRIES_MAX and trio.current_time() < self._deadline + ROUND_S:
            may_be_free = (each for each in self._providers() if not self._backlog.waiting_at[each])
            peer = next((each for each in may_be_free if each not in asked), None)
            if peer is None:
                break
            asked.append(peer)
            if (stream := await self._try(peer, 0.0)) is not None:
                return stream
        return None

    async def _wait_at_one(self) -> MessageStream | None:
        waiting_at = self._backlog.waiting_at
        peer = min(self._providers(), key=lambda each: waiting_at[each], default=None)
        wait_s = min(ROUND_S, self._deadline - trio.current_time())
        if peer is None or wait_s <= 0:
            return None
        waiting_at[peer] += 1
        try:
            return await self._try(peer, wait_s)
        finally:
            waiting_at[peer] -= 1

    async def _try(self, peer: PeerId, wait_s: float) -> MessageStream | None:
        """Offer the stream to one member. None: it may go to another."""
        name, choice = self._call.name, self._choice
        choice.began(name, peer)
        try:
            return await self._offer(peer, wait_s)
        except OverloadedError:
            choice.given_up(name, peer)  # a busy member may be the next free one, so it is not avoided
            self._last_refusal = f"{peer} is busy"
        except BaseException as error:
            failure = failure_of(error) if isinstance(error, Dep2pError) else None
            if failure is None:
                choice.given_up(name, peer)
                raise
            choice.failed(name, peer, failure, trio.current_time())
            if failure not in SURELY_NOT_RUN and not self._call.idempotent:
                raise
            self._last_refusal = f"{peer}: {one_line(str(error))}"
        return None

    def _error(self) -> Dep2pError:
        call = self._call
        if not self._directory.providers(call):
            return self._directory.not_offered(call)
        return ServiceUnavailableError(
            f"no member had a free handler for {call.described()} within {call.timeout_s:g} s (open_timeout_s); "
            f"{self._last_refusal}"
        )
