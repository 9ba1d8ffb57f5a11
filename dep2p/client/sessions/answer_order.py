"""Orders the responses of a session with its pushes, which come from the daemon in separate calls.

A response names the last push before it, and waits until the program has handled that push. A batch of pushes names the
requests that were answered before it, and waits until those calls have returned.
"""

import itertools
import logging
import math
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from contextvars import ContextVar
from threading import Thread
from typing import Final

import anyio

from dep2p.client.background import CALLING_THREAD, task_getter

_logger = logging.getLogger("dep2p.client")
_Reader = Thread | anyio.TaskInfo
_READER: Final[ContextVar[_Reader | None]] = ContextVar("dep2p.client.session_reader", default=None)
"""Set in a task that reads pushes. The tasks that it starts afterwards inherit it."""
_READER_CHECK_S: Final = 0.1
"""How often a waiting response checks that the reader still runs. Nothing reports the end of the program's tasks."""


class AnswerOrder:
    """The order of one session's responses and pushes."""

    def __init__(self) -> None:
        self._current_task = task_getter()
        self._task: object = None
        self._reader: _Reader | None = None
        self._handled: float = 0
        self._tags = itertools.count(1)
        self._returned: dict[int, anyio.Event] = {}
        self._waiting: dict[anyio.Event, int] = {}
        self._futile_s = 0.0
        """How long a response has waited in vain since the reader last kept up."""

    # For the reader

    def note_reader(self) -> None:
        """Record that the caller is the one that reads pushes."""
        if (task := self._current_task()) is not self._task:
            self._task, self._reader = task, CALLING_THREAD.get() or anyio.get_current_task()
            _READER.set(self._reader)

    def handled(self, seq: float) -> None:
        """Release the responses that wait for pushes up to ``seq``."""
        self._handled = seq
        for turn, behind in self._waiting.items():
            if behind <= seq:
                turn.set()

    def restart(self, seq: float = math.inf) -> None:
        """Release all waiting responses, because the sequence continues after ``seq``, or has ended."""
        self.handled(math.inf)
        self._handled = seq

    async def until_returned(self, tags: Iterable[int]) -> None:
        """Wait until the requests with these tags have returned to their callers."""
        for tag in tags:
            if (returned := self._returned.get(tag)) is not None:
                await returned.wait()

    # For requests

    @contextmanager
    def tagged(self) -> Generator[int]:
        """Yield the tag of a new request, which counts as open until the block ends."""
        tag = next(self._tags)
        self._returned[tag] = anyio.Event()
        try:
            yield tag
        finally:
            self._returned.pop(tag).set()

    async def until_handled(self, behind: int, timeout_s: float) -> None:
        """Wait until push ``behind`` is handled, for at most ``timeout_s``, and only while another caller reads.

        The reader may be waiting for the caller, say at a full queue. So once a wait has timed out, waits of a similar
        length are skipped until a response finds that the reader has caught up.
        """
        if behind <= self._handled:
            if behind:
                self._futile_s = 0.0
            return
        if timeout_s <= 2 * self._futile_s or not self._is_read_by_another():
            return
        turn = anyio.Event()
        self._waiting[turn] = behind
        try:
            with anyio.move_on_after(timeout_s) as scope:
                while not turn.is_set() and self._is_read_by_another():
                    with anyio.move_on_after(_READER_CHECK_S):
                        await turn.wait()
        finally:
            del self._waiting[turn]
        if scope.cancelled_caught and timeout_s > 2 * self._futile_s:
            self._futile_s = timeout_s
            _logger.warning(
                "a session's response waited %.1f s for the reader of its pushes, so responses overtake pushes until "
                "the reader has caught up; pass in_order=False if the reader waits for the caller",
                timeout_s,
            )

    def _is_read_by_another(self) -> bool:
        reader = self._reader
        if isinstance(reader, Thread):
            return reader is not CALLING_THREAD.get() and reader.is_alive()
        # The reader may be waiting for a task that it has started, so that task must not wait for the reader.
        return reader is not None and reader != _READER.get() and getattr(reader.coro, "cr_frame", None) is not None
