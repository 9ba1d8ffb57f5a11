"""Remembers the subscriptions of disconnected peers, so that a rebooting subscriber is still expected to come back.
Pure."""

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec import Struct

from dep2p.base.restart_times import RETURN_S, SHUTDOWN_S
from dep2p.base.topic_patterns import has_wildcard, matches
from dep2p.gossipsub.params import ANNOUNCED_TOPICS_MAX
from dep2p.types import PeerId

_LONGEST_S: Final = 30 * 86_400.0
"""How long an absent peer is remembered. Readers migrated from the data of release 0.5.0 rely on this, and their
messages may live that long."""
_CACHED_MAX: Final = 1_024
_PEERS_MAX: Final = 4_096
_NAMES_MAX: Final = 1_048_576
"""The most subscriptions of all absent peers together. Above it, or above `_PEERS_MAX`, the peer that has been absent
longest is forgotten."""


class _Absent(Struct):
    names: dict[str, None]
    patterns: list[str]
    until: float
    since: float = 0.0


class AbsentSubscribers:
    """Remembers the topics and patterns of disconnected peers, which stay subscribers for ``keep_s`` seconds."""

    __slots__ = ("_absent", "_by_topic", "_ended", "_ends", "_keep_s", "_names", "on_change")

    def __init__(self, keep_s: float) -> None:
        self.on_change: Callable[[PeerId], None] = lambda _peer: None
        """Called with a peer for which `get` has another result."""
        self._keep_s = keep_s
        self._ends: list[tuple[float, PeerId]] = []
        """A heap of the times at which peers are forgotten, with outdated entries."""
        self._names = 0
        self._by_topic: dict[str, list[tuple[PeerId, _Absent]]] = {}
        self._absent: dict[PeerId, _Absent] = {}
        self._ended: dict[PeerId, OrderedDict[str, float]] = {}
        """For each connected peer: its recently ended subscriptions, each with the time at which it ended."""

    def unsubscribed(self, peer: PeerId, name: str, now: float) -> None:
        """Record that a connected peer has unsubscribed from the topic or pattern ``name``.

        If the peer disconnects within `SHUTDOWN_S`, that subscription is still expected back.
        """
        if not self._keep_s:
            return
        ended = self._ended.setdefault(peer, OrderedDict())
        ended.pop(name, None)
        ended[name] = now
        while len(ended) > ANNOUNCED_TOPICS_MAX or now - next(iter(ended.values())) > SHUTDOWN_S:
            ended.popitem(last=False)
        self.forget(peer, name)

    def forget(self, peer: PeerId, name: str) -> None:
        """Stop waiting for an absent peer to subscribe to this topic or pattern again."""
        if (absent := self._absent.get(peer)) is not None and name in absent.names:
            del absent.names[name]
            self._names -= 1
            self._by_topic.clear()
            absent.patterns = [each for each in absent.patterns if each != name]
            self.on_change(peer)
            if not absent.names:
                self._drop(peer)

    def peer_down(self, peer: PeerId, subscribed: Iterable[str], now: float) -> list[str]:
        """Remember the topics and patterns of a peer that has disconnected, and return them.

        They are ``subscribed``, and those from which the peer has unsubscribed within the last `SHUTDOWN_S`.
        """
        names = dict.fromkeys(subscribed)
        names |= {
            name: None
            for name, at in self._ended.pop(peer, OrderedDict[str, float]()).items()
            if now - at <= SHUTDOWN_S
        }
        if peer in self._absent and self._absent[peer].until <= now:
            self._drop(peer)
        if (names or peer in self._absent) and self._keep_s:
            absent = self._absent[peer] = self._absent.pop(peer, _Absent({}, [], now))
            added = [name for name in names if name not in absent.names]
            absent.names |= names
            absent.patterns += filter(has_wildcard, added)
            self.left_again(peer, now)
            absent.since = now
            self._by_topic.clear()
            self._names += len(added)
            self.on_change(peer)
            while len(self._absent) > _PEERS_MAX or self._names > _NAMES_MAX:
                self._drop(next(iter(self._absent)))
        return list(names)

    def _drop(self, peer: PeerId) -> None:
        self._names -= len(self._absent.pop(peer).names)
        self._by_topic.clear()
        self.on_change(peer)

    def _keep_until(self, peer: PeerId, until: float) -> None:
        self._absent[peer].until = until
        heapq.heappush(self._ends, (until, peer))
        if len(self._ends) > 2 * len(self._absent) + 64:
            self._ends = sorted((absent.until, each) for each, absent in self._absent.items())

    def left_again(self, peer: PeerId, now: float) -> None:
        """Cancel the deadline that `peer_up` has set, because the peer has disconnected before its programs could
        subscribe."""
        if (absent := self._absent.get(peer)) is not None and absent.until >= now:
            self._keep_until(peer, now + max(self._keep_s, _LONGEST_S))

    def peer_up(self, peer: PeerId, now: float) -> None:
        """Give a peer that has reconnected `RETURN_S` to subscribe again, after which its old subscriptions are
        forgotten."""
        if (absent := self._absent.get(peer)) is not None:
            self._keep_until(peer, min(absent.until, now + RETURN_S))

    def expect_back(self, peer: PeerId, names: Iterable[str], now: float) -> bool:
        """Give a peer that has restarted, and is already connected, `RETURN_S` to subscribe to ``names`` again.

        Returns whether any subscription of that peer is now expected back.
        """
        self.peer_down(peer, names, now)
        self.peer_up(peer, now)
        return peer in self._absent

    def of(self, topic: str, now: float) -> list[PeerId]:
        """Return the peers that are expected back, and had subscribed to this topic or to a pattern that matches it."""
        if not self._absent:
            return []
        if (found := self._by_topic.get(topic)) is None:
            if len(self._by_topic) >= _CACHED_MAX:
                self._by_topic.clear()
            found = self._by_topic[topic] = [
                (peer, absent)
                for peer, absent in self._absent.items()
                if topic in absent.names or any(matches(pattern, topic) for pattern in absent.patterns)
            ]
        earliest = now - self._keep_s
        return [peer for peer, absent in found if absent.until > now and absent.since > earliest]

    def get(self, peer: PeerId) -> tuple[Collection[str], float] | None:
        """Return a remembered peer's topics and patterns, and the time at which it disconnected."""
        absent = self._absent.get(peer)
        return None if absent is None else (absent.names, absent.since)

    def expire(self, now: float) -> None:
        """Forget the peers whose time is over."""
        while self.next_end_s() <= now:
            self._drop(self._ends[0][1])

    def next_end_s(self) -> float:
        """Return the earliest time at which a peer's subscriptions are forgotten; infinity if none are remembered."""
        while self._ends:
            until, peer = self._ends[0]
            if peer in self._absent and self._absent[peer].until == until:
                return until
            heapq.heappop(self._ends)
        return math.inf
