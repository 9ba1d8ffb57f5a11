"""The client's end of an ordered session, for apps: pushes in order, requests, and the token to go on with later.

The server sends one numbered sequence of items. The *core* (`ClientSession`) does no I/O: it decodes the items into a
queue, and says which acknowledgements and requests to write. `OpenSession` hands that queue to the app. An item is

- a *push*, which `receive` returns. The task that calls `receive` is the *consumer*;
- an *answer* to a request, which wakes the task that waits in `Answers`. It does so when the consumer reaches it, or on
  arrival if there is no consumer, the requester is the consumer, or the request is not ``in_order``;
- a *mark*: SKIP for items that never arrived, RESET where the server has lost the position, or END.

An item is first *received*, then *taken* by the app, and *handled* once the app asks for more. The server keeps it
until then, and the resume token names the last handled item.

`LinkKeeper` provides the *link*, the stream to the server, and replaces it when it breaks. The app does not notice.
The session itself is in one of these states:

- *Opening*: the server has not answered yet, and `_opened` is not set.
- *Running*: it has answered. A link may or may not exist at the moment.
- *Ended* (`core.ended`): END has arrived, or this side has left or failed. No request can be made, and no new link is
  opened. The app still gets the queued items, and those that arrive until the link closes. When none is queued,
  `receive` raises if `_error` is set, which means that the session has *failed*, and otherwise returns None. A node
  that stops or leaves the realm fails its sessions. `is_left` says that this side has ended it.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from inspect import CORO_CLOSED, getcoroutinestate
from typing import Final

import trio

from dep2p.base.arguments import as_bytes
from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.base.mistake_warnings import warn_of_text_flags
from dep2p.calls.sessions import BaseOpenSession
from dep2p.errors import (
    AccessDeniedError,
    Dep2pError,
    ErrorCode,
    MessageTooLargeError,
    ProtocolError,
    RequestTimeoutError,
    SessionClosedError,
    SessionFailedError,
    SessionGapError,
    SessionResetError,
    StreamClosedError,
)
from dep2p.node.realm.links.loss import short_reason
from dep2p.node.realm.links.pull_link import LinkCalls, SessionLink
from dep2p.protocols.sessions.wire import (
    AFTER,
    BEFORE,
    END,
    FAILURE,
    PUSH,
    RESET,
    RESPONSE,
    SKIP,
    Push,
    read_reset,
)
from dep2p.protocols.wire.frame import Frame
from dep2p.types import PeerId, peer_id_bytes
lazy from dep2p.node.sessions.client_answers import Answers
lazy from dep2p.node.sessions.client_link import LinkKeeper, SessionContext
lazy from dep2p.node.sessions.trace_events import SessionTrace
lazy from dep2p.protocols.sessions.client import ClientSession
lazy from dep2p.protocols.sessions.resume_token import SessionToken, encode_token

_NEVER: Final = float("inf")
_PUSHES: Final = (PUSH, AFTER, BEFORE)
_ANSWERS: Final = (RESPONSE, FAILURE)


async def _let_woken_tasks_run() -> None:
    """Yield twice, because trio runs the tasks of one batch in random order."""
    await trio.lowlevel.cancel_shielded_checkpoint()
    await trio.lowlevel.cancel_shielded_checkpoint()


class OpenSession(BaseOpenSession):
    """A session with a server. Iterating yields its pushes (`seq`, `body`) in strict order, each once.

    A push counts as handled when the app asks for the next one; until then the server keeps it. The session reconnects
    automatically, and iteration continues as if nothing had happened.
    """

    def __init__(self, core: ClientSession, peer: PeerId, context: SessionContext) -> None:
        # Imported here, so that a node which opens no session does not load them.
        self.core = core
        self.peer = peer
        self.name: str = core.name
        self.id: str = core.session_id.hex()
        self.armed_at = _NEVER
        """For `DueTimes`: the time for which it has scheduled `on_deadline`."""
        self.scope: trio.CancelScope = trio.CancelScope()
        """Cancels `run`."""
        self.is_left: bool = False
        self._context = context
        self.trace: SessionTrace | None = None
        self.on_answer: Callable[[Push], None] | None = None
        """Set by the daemon: called with each response before its requester wakes, possibly twice."""
        self._error: Dep2pError | None = None
        self._opened = trio.Event()
        calls = LinkCalls(self._collect, self._on_frames, self._on_link_end)
        self._keeper = LinkKeeper(core, peer, context, calls, self._opened)
        self._consumer: trio.lowlevel.Task | None = None
        self._sleeper = Sleeper()  # the consumer, while the queue is empty
        self._answers = Answers(self._give_up)
        self.finished: trio.Event = trio.Event()
        """Set when `run` has ended: the link is closed."""

    def __repr__(self) -> str:
        return f"<session {self.name!r} with {self.peer[-6:]} at {self.core.receiver.handled}>"

    # Pushes

    async def receive(self) -> Push | None:
        """Wait for the next push; return None when the server or this side has ended the session.

        Raises SessionResetError or SessionGapError once, at the point where pushes are missing, and continues when
        called again; SessionFailedError when the session cannot continue.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        core = self.core
        self._consumer = trio.lowlevel.current_task()
        while True:
            push = core.take()
            if push is None:
                if self._error is not None:
                    raise SessionFailedError(str(self._error))
                if core.ended:
                    return None
                core.idle()
                if self._keeper.link is not None:
                    self._keeper.link.pulled.wake()
                await self._sleep()
                continue
            if core.ack_now and self._keeper.link is not None:
                self._keeper.link.pulled.wake()
            if push.kind in _ANSWERS:
                self._answer(push)
                if (queue := core.receiver.queue) and queue[0].kind not in _ANSWERS:
                    await _let_woken_tasks_run()  # the requester sees its response before the pushes that follow it
            elif push.kind in _PUSHES:
                return push
            elif self._take_mark(push):
                return None

    def _batch_from(self, first: Push, items_max: int) -> list[Push]:
        pushes = [first]
        receiver = self.core.receiver
        queue, take = receiver.queue, receiver.take
        while queue and queue[0].kind in _PUSHES and len(pushes) < items_max and (push := take()) is not None:
            pushes.append(push)
        return pushes

    def _take_mark(self, push: Push) -> bool:
        """Handle a mark. Returns whether the session has ended; raises for missing items and for a failure."""
        kind = push.kind
        if kind == RESET:
            self._context.counters["resets"] += 1
            self._keeper.look_again()
            epoch, next_seq, reason = read_reset(push)
            if self.trace is not None:
                self.trace.put("reset", epoch=epoch, position=next_seq - 1, reason=reason)
            raise SessionResetError(reason, epoch, next_seq)
        text = push.body.decode("utf-8", "replace")
        if kind == SKIP:
            self._context.counters["gaps"] += 1
            if self.trace is not None:
                self.trace.put("skipped", position=push.seq, count=1, reason=text)
            raise SessionGapError(f"number {push.seq} of the sequence is skipped: {text}")
        if kind == END:
            self.core.done()
            self.core.idle()
            self._wake_writer()
            if text:
                self._end(SessionFailedError(f"the server's end of the session failed: {text}"))
                raise SessionFailedError(f"the server's end of the session failed: {text}")
            self._end(SessionClosedError("the server has ended the session"), has_failed=False)
        return True

    async def _sleep(self) -> None:
        if self._sleeper.task is not None:
            raise trio.BusyResourceError("another task is reading pushes from this session")
        await self._sleeper.wait()

    def _wake_writer(self) -> None:
        if self._keeper.link is not None:
            self._keeper.link.pulled.wake()

    # Requests

    @property
    def next_request_id(self) -> int:
        """The id of the next `request`: the server can bind pushes to that request before it arrives."""
        return self.core.next_request_id

    async def _request(self, body: bytes, timeout_s: float | None, in_order: bool) -> bytes:
        timeout_s = self._context.limits.request_timeout_s if timeout_s is None else timeout_s
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._error is not None:
            raise SessionClosedError(str(self._error))
        request_id = self.core.ask(as_bytes(body, "the request"), int(min(timeout_s * 1_000, 0xFFFF_FFFF)))
        self._wake_writer()
        self._context.due.schedule(self)
        with trio.move_on_after(timeout_s):
            return await self._answers.wait(request_id, in_order)
        behind = len(self.core.receiver.queue)
        why = f"; {behind} pushes must be read first" if behind else ""
        raise RequestTimeoutError(f"no answer to request {request_id} within {timeout_s:g} s{why}")

    def _answer_early(self, before: int) -> None:
        """Give answers behind the first ``before`` items of the queue to tasks that cannot wait for their turn."""
        queue = self.core.receiver.queue
        if self._consumer is not None and getcoroutinestate(self._consumer.coro) == CORO_CLOSED:
            self._consumer = None  # its task has ended
        if self._answers:
            for push in list(itertools.islice(queue, before, None)):
                if push.kind in _ANSWERS and self._answers.is_urgent(push.request_id, self._consumer):
                    self._answer(push)
        if self._consumer is None:
            self._drop_answers()
            self._keeper.look_again()

    def _drop_answers(self) -> None:
        """Acknowledge the answers at the front of the queue, which no reader takes.

        That acknowledges all earlier pushes, too. A reader that is gone may not have handled those that it took, so
        the answers stay until they would block further requests.
        """
        receiver = self.core.receiver
        if receiver.has_items_in_hand and not receiver.is_crowded:
            return
        while receiver.queue and receiver.queue[0].kind in _ANSWERS:
            self.core.take()
            self.core.done()
        self.core.idle()

    def _answer(self, push: Push) -> None:
        if self.on_answer is not None:
            self.on_answer(push)
        self.core.answered(push.request_id)
        self._answers.give(push)

    # The token

    @property
    def token(self) -> str:
        """The resume token for the current position: `open(peer, name, token=…)` resumes after the last handled push.

        A push is handled when the app asks for the next one, or calls `handled`. The server keeps only unacknowledged
        pushes, so save the token no later than then.
        """
        epoch, handled = self.core.place
        return self._token(epoch, handled)

    def token_behind(self, seq: int) -> str:
        """The resume token for the position after push ``seq``, for a program that saves it before asking for more."""
        return self.token if self.core.receiver.stale else self._token(self.core.epoch, seq)

    def _token(self, epoch: int, handled: int) -> str:
        return encode_token(SessionToken(self.core.session_id, epoch, handled, peer_id_bytes(self.peer), self.name))

    def handled(self) -> None:
        """Mark all taken pushes as handled without asking for the next one; `token` includes them immediately."""
        self.core.done()
        if self.core.ack_now:
            self._wake_writer()

    def give_back(self) -> None:
        """Mark the last push as not handled. Call it before `detach`, so that the token does not include that push."""
        self.core.receiver.give_back()

    @property
    def is_attached(self) -> bool:
        """Whether the session is currently connected."""
        return self.core.is_open

    def stats(self) -> dict[str, object]:
        """Return its statistics as plain values."""
        return {"peer": self.peer, "role": "client", **self.core.stats()}

    # Its life

    @property
    def link(self) -> SessionLink | None:
        """The stream that carries the session at present."""
        return self._keeper.link

    async def opened(self, timeout_s: float) -> None:
        """Wait for the first answer of the server. Raises its error."""
        with trio.move_on_after(timeout_s):
            await self._opened.wait()
        if self._error is not None:
            raise self._error
        if not self._opened.is_set():
            text = f"{self.peer} did not open the session within {timeout_s:g} s"
            raise self._keeper.last_error or RequestTimeoutError(text)

    async def run(self) -> None:
        """Keep a link to the server until the session is over."""
        try:
            with self.scope:
                if (error := await self._keeper.run(self)) is not None:
                    self._end(error)
        finally:
            if not self.core.ended:  # after an error too: no caller may wait forever
                self._end(SessionClosedError("this side has left the session"), has_failed=False)
            self._context.due.forget(self)
            self.finished.set()

    # Calls of the link

    def _collect(self, bytes_max: int) -> list[bytes]:
        """Return what the link should write now. Once this side has left and all is written, end the link."""
        now = trio.current_time()
        pieces = self.core.collect(bytes_max, now)
        if pieces:
            self._note_flow(now)
            self._context.due.schedule(self)
        elif self.is_left and self._keeper.link is not None:
            self._keeper.link.end(StreamClosedError("this side has left the session"))
        return pieces

    def _on_frames(self, link: SessionLink, frames: list[Frame]) -> None:
        core = self.core
        queue = core.receiver.queue
        before = len(queue)
        was_open = core.is_open
        try:
            core.handle(frames, trio.current_time(), link.size_guard)
        finally:
            if core.is_open and not was_open:
                self._keeper.note_answered()
                if self.trace is not None:
                    state = "resumed" if self._opened.is_set() or core.resumes else "opened"
                    self.trace.put(state, epoch=core.epoch, position=core.receiver.received)
                self._opened.set()
                self._wake_writer()
                if core.lost_requests:
                    self._lose_requests()
            if len(queue) > before:
                if self.trace is not None:
                    self.trace.read(core)
                if self._sleeper.task is None or self._answers.has_unordered:
                    self._answer_early(before)
                self._sleeper.wake()
            if core.wants_write:
                self._wake_writer()
            self._context.due.schedule(self)

    def _lose_requests(self) -> None:
        lost, self.core.lost_requests = self.core.lost_requests, []
        text = "the server has forgotten the session: the request may or may not have been handled"
        for request_id in lost:
            self._answers.fail(request_id, SessionResetError(text, self.core.epoch))

    def _give_up(self, request_id: int) -> None:
        self.core.give_up(request_id)
        self._wake_writer()

    def _on_link_end(self, link: SessionLink, error: Dep2pError) -> None:
        if self._keeper.link is link:
            if self.trace is not None and self.core.is_open and not (self.core.ended or self.is_left):
                self.trace.put("lost", position=self.core.receiver.received, reason=short_reason(error))
            self._keeper.note_ended(error)
            self._give_up_oversized(error)

    def _give_up_oversized(self, error: Dep2pError) -> None:
        """If a message that is too large has ended the link, fail it, since it would end each later link too."""
        if isinstance(error, MessageTooLargeError):
            # A server skips such requests only within a budget. Beyond it, the link's error does not say which it was.
            request_id = self.core.largest_request()
            self.core.give_up(request_id)
            self._answers.fail(request_id, error)
        elif isinstance(error, ProtocolError) and error.code == ErrorCode.MESSAGE_TOO_LARGE and not self.core.ended:
            self._end(SessionFailedError(f"the session with {self.peer} cannot continue: {error}"))

    # Deadlines and the end

    def _note_flow(self, now: float) -> None:
        """Put off repeating requests while the link is still sending their bytes."""
        if self._keeper.link is not None and self._keeper.link.flows():
            self.core.note_flow(now)

    def next_deadline(self) -> float | None:
        return self.core.next_deadline()

    def on_deadline(self, now: float) -> None:
        """Act on deadlines."""
        self._note_flow(now)
        self.core.on_deadline(now)
        if self.core.receiver.failure is not None:
            self._end(SessionFailedError(self.core.receiver.failure))
        elif self.core.receiver.queue:
            self._sleeper.wake()
        if self.core.wants_write:
            self._wake_writer()

    def _end(self, error: Dep2pError, *, has_failed: bool = True) -> None:
        """End the session, and fail the waiting requests. Queued pushes can still be taken.

        With ``has_failed``, `receive` raises after the last of them; otherwise it returns None.
        """
        if self.trace is not None:
            self.trace.end(failed=has_failed, position=self.core.receiver.received, reason=short_reason(error))
        if self._error is None and has_failed:
            self._context.counters["failed"] += 1
            self._error = error
        self.core.ended = True
        self._opened.set()
        self._answers.fail_all(lambda: SessionClosedError(str(error)))
        self._sleeper.wake()
        self._keeper.look_again()

    def deny(self, error: AccessDeniedError) -> None:
        """End the session because this node or the server was removed from the realm."""
        if not self.core.ended:
            self._end(SessionFailedError(str(error)) if self._opened.is_set() else error)

    def failed_internally(self, _error: Exception) -> None:
        """End by a fault of `run`."""
        self._end(SessionFailedError("an internal error ended the session: see the log"))

    def leave(self, *, keep: bool) -> None:
        """Stop this side. With ``keep`` the server is not notified, so that a token can go on. Idempotent."""
        warn_of_text_flags("leave", keep=keep)
        if self.is_left:
            return
        self.is_left = True
        self.core.done()
        self.core.idle()
        if not keep:
            self.core.leave()
        self._end(SessionClosedError("this side has left the session"), has_failed=False)
        if self._keeper.link is not None:
            self._keeper.link.pulled.wake()
        else:
            self.scope.cancel()

    async def aclose(self) -> None:
        """End the session and tell the server; waits at most ``Limits.close_timeout_s`` for that to be written."""
        self.leave(keep=False)
        await self._finish()

    async def detach(self) -> str:
        """Leave without ending the session; return the token with which to resume it."""
        self.leave(keep=True)
        await self._finish()
        return self.token

    async def _finish(self) -> None:
        with trio.move_on_after(self._context.limits.close_timeout_s):
            await self.finished.wait()
        self.scope.cancel()

    def stop(self) -> None:
        """Stop immediately."""
        self.is_left = True
        self._end(SessionClosedError("the node is stopping"))
        self._context.due.forget(self)
        self.scope.cancel()
