"""Requests and answers of an asyncio program that pass no link.

The program calls the functions that the node's end of a link would call, so they make all checks. It does so only when
the link would have carried the call at once: no earlier call is still unsent, and the link has a place for it. All
other calls take the link, which also raises the errors of wrong arguments.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Final

from msgspec.msgpack import encode
from msgspec.structs import astuple

from dep2p.client.link.shell import LinkShell
from dep2p.control.errors import error_from_problem
from dep2p.control.link import Op, ReplyOp, RequestAnyOp, RequestOp
from dep2p.control.replies import RequestLine
from dep2p.daemon.api.link.decoding import decode_op
from dep2p.daemon.api.link.operation import ImmediateOperation, LinkOperation, count_calls, counted_problem
from dep2p.daemon.api.link.server import LinkApi
from dep2p.embedded.guest import Guest
from dep2p.node.messaging.context import Withdraw
from dep2p.protocols.control_link.caller import LinkLostError

_CALLS_MAX: Final = 24
"""After this many calls the node writes at once, so that its peer works while the program makes more."""
_PLAIN: Final = frozenset({str, bytes, float, bool, type(None)})

_Take = Callable[[RequestLine], None]
_Outcome = asyncio.Future[bytes | Exception]


def _as_decoded(op: Op) -> Op:
    """Return a call as a link would deliver it, with plain texts for members of enums. Raises if a link would."""
    return op if _PLAIN.issuperset(map(type, astuple(op))) else decode_op(encode(op))


class DirectCalls:
    """See `dep2p.client.direct_calls.DirectWay`."""

    def __init__(self, api: LinkApi, guest: Guest) -> None:
        self._control = api.control
        self._guest = guest
        self._requests: dict[type[Op], LinkOperation] = {}
        for kind in RequestOp, RequestAnyOp:
            operation = api.operations[kind]
            assert isinstance(operation, LinkOperation)
            self._requests[kind] = operation
        replying = api.operations[ReplyOp]
        assert isinstance(replying, ImmediateOperation)
        self._replying = replying
        self._open: dict[_Outcome, Withdraw] = {}
        self._unsent = 0
        self._is_closed = False

    def close(self) -> None:
        """See `DirectWay`."""
        self._is_closed = True
        for outcome, withdraw in list(self._open.items()):
            with suppress(RuntimeError):  # trio has ended
                withdraw()
            self._settle(outcome, LinkLostError("the node has stopped"))
        self._guest.run_soon()

    def request(self, op: Op, link: LinkShell) -> Awaitable[bytes] | None:
        """See `DirectWay`."""
        operation = self._requests.get(type(op))
        if operation is None or operation.shortcut is None or self._is_closed:
            return None
        size = len(getattr(op, "body", b""))
        if not link.hold_place(size):
            return None
        outcome: _Outcome = self._guest.loop.create_future()
        if not self._open:  # a lone request is written at once
            self._guest.expect_no_work()
        try:
            withdraw = operation.shortcut(self._control, _as_decoded(op), partial(self._settle, outcome))
        except Exception:  # nothing was sent
            withdraw = None
        if withdraw is None:
            self._guest.run_soon_if_needed()
            link.free_place(size)
            return None
        if not outcome.done():
            self._open[outcome] = withdraw
        return self._answer(operation, outcome, link, size)

    def _settle(self, outcome: _Outcome, answer: bytes | Exception) -> None:
        self._open.pop(outcome, None)
        if not outcome.done():  # else its task was cancelled, and has yet to run
            outcome.set_result(answer)

    async def _answer(self, operation: LinkOperation, outcome: _Outcome, link: LinkShell, size: int) -> bytes:
        try:
            self._run_node()
            answer = await outcome
        finally:
            if (withdraw := self._open.pop(outcome, None)) is not None:
                withdraw()
                self._guest.run()
            link.free_place(size)
        if isinstance(answer, bytes):
            count_calls(self._control, operation, 200)
            return answer
        if isinstance(answer, LinkLostError):
            raise answer
        raise error_from_problem(counted_problem(self._control, operation, answer))

    def reply(self, op: ReplyOp, link: LinkShell) -> bool:
        """See `DirectWay`."""
        if self._is_closed or link.has_unsent:
            return False
        try:
            decoded = _as_decoded(op)
        except Exception:  # the link raises it
            return False
        if self._control.replies.pending_count == 1:
            self._guest.expect_no_work()
        try:
            self._replying.perform(self._control, decoded)
        except Exception as error:
            link.log_refusal(error_from_problem(counted_problem(self._control, self._replying, error)))
        else:
            count_calls(self._control, self._replying, 200)
        self._run_node()
        return True

    def _run_node(self) -> None:
        self._unsent = self._unsent + 1 if self._guest.run_soon_if_needed() else 0
        if self._unsent >= _CALLS_MAX:
            self._unsent = 0
            self._guest.run()

    @contextmanager
    def diverting(self, feed_id: str) -> Generator["_DivertedRequests"]:
        """See `DirectWay`."""
        takers = self._control.replies.takers
        requests = _DivertedRequests(self._guest, partial(takers.pop, feed_id, None))
        takers[feed_id] = requests.add
        try:
            yield requests
        finally:
            requests.end()


class _DivertedRequests:
    """The requests for one handler. The handler's concurrency bounds them."""

    def __init__(self, guest: Guest, end: Callable[[], object]) -> None:
        self._guest = guest
        self.end = end
        """Leaves later requests to the feed."""
        self._arrived: list[RequestLine] = []
        self._take: _Take | None = None
        self._context = copy_context()

    def add(self, line: RequestLine) -> None:
        """Take a request from the node. A handler must not begin here, within a task of trio."""
        if not self._arrived:
            self._guest.after_steps(self._pass_on)
        self._arrived.append(line)

    def _pass_on(self) -> None:
        if (take := self._take) is not None:
            lines, self._arrived = self._arrived, []
            self._context.copy().run(lambda: [take(line) for line in lines])

    @contextmanager
    def passed_to(self, take: _Take) -> Generator[None]:
        """See `Diverted`."""
        self._take = take
        try:
            self._pass_on()
            yield
        finally:
            self._take = None
            self.end()
