"""The newest messages of a log, so that live readers cost the store nothing. Pure."""

from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from dep2p.protocols.queues.message import OVERHEAD_BYTES, QueuedMessage

_BYTES_MAX: Final = 4 << 20


def _size_of(messages: Sequence[QueuedMessage]) -> int:
    return sum([len(each.body) + len(each.attributes) + OVERHEAD_BYTES for each in messages])


class RecentMessages:
    """Invariant: it has every message that was committed behind ``after``, also those that were removed since."""

    def __init__(self, after: int) -> None:
        self.after: int = after
        self._messages: list[QueuedMessage] = []
        self._bytes = 0

    def add(self, messages: Sequence[QueuedMessage]) -> None:
        """Take the next committed messages."""
        self._messages += messages
        self._bytes += _size_of(messages)
        while self._bytes > _BYTES_MAX:
            oldest = self._messages[: 1 + len(self._messages) // 8]
            self.after, self._bytes = oldest[-1].seq, self._bytes - _size_of(oldest)
            del self._messages[: len(oldest)]

    def page(self, after: int, items_max: int) -> list[QueuedMessage]:
        """Return the messages behind a number."""
        assert after >= self.after
        start = bisect_right(self._messages, after, key=attrgetter("seq"))
        return self._messages[start : start + items_max]
