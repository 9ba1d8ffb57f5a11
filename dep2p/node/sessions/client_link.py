"""Keeps the client's end of one ordered session connected to its server.

A session outlives its connections. A *link* is the one stream that carries it at present. `LinkKeeper` goes through
these states until the session has ended:

- *Held back*: the server has reset the session, and the app has not yet read the items from before the reset.
- *Connecting*: it gets a verified connection to the server, and opens a stream.
- *Attached*: it has sent its position, and the server has ``stream_first_item_timeout_s`` to answer.
- *Open*: the server has answered. This lasts until the link ends.
- *Backing off*: the link has ended or could not be made, and the next attempt follows after a random delay.

It gives up if access is denied, if the session has never been open and the error is not transient, or if no link was
open for ``resume_timeout_s``. It reads no frames: they go to the session, which reports the server's answer.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.concurrency.deadline_heap import DueTimes
from dep2p.base.flag import Flag
from dep2p.base.limits import Limits
from dep2p.errors import (
    AccessDeniedError,
    Dep2pError,
    RequestTimeoutError,
    SessionFailedError,
    StreamClosedError,
)
from dep2p.node.realm.interface import RealmGate
from dep2p.node.realm.links.link import FrameCap
from dep2p.node.realm.links.pull_link import LinkCalls, SessionLink
from dep2p.protocols.timing.backoff import Backoff
from dep2p.types import PeerId, Rng
lazy from dep2p.protocols.sessions.client import ClientSession

logger: logging.Logger = logging.getLogger("dep2p.sessions")

_BACKOFF: Final = Backoff(first_s=0.1, max_s=3.0)
_TRIED_AGAIN: Final = (StreamClosedError, RequestTimeoutError)
"""Transient errors that are retried while a session is first opened."""


class SessionContext(Struct, frozen=True):
    """The context that the opened sessions of one realm share."""

    gate: RealmGate
    protocol: str
    limits: Limits
    counters: Counter[str]
    due: DueTimes
    rng: Rng
    cap: FrameCap


class LinkKeeper:
    """Opens one link after another for a session."""

    def __init__(
        self, core: ClientSession, peer: PeerId, context: SessionContext, calls: LinkCalls, opened: trio.Event
    ) -> None:
        """``calls`` are the session's callbacks for each link. The session sets ``opened`` when the server has first
        answered, or when it ends."""
        self.link: SessionLink | None = None
        """The link, while the session is attached or open."""
        self.last_error: Dep2pError | None = None
        """Why the latest link ended, or could not be made."""
        self._core = core
        self._peer = peer
        self._context = context
        self._calls = calls
        self._opened = opened
        self._changed = Flag(trio.Event)
        self._is_answered = False
        self._answer_timeout = trio.CancelScope()

    async def run(self, session: object) -> Dep2pError | None:
        """Keep a link until the session has ended, and return None; or give up, and return the reason.

        ``session`` only names the session in the log.
        """
        failures = 0
        away_since = trio.current_time()
        while not self._core.ended:
            if not self._core.may_attach:
                self._changed.clear()
                await self._changed.wait()
                continue
            try:
                was_open = await self._one_link()
            except Dep2pError as error:
                was_open = False
                self.last_error = error
                logger.debug("%r has no link: %s", session, error)
                is_refused_at_first = not self._opened.is_set() and not isinstance(error, _TRIED_AGAIN)
                if is_refused_at_first or isinstance(error, AccessDeniedError):
                    return error
            if self._core.ended:
                break
            now = trio.current_time()
            if was_open:
                failures, away_since = 0, now
                self._context.counters["links_lost"] += 1
            elif now - away_since >= self._core.options.resume_timeout_s:
                return SessionFailedError(f"{self._peer} was unreachable for too long: {self.last_error}")
            failures += 1
            await trio.sleep(_BACKOFF.jittered(failures, self._context.rng))
        return None

    async def _one_link(self) -> bool:
        """Open a link and stay until it is over. Returns whether the server answered on it."""
        gate, limits = self._context.gate, self._context.limits
        connection = await gate.connect(self._peer, timeout_s=gate.dial_timeout_s)
        stream = await connection.open_stream(self._context.protocol, timeout_s=limits.stream_open_timeout_s)
        self._is_answered = False
        link = SessionLink(stream, gate, limits, self._context.counters, self._calls, cap=self._context.cap)
        hello = self._core.attach(trio.current_time())
        self.link = link
        link.out.put((hello,), len(hello))
        link.start()
        self._answer_timeout = trio.CancelScope(deadline=trio.current_time() + limits.stream_first_item_timeout_s)
        with self._answer_timeout:
            await link.run()
        if link.error is not None and not self._is_answered:
            raise link.error
        return self._is_answered

    def note_answered(self) -> None:
        """Note that the server has answered on the link, which may now last for any time."""
        self._is_answered = True
        self._answer_timeout.deadline = math.inf
        self._context.counters["links_opened"] += 1

    def note_ended(self, error: Dep2pError) -> None:
        """Note that the link has ended, and why."""
        self.link = None
        self.last_error = error
        self._core.detach()

    def look_again(self) -> None:
        """Wake `run` if it is held back, because the app has read on or the session has ended."""
        self._changed.set()
