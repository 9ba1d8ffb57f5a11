"""The ordered sessions of a node: `node.sessions` serves them and opens them."""

import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Protocol

import trio

from dep2p.base.arguments import checks_arguments
from dep2p.base.encoding.typed_handlers import typed_handler
from dep2p.base.limits import Limits
from dep2p.calls.credentials import Realm, RealmChoice
from dep2p.calls.mqtt_hint import warn_of_pattern_as_name
from dep2p.errors import SessionClosedError, SessionFullError, SessionNotFoundError
from dep2p.node.realm.rights.roster import NodeRoster
from dep2p.node.sessions.service import (
    OpenSession,
    Session,
    SessionEntry,
    SessionHandler,
    SessionHandlers,
    SessionRequestHandler,
    SessionService,
)
from dep2p.node.wiring.services import RealmServices
from dep2p.protocols.sessions.options import SessionOptions
lazy from dep2p.node.wiring.until_denied import until_denied


class HasServices(Protocol):
    """The part of a node that sessions need."""

    @property
    def roster(self) -> NodeRoster: ...

    def realm(self, realm: RealmChoice = None) -> Realm: ...

    def services(self, realm: RealmChoice = None) -> RealmServices: ...

    def all_services(self) -> list[RealmServices]: ...


@checks_arguments
class Sessions:
    """The session API of a node. ``realm`` may be omitted, as in the node's other methods."""

    def __init__(self, node: HasServices, registry: SessionHandlers, limits: Limits) -> None:
        self._node = node
        self._registry = registry
        self._limits = limits

    def _each(self) -> Iterator[SessionService]:
        for services in self._node.all_services():
            yield services.sessions

    def serve(
        self,
        name: str,
        handler: SessionHandler,
        *,
        on_request: SessionRequestHandler | None = None,
        options: SessionOptions | None = None,
        realm: RealmChoice = None,
    ) -> Callable[[], None]:
        """Serve sessions named ``name`` in every realm joined now or later, or in the given one.

        ``handler`` runs once for each new session, for as long as the session lasts: it pushes, and receives the
        client's requests by iterating over the session unless ``on_request`` answers them. When it returns, the client
        gets the pushes in flight and then the session ends. It is cancelled ``Limits.close_timeout_s`` after the client
        has ended the session or the session has failed. Returns a function that stops serving; sessions in progress
        continue.

        Raises ``ValueError`` when the name is taken or malformed, NotInRealmError.
        """
        warn_of_pattern_as_name(name)
        handler = typed_handler(handler)
        on_request = None if on_request is None else typed_handler(on_request)
        entry = SessionEntry(name, handler, on_request, options or SessionOptions.of(self._limits))
        realm_id = None if realm is None else self._node.realm(realm).realm_id
        return self._registry.serve(realm_id, entry)

    @asynccontextmanager
    async def accept(self, name: str, *, realm: RealmChoice = None) -> AsyncGenerator[AsyncIterator[Session]]:
        """Yield each new session named ``name`` while the block runs. The program pushes into it, receives its requests
        by iterating over it, and ends it.

        Leaving the block ends the sessions that are still open. Raises ``ValueError`` when the name is taken,
        NotInRealmError, and AccessDeniedError when this node is removed.
        """
        send, receive = trio.open_memory_channel[Session](math.inf)  # `Limits.sessions_max` bounds them
        taken: dict[Session, None] = {}

        async def hold(session: Session) -> None:
            taken[session] = None
            try:
                send.send_nowait(session)
                await session.wait_closed()
            finally:
                del taken[session]

        end = self.serve(name, hold, realm=realm)
        try:
            async with until_denied(self._node.roster, realm, send, receive) as sessions:
                yield sessions
        finally:
            end()
            send.close()
            for session in list(taken):
                session.end("the program that serves it has disconnected")

    async def push_all(self, name: str, body: bytes) -> tuple[int, list[str]]:
        """Push to every session with this name that has room. Returns how many got it, and the ids of those that were
        full.
        """
        pushed, full = 0, list[str]()
        for session in self.served(name):
            try:
                session.push_nowait(body)
                pushed += 1
            except SessionFullError:
                full.append(session.id)
            except SessionClosedError:
                continue
        await trio.lowlevel.checkpoint()
        return pushed, full

    def open(
        self,
        peer: str,
        name: str,
        body: bytes = b"",
        *,
        token: str | None = None,
        options: SessionOptions | None = None,
        timeout_s: float | None = None,
        realm: RealmChoice = None,
    ) -> AbstractAsyncContextManager[OpenSession]:
        """Open a session with ``peer``, or resume one with ``token``: ``async with … as session``.

        ``body`` is passed to the server's handler. ``timeout_s`` (``Limits.request_timeout_s`` by default) applies to
        the server's first response; after that the session reconnects automatically, until it has been disconnected for
        ``resume_timeout_s``. Leaving the block ends the session, unless `OpenSession.detach` was called.

        Raises NoHandlerError, OverloadedError, PeerNotFoundError, NotMemberError, ProtocolNotSupportedError,
        RequestTimeoutError, SessionTokenError, NotInRealmError, ``ValueError``. If the server no longer has the token's
        session, a new session is opened, and the first attempt to receive from it raises SessionResetError.
        """
        service = self._node.services(realm).sessions
        return self._node.roster.opening(
            peer, realm, lambda to: service.open(to, name, body, token=token, options=options, timeout_s=timeout_s)
        )

    async def start(
        self,
        peer: str,
        name: str,
        body: bytes = b"",
        *,
        token: str | None = None,
        options: SessionOptions | None = None,
        timeout_s: float | None = None,
        realm: RealmChoice = None,
    ) -> OpenSession:
        """Like `open`; the caller ends the session by `OpenSession.aclose` or `detach`. Raises what `open` raises."""
        service, peer = self._node.services(realm).sessions, await self._node.roster.find(peer, realm)
        return await service.start(peer, name, body, token=token, options=options, timeout_s=timeout_s)

    def find(self, session_id: str) -> Session:
        """Return the session that this node serves under this id, from anywhere in its process.

        Raises SessionNotFoundError.
        """
        for service in self._each():
            for session in service.served():
                if session.id == session_id:
                    return session
        raise SessionNotFoundError(f"no session {session_id!r} is served here: it has ended, or never existed")

    def served(self, name: str | None = None) -> list[Session]:
        """The live sessions that this node serves, filtered by name if one is given."""
        return [session for service in self._each() for session in service.served(name)]

    def opened(self) -> list[OpenSession]:
        """The live sessions that this node has opened."""
        return [session for service in self._each() for session in service.opened()]

    def stats(self) -> list[dict[str, object]]:
        """Return the statistics of each session: the live ones, then those that ended recently."""
        return [stats for service in self._each() for stats in service.each()]
