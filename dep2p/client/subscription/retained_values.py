"""Keeps a program's view of retained values true across restarts of its daemon.

After a reconnect the daemon sends all values again, with the removals that it remembers. The program must not get the
removal of a value that it never had. It must get one for a value that it had, and that a crash has lost.
"""

import math
from collections import deque
from typing import Final

from dep2p.base.seams import time
from dep2p.client.models import FeedInterrupted
from dep2p.gossipsub.headers import NO_HEADERS, OwnHeader
from dep2p.topic_types import (
    CaughtUp,
    Lagged,
    RetainedMessage,
    TopicMessage,
)

_TOPICS_MAX: Final = 200_000
_COMMIT_S: Final = 5.0
"""A live value may not be on any keeper's disk for so long."""
_STORED: Final = -math.inf
"""In place of a time: the value came from a keeper, or the message was no value."""
_IN_DOUBT: Final = math.inf
"""In place of a time: the value came just before the daemon went away, and no keeper has sent it since."""


class HeldValues:
    """The topics of which one subscription's program may hold a retained value."""

    def __init__(self, *, is_view: bool) -> None:
        self._commit_s = math.inf if is_view else _COMMIT_S
        """A view must also lose a value whose write had failed, and that its daemon had yet to take back."""
        self._came_live_s: dict[str, float] | None = {}
        """By topic, when its value came live. None once there were too many topics to track."""

    def skip_to_news(self, ready: deque[TopicMessage]) -> bool:
        """Drop the leading removals of values that the program never had, and return whether a message is left.

        That message is recorded as given to the program.
        """
        if (held := self._came_live_s) is None:
            return bool(ready)
        while ready and not ready[0].body and ready[0].is_retained and ready[0].topic not in held:
            ready.popleft()
        if ready and not ready[0].body:
            held.pop(ready[0].topic, None)
        elif ready:
            is_live_value = not ready[0].is_retained and OwnHeader.RETAIN in ready[0].headers.own
            held[ready[0].topic] = time.monotonic() if is_live_value else _STORED
            if len(held) > _TOPICS_MAX:
                self._came_live_s = None
        return bool(ready)

    def removals_after(self, notice: Lagged) -> list[TopicMessage]:
        """Note an interruption. Once the reader has caught up, return a removal for each value still in doubt."""
        held = self._came_live_s or {}
        if isinstance(notice, FeedInterrupted):
            since_s = time.monotonic() - self._commit_s
            held.update({topic: _IN_DOUBT for topic, at_s in held.items() if at_s > since_s})
        elif isinstance(notice, CaughtUp) and notice.is_confirmed:
            lost = (topic for topic, at_s in held.items() if at_s == _IN_DOUBT)
            return [RetainedMessage(topic, b"", None, None, b"", None, NO_HEADERS, time.time()) for topic in lost]
        return []
