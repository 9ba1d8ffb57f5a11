"""Joins the requests of concurrent retained publishes, so that they share round trips, a signature and a commit.

Each publish stays in its own task, and gets its own outcome. Where a joined request cannot tell that outcome, as when a
keeper refuses one of its values, each publish asks again alone. Both requests may be repeated without harm.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Final, NamedTuple

import trio

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.errors import AccessDeniedError, Dep2pError, HandlerError, MessageTooLargeError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.envelope import envelope_of
from dep2p.node.history.capture.sources import ask_all
from dep2p.node.history.retained.keepers import Keepers, no_keeper_error
from dep2p.protocols.capture.retained_wire import PrepareValue, PutValues, ValuePrepared, ValuesPut
from dep2p.types import PeerId
lazy from dep2p.node.history.retained.exchange import ValueExchange

_JOINED_BYTES_MAX: Final = 2_048
"""A larger value is sent alone, so that on a thin link no publish waits long for another's value."""
_GATHER_S: Final = 0.01
"""How long new calls wait for the requests before them to end, and so for more calls to join them."""
_MAY_CONCERN_ONE: Final = (HandlerError, AccessDeniedError, MessageTooLargeError)


class Prepared(NamedTuple):
    """What the best keepers have said about a new value."""

    replies: dict[PeerId, ValuePrepared]
    ticks: Iterator[int]
    """Microseconds to add to the keepers' time. Joined publishes share it, so their stamps rise as they are sent."""


class _Put(NamedTuple):
    message: RpcMessage
    peers: tuple[PeerId, ...]


PutReplies = tuple[dict[PeerId, ValuesPut], list[Dep2pError]]


class _WriteCall[Q, R]:
    """One publish's part of a joined request."""

    def __init__(self, question: Q) -> None:
        self.question = question
        self.outcome: R | Dep2pError | None = None
        """None: it must ask alone."""
        self.caller = Sleeper()


