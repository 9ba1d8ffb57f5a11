"""Finds the values that a view has got live, and that no keeper will ever store.

A value is published before its keepers commit it. If its author's node ends in between, only the subscribers have it.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import trio

from dep2p.errors import Dep2pError, HandlerError
from dep2p.node.history.capture.envelope import sender_of
from dep2p.node.history.capture.last_values import Version, stamp_of
from dep2p.node.history.retained.checks import parsed
from dep2p.node.history.retained.keepers import Keepers
from dep2p.protocols.capture.retained_wire import DescribeValues, ReadValues, ValuesDescribed, ValuesPage
from dep2p.types import PeerId

_STORE_S: Final = 60.0
_SLOWEST_BYTES_PER_S: Final = 1_024
"""An author has this long to get its next value stored, and the time for that value on a link of this rate."""


class _LiveValue(NamedTuple):
    version: Version
    size_bytes: int
    keepers: tuple[PeerId, ...]
    """The best keepers when it came. One of them may have confirmed the write, and then have gone."""


class UnstoredValues:
    """The live values of one subscription that it has not yet read from a keeper.

    A value that is given up too early comes again with the next read after its commit.
    """

    def __init__(self, keepers: Keepers) -> None:
        self._keepers = keepers
        self._by_topic: dict[str, _LiveValue] = {}
        self._busy_s: dict[bytes, float] = {}
        """When each author was last seen at work, or could not work. Its commits may trail its live messages."""
        self._best: tuple[PeerId, ...] = ()

    def note_keepers(self, answered: Iterable[PeerId]) -> None:
        """Record the keepers of a read. Those behind routers are often off, and seldom the first to store a value."""
        keepers = self._keepers
        self._best = tuple(each for each in answered if each != keepers.own and not keepers.is_behind_router(each))

    def note_live(self, topic: str, version: Version, size_bytes: int) -> None:
        """Record a value that pub/sub has brought."""
        self._by_topic[topic] = _LiveValue(version, size_bytes, self._best)
        self._busy_s[version[2]] = trio.current_time()

    def note_stored(self, topic: str, version: Version) -> None:
        """Record a value that a keeper has."""
        if (live := self._by_topic.get(topic)) is not None and live.version <= version:
            del self._by_topic[topic]
            self._busy_s[live.version[2]] = trio.current_time()

    async def take_lost(self, read_s: float) -> list[str]:
        """Return and forget the topics whose values nobody has, after a confirmed read that began at ``read_s``."""
        self._busy_s = {each.version[2]: self._busy_s[each.version[2]] for each in self._by_topic.values()}
        lost: dict[str, _LiveValue] = {}
        for topic, live in list(self._by_topic.items()):
            if read_s - self._busy_s[live.version[2]] <= _STORE_S + live.size_bytes / _SLOWEST_BYTES_PER_S:
                continue
            for peer in dict.fromkeys([sender_of(live.version[2]), *live.keepers]):
                if peer != self._keepers.own and await self._may_have(peer, topic, live.version):
                    self._busy_s[live.version[2]] = trio.current_time()
                    break
            else:
                lost[topic] = live
        unreplaced = [topic for topic, live in lost.items() if self._by_topic[topic] is live]
        for topic in unreplaced:
            del self._by_topic[topic]
        return unreplaced

    async def _may_have(self, peer: PeerId, topic: str, version: Version) -> bool:
        """Ask a member that may have the only copy. Of absent ones, only a keeper is waited for."""
        keepers = self._keepers
        if not keepers.membership.topology.is_reachable(peer) and peer in keepers.announced():
            return True
        try:
            copy = await keepers.ask(peer, DescribeValues(), ValuesDescribed)
            page = await keepers.ask(peer, ReadValues(topic, copy.run, 0), ValuesPage)
            return any(stamp_of(message.headers) >= version[0] for _, message in parsed(page.rows))
        except HandlerError:  # it has no copy
            return False
        except Dep2pError:
            return keepers.membership.topology.is_reachable(peer)
