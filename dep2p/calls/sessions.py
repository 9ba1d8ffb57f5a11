"""Opened sessions, and the requests of served ones: what those of a node and of a client share."""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable
from typing import Literal, Protocol

from dep2p.base.arguments import checked_by_subclasses
from dep2p.base.mistake_warnings import warn_of_text_flags
from dep2p.protocols.sessions.wire import Push

Place = Literal["before", "after"]


@checked_by_subclasses
class BaseOpenSession(ABC):
    """A session with a server."""

    def __aiter__(self) -> AsyncIterator[Push]:
        return self

    async def __anext__(self) -> Push:
        push = await self.receive()
        if push is None:
            raise StopAsyncIteration
        return push

    @abstractmethod
    async def receive(self) -> Push | None: ...

    async def receive_many(self, items_max: int = 1_024) -> list[Push]:
        """Wait for at least one push, and return those available, up to ``items_max``; [] when the session has ended.

        Otherwise it behaves like `receive`.
        """
        first = await self.receive()
        return [] if first is None else self._batch_from(first, items_max)

    async def request(self, body: bytes, *, timeout_s: float | None = None, in_order: bool = True) -> bytes:
        """Send a request to the server, which handles it at most once, however often the connection breaks.

        The response is ordered with the pushes: while another task (in the blocking client, another thread) receives
        pushes, `request` returns when that task has handled everything before the response. It returns as soon as the
        response arrives if it is called by the task that receives pushes, if no task receives them, or if ``in_order``
        is false. ``timeout_s`` defaults to the node's ``request_timeout_s``. If the earlier pushes are still unread by
        then, a `Node` raises RequestTimeoutError, and a client returns the response. Cancelling the call cancels the
        request.

        Raises HandlerError and other errors that the server returns, RequestTimeoutError, SessionResetError (the server
        has forgotten the session; the request may have been handled), SessionClosedError, SessionFullError (too many
        requests are open), MessageTooLargeError. A client raises DaemonUnreachableError when it loses the daemon; the
        request may have been handled, and is not resent.
        """
        warn_of_text_flags("request", in_order=in_order)
        if timeout_s is not None and not timeout_s >= 0:
            raise ValueError(f"timeout_s is {timeout_s}: it cannot be negative")
        return await self._request(body, timeout_s, in_order)

    @abstractmethod
    def _batch_from(self, first: Push, items_max: int) -> list[Push]:
        """Return ``first`` and the pushes that are ready behind it."""

    @abstractmethod
    def _request(self, body: bytes, timeout_s: float | None, in_order: bool) -> Awaitable[bytes]: ...


class AnsweringSession(Protocol):
    """A served session, as its requests use it."""

    async def bind(self, request_id: int, body: bytes, place: Place) -> None: ...
    async def respond(self, request_id: int, body: bytes) -> None: ...
    async def fail(self, request_id: int, text: str) -> None: ...


class BaseSessionRequest[SessionT: AnsweringSession]:
    """A request from a session's client."""

    __slots__ = ("body", "deadline_s", "request_id", "session")

    def __init__(self, session: SessionT, request_id: int, body: bytes, deadline_s: float) -> None:
        self.session: SessionT = session
        self.request_id: int = request_id
        self.body: bytes = body
        self.deadline_s: float = deadline_s
        """The time, on the event loop's clock, at which the client's request times out."""

    async def before(self, body: bytes) -> None:
        """Push a message just before the response; see the session's `bind`."""
        await self.session.bind(self.request_id, body, "before")

    async def after(self, body: bytes) -> None:
        """Push a message just after the response, or at once if the response has already been sent."""
        await self.session.bind(self.request_id, body, "after")

    async def respond(self, body: bytes) -> None:
        """Answer the request; see the session's `respond`."""
        await self.session.respond(self.request_id, body)

    async def fail(self, text: str) -> None:
        """Answer with an error: the client's `request` raises HandlerError with this text."""
        await self.session.fail(self.request_id, text)