class _Batches[Q, R]:
    """Collects the calls that come during one request, and has ``perform`` set their outcomes in another task.

    ``until_more_came`` waits for further calls that are known to be on their way.
    """

    def __init__(
        self,
        perform: Callable[[list[_WriteCall[Q, R]]], Awaitable[None]],
        until_more_came: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._perform = perform
        self._until_more_came = until_more_came
        self._waiting: list[_WriteCall[Q, R]] = []
        self._last_ended: trio.Event | None = None

    async def join(self, question: Q, nursery: trio.Nursery) -> R | None:
        call: _WriteCall[Q, R] = _WriteCall(question)
        if not self._waiting:
            nursery.start_soon(self._run)
        self._waiting.append(call)
        await call.caller.wait()
        if isinstance(call.outcome, Dep2pError):
            raise call.outcome
        return call.outcome

    async def until_answered(self) -> None:
        """Wait until the latest request has ended, and its callers have gone on."""
        if self._last_ended is not None and not self._last_ended.is_set():
            await self._last_ended.wait()
            await trio.lowlevel.checkpoint()  # they run in any order with this task
        await trio.lowlevel.checkpoint()  # a publish may yield once

    async def _run(self) -> None:
        calls, ended = self._waiting, trio.Event()
        try:
            try:
                with trio.move_on_after(_GATHER_S):
                    if self._last_ended is not None and not self._last_ended.is_set():
                        await self._last_ended.wait()
                    if self._until_more_came is not None:
                        await self._until_more_came()
            finally:
                self._waiting, self._last_ended = [], ended
            await run_contained(partial(self._perform, calls), "the publishing of retained values")
        finally:
            ended.set()
            for each in calls:
                each.caller.wake()


class WriteBatches:
    """Sends the two requests of each retained publish.

    ``nursery`` returns the place for the joined ones, and ``exchange`` the partners of this node if it is a keeper.
    """

    def __init__(
        self,
        keepers: Keepers,
        nursery: Callable[[], trio.Nursery],
        exchange: "Callable[[], ValueExchange | None]",
    ) -> None:
        self._exchange = exchange
        self._keepers = keepers
        self._nursery = nursery
        self._prepares = _Batches[PrepareValue, Prepared](self._prepare_all)
        # Otherwise tasks that once began apart would stay in two groups, each with its own signature and commits.
        self._puts = _Batches[_Put, PutReplies](self._put_all, self._prepares.until_answered)

    async def prepare(self, request: PrepareValue) -> Prepared:
        """Ask the best keepers of a topic for its stamp, and for room. Raises PeerNotFoundError."""
        joined = await self._prepares.join(request, self._nursery())
        return joined or Prepared(await self._keepers.ask_best(request.topic, request, ValuePrepared), count())

    async def put(self, message: RpcMessage, peers: tuple[PeerId, ...]) -> PutReplies:
        """Have keepers commit a published value. Return their replies, and the errors of those that gave none."""
        is_small = len(message.data) + message.headers.size_bytes <= _JOINED_BYTES_MAX
        joined = await self._puts.join(_Put(message, peers), self._nursery()) if is_small else None
        return joined or await self._ask_to_put([message], peers)

    async def _prepare_all(self, calls: list[_WriteCall[PrepareValue, Prepared]]) -> None:
        async with trio.open_nursery() as nursery:
            while calls:
                try:
                    ranked = await self._keepers.ranked_when_met(calls[0].question.topic)
                except Dep2pError:  # each call meets the same error at once
                    return
                has_same = self._keepers.same_keepers(calls[0].question.topic)
                nursery.start_soon(self._prepare, [each for each in calls if has_same(each.question.topic)], ranked)
                calls = [each for each in calls if not has_same(each.question.topic)]

    async def _prepare(self, calls: list[_WriteCall[PrepareValue, Prepared]], ranked: list[PeerId]) -> None:
        first, *others = [each.question for each in calls]
        request = PrepareValue(first.topic, first.size_bytes, [(each.topic, each.size_bytes) for each in others])
        replies, errors = await self._keepers.ask_ranked(ranked, request, ValuePrepared)
        if replies:
            ticks, answers = count(), zip(*(each.split() for each in replies.values()), strict=False)
            for call, its in zip(calls, answers, strict=False):  # a keeper may answer only the first ones
                call.outcome = Prepared(dict(zip(replies, its, strict=True)), ticks)
        elif not others or not any(isinstance(each, _MAY_CONCERN_ONE) for each in errors):
            for call in calls:
                call.outcome = no_keeper_error(call.question.topic, errors)

    async def _put_all(self, calls: list[_WriteCall[_Put, PutReplies]]) -> None:
        by_peers: dict[tuple[PeerId, ...], list[_WriteCall[_Put, PutReplies]]] = {}
        for call in calls:
            by_peers.setdefault(call.question.peers, []).append(call)
        async with trio.open_nursery() as nursery:
            for peers, joined in by_peers.items():
                nursery.start_soon(self._put, joined, peers)

    async def _put(self, calls: list[_WriteCall[_Put, PutReplies]], peers: Sequence[PeerId]) -> None:
        replies, errors = await self._ask_to_put([each.question.message for each in calls], peers)
        is_refused = any(each.refusal for each in replies.values())
        if len(calls) == 1 or not (is_refused or any(isinstance(each, _MAY_CONCERN_ONE) for each in errors)):
            for call in calls:
                call.outcome = replies, errors

    async def _ask_to_put(self, messages: Sequence[RpcMessage], peers: Sequence[PeerId]) -> PutReplies:
        for each in messages:
            self._keepers.pubsub.complete(each)
        request = PutValues([(0, envelope_of(each), each.data) for each in messages])

        async def put_at(peer: PeerId) -> ValuesPut:
            put, exchange = partial(self._keepers.ask, peer, request, ValuesPut), self._exchange()
            return await (
                put() if exchange is None or peer == self._keepers.own else exchange.bring(peer, messages, put)
            )

        return await ask_all(peers, put_at)
