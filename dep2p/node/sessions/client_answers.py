"""The tasks that wait for the answers to their requests in one ordered session.

A request has an id, and its task sleeps in `Answers.wait` until one of three things happens: `give` brings the server's
answer, `fail` brings an error of this side, or the task is cancelled. An answer that no task waits for is ignored.

Answers arrive in one sequence with the server's pushes. Normally the *consumer*, which is the task that reads the
pushes, hands each answer over when it reaches it, so the requester wakes only after all earlier pushes were read.
An answer is *urgent*, and is handed over on arrival, if waiting for its turn could take forever: there is no consumer,
or the requester is the consumer. It is also urgent if the requester asked for that with ``in_order=False``.
"""

from __future__ import annotations

from collections.abc import Callable

import trio
from outcome import Error, Value

from dep2p.base.concurrency.wait_queue import suspend
from dep2p.errors import (
    Dep2pError,
    ProtocolError,
    error_from_wire,
)
from dep2p.protocols.sessions.wire import (
    RESPONSE,
    Push,
    decode_failure,
)


class Answers:
    """The tasks that wait for answers, by request id. ``on_cancel`` is called for a task that does not wait any
    more."""

    def __init__(self, on_cancel: Callable[[int], None]) -> None:
        self._on_cancel = on_cancel
        self._waiting: dict[int, trio.lowlevel.Task] = {}
        self._unordered: dict[int, None] = {}  # requests whose answers may overtake earlier pushes

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def has_unordered(self) -> bool:
        """Whether some task wants its answer as soon as it arrives."""
        return bool(self._unordered)

    async def wait(self, request_id: int, in_order: bool) -> bytes:
        """Wait for an answer. Raises the server's error, or the one given to `fail`."""
        self._waiting[request_id] = trio.lowlevel.current_task()
        if not in_order:
            self._unordered[request_id] = None
        answer: bytes = await suspend(lambda: self._give_up(request_id))
        return answer

    def _give_up(self, request_id: int) -> None:
        self._pop(request_id)
        self._on_cancel(request_id)

    def _pop(self, request_id: int) -> trio.lowlevel.Task | None:
        self._unordered.pop(request_id, None)
        return self._waiting.pop(request_id, None)

    def is_urgent(self, request_id: int, consumer: trio.lowlevel.Task | None) -> bool:
        """Whether a response must overtake earlier pushes, because nobody reads them or the requester does."""
        task = self._waiting.get(request_id)
        return task is not None and (consumer in (None, task) or request_id in self._unordered)

    def give(self, push: Push) -> None:
        """Wake the caller that waits for this response, if there is one."""
        task = self._pop(push.request_id)
        if task is None:
            return
        if push.kind == RESPONSE:
            trio.lowlevel.reschedule(task, Value(push.body))
            return
        try:
            code, text = decode_failure(push.body)
            error: Dep2pError = error_from_wire(code, text)
        except ProtocolError as bad:
            error = bad
        trio.lowlevel.reschedule(task, Error(error))

    def fail(self, request_id: int, error: Dep2pError) -> None:
        """Fail a request: it gets no answer."""
        task = self._pop(request_id)
        if task is not None:
            trio.lowlevel.reschedule(task, Error(error))

    def fail_all(self, error: Callable[[], Dep2pError]) -> None:
        """Fail all requests, each with an error of its own."""
        for request_id in list(self._waiting):
            self.fail(request_id, error())
