"""Finds the values that a view has got live, and that no keeper will ever store.

A value is published before its keepers commit it. If its author's node ends in between, only the subscribers have it.
"""

from typing import Final, NamedTuple

import trio

from dep2p.node.history.capture.envelope import sender_of
from dep2p.node.history.capture.last_values import Version
from dep2p.node.history.retained.keepers import Keepers

_STORE_S: Final = 60.0
_SLOWEST_BYTES_PER_S: Final = 1_024
"""An author has this long to get its next value stored, and the time for that value on a link of this rate."""


class _LiveValue(NamedTuple):
    version: Version
    size_bytes: int


class UnstoredValues:
    """The live values of one subscription that it has not yet read from a keeper.

    A value that is given up too early comes again with the next read after its commit.
    """

    def __init__(self, keepers: Keepers) -> None:
        self._keepers = keepers
        self._by_topic: dict[str, _LiveValue] = {}
        self._busy_s: dict[bytes, float] = {}
        """When each author was last seen at work, or could not work. Its commits may trail its live messages."""

    def note_live(self, topic: str, version: Version, size_bytes: int) -> None:
        """Record a value that pub/sub has brought."""
        self._by_topic[topic] = _LiveValue(version, size_bytes)
        self._busy_s[version[2]] = trio.current_time()

    def note_stored(self, topic: str, version: Version) -> None:
        """Record a value that a keeper has."""
        if (live := self._by_topic.get(topic)) is not None and live.version <= version:
            del self._by_topic[topic]
            self._busy_s[live.version[2]] = trio.current_time()

    def take_lost(self, read_s: float) -> list[str]:
        """Return and forget the topics whose values are overdue, after a confirmed read that began at ``read_s``."""
        authors = {each.version[2] for each in self._by_topic.values()}
        now = trio.current_time()
        self._busy_s = {each: now if self._is_away(each) else self._busy_s[each] for each in authors}
        lost = [
            topic
            for topic, (version, size_bytes) in self._by_topic.items()
            if read_s - self._busy_s[version[2]] > _STORE_S + size_bytes / _SLOWEST_BYTES_PER_S
        ]
        for topic in lost:
            del self._by_topic[topic]
        return lost

    def _is_away(self, author: bytes) -> bool:
        """An author that is a keeper may have the only copy."""
        peer = sender_of(author)
        return peer in self._keepers.announced() and not self._keepers.membership.topology.is_reachable(peer)
