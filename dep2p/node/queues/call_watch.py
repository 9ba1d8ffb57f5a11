"""Follows the requests to other members that one call makes, however deep in a distributed queue it makes them.

Such a request times out by itself once its link is quiet. A time limit on the whole call would cut it off in the middle
of a page, so that limit pauses meanwhile.
"""

import math
from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Final

import trio

from dep2p.node.realm.links.link import Link

_RESUMED_S: Final = 5.0
"""The least time that a call has left after another member has answered."""
_current: Final = ContextVar["CallWatch | None"]("call_watch", default=None)


class CallWatch:
    """The waits of one call, and of the tasks that it starts, for other members."""

    def __init__(self) -> None:
        self.scope: trio.CancelScope = trio.CancelScope()
        self._deadline_s = math.inf
        self._waits: list[Link | None] = []
        self._outer = _current.get()
        """The watch of the call that this one is part of."""

    @contextmanager
    def running(self, timeout_s: float = math.inf) -> Generator[None]:
        """Watch the block, once. Leave it through `scope` after ``timeout_s``, unless it waits for a member then."""
        self.scope.deadline = self._deadline_s = trio.current_time() + timeout_s
        token = _current.set(self)
        try:
            with self.scope:
                yield
        finally:
            _current.reset(token)

    @property
    def is_arriving(self) -> bool:
        """Whether a frame is arriving on a link on which the call waits for an answer."""
        return any(link is not None and link.is_receiving(trio.current_time()) for link in self._waits)

    @contextmanager
    def waiting(self, link: Link | None) -> Generator[None]:
        """See `waiting_for_member`."""
        self._waits.append(link)
        self.scope.deadline = math.inf
        try:
            with nullcontext() if self._outer is None else self._outer.waiting(link):
                yield
        finally:
            self._waits.remove(link)
            if not self._waits:
                self.scope.deadline = max(self._deadline_s, trio.current_time() + _RESUMED_S)


@contextmanager
def waiting_for_member(link: Link | None = None) -> Generator[None]:
    """Pause the time limit of the current call, if it has one, during a wait that has its own."""
    if (watch := _current.get()) is None:
        yield
    else:
        with watch.waiting(link):
            yield
