"""The warning for a ``consume`` loop that does not finish its messages, so that each of them is delivered again."""

import logging
from collections.abc import Callable
from typing import Final, Protocol

from dep2p.base.mistake_warnings import warn_once

_logger = logging.getLogger("dep2p.queues")

_SLACK_S: Final = 1.0
"""A consumer's deadline is later than the broker's by the time that the message took to arrive."""


class _TakenMessage(Protocol):
    deadline_s: float
    _has_result: bool

    @property
    def id(self) -> str: ...
    @property
    def queue(self) -> str: ...


class UnsettledWatch:
    """Warns once for a loop. It follows at most two messages, each until it has a result, so its cost is constant."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._watched: _TakenMessage | None = None
        self._of_older_read: _TakenMessage | None = None
        """One that went to a read which the program may have given up. The loop's other messages would hide it."""
        self._has_seen_result = False
        self._has_warned = False

    def on_message(self, message: _TakenMessage, is_for_older_read: bool = False) -> None:
        """Note a message that the loop gets. ``is_for_older_read``: a read has begun after the one that gets it."""
        if self._of_older_read is not None:
            self._check_older_read(self._of_older_read, message.id)
        if is_for_older_read and self._of_older_read is None:
            self._of_older_read = message
        watched = self._watched
        if watched is None or watched._has_result:  # pyright: ignore[reportPrivateUsage]
            self._watched, self._has_seen_result = message, watched is not None
            return
        if self._has_timed_out(watched, message.id):
            self._warn(watched)

    def on_end(self) -> None:
        """Note that the block ends without an error. A loop that settles messages may leave its last ones."""
        if self._of_older_read is not None:
            self._check_older_read(self._of_older_read, None)
        watched = self._watched
        if watched is not None and not (self._has_seen_result or watched._has_result):  # pyright: ignore[reportPrivateUsage]
            self._warn(watched)

    def _check_older_read(self, watched: _TakenMessage, arrived_id: str | None) -> None:
        if watched._has_result:  # pyright: ignore[reportPrivateUsage]
            self._of_older_read = None
        elif self._has_timed_out(watched, arrived_id):
            self._warn(watched, ". Cancel a read that you give up, or use dep2p.sync.timeout: it still takes a message")

    def _has_timed_out(self, watched: _TakenMessage, arrived_id: str | None) -> bool:
        left_s = watched.deadline_s - self._clock()
        return left_s <= 0 or (left_s <= _SLACK_S and arrived_id == watched.id)

    def _warn(self, message: _TakenMessage, advice: str = "") -> None:
        if not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "a consume loop of %r left a message unfinished, which uses up an attempt: call "
                "message.finish() when the work is done, or use consumer(), which does that for you%s",
                message.queue,
                advice,
            )


def log_stale_result(queue: str) -> None:
    """Report a result that is dropped. It names only the message, so it would settle that message's next delivery."""
    warn_once(
        f"a message of {queue!r} got a result after it had gone back to its queue, and that result is ignored: settle "
        "each message once",
        _logger.name,
    )
