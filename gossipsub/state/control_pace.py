"""Keeps the subscriptions, grafts and prunes for one member within the rate that it takes (`control_rate.py`).

A member that is sent more stops reading, which also holds up the publishes on that stream.

A subscription never waits, because its first message may follow at once. Grafts, prunes and unsubscriptions do, and
only the last one of a topic is kept. That is enough: while unsubscriptions wait, the member counts more topics, and its
allowance grows with their number.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from dep2p.base.topic_patterns import has_wildcard
from dep2p.gossipsub.params import ANNOUNCED_TOPICS_MAX
from dep2p.gossipsub.rpc import Prune, Rpc, SubscriptionChange
from dep2p.gossipsub.state.control_rate import CONTROL_ITEMS_BURST, CONTROL_ITEMS_PER_S, ITEMS_PER_KEPT_TOPIC_PER_S

_BURST_PER_TOPIC: Final = 4
_MARGIN_ITEMS: Final = 256
"""Left unused, since the network can deliver the items of a second at once."""


class ControlPace:
    """A cautious copy of the member's token bucket for this node, and the items that wait for it."""

    __slots__ = ("_ended", "_meshes", "_most_told", "_per_s", "_spent", "_tokens", "_told", "_told_max")

    def __init__(self, topics_per_peer_max: int) -> None:
        self._told_max = min(topics_per_peer_max, ANNOUNCED_TOPICS_MAX) // 2
        """From this many topics on, a waiting unsubscription goes with each subscription, so the member has room."""
        self._told = 0
        """The topics that the member takes this node to be in."""
        self._most_told = CONTROL_ITEMS_BURST // _BURST_PER_TOPIC
        self._tokens = float(CONTROL_ITEMS_BURST)
        self._per_s = CONTROL_ITEMS_PER_S
        self._spent = 0
        """Since the last `refill`."""
        self._ended: dict[str, None] = {}
        self._meshes: dict[str, Prune | None] = {}
        """None stands for a graft."""

    @property
    def is_rested(self) -> bool:
        """Whether nothing waits, and `refill` would add nothing."""
        return not (self._ended or self._meshes) and self._tokens >= _BURST_PER_TOPIC * self._most_told

    def hello(self, topics: int) -> list[str]:
        """Count an announcement of all topics, and return the unsubscriptions that must go with it."""
        ended, self._ended = list(self._ended), {}
        self._set_told(topics)
        self._spend(topics + len(ended))
        return ended

    def change(self, name: str, *, subscribe: bool) -> tuple[SubscriptionChange, ...]:
        """Take the beginning or the end of a subscription, and return what to send now."""
        if not subscribe and has_wildcard(name):  # the member has room for only a few patterns
            self._told -= 1
            self._meshes.pop(name, None)
            self._spend(1)
            return (SubscriptionChange(name, False),)
        if not subscribe:
            self._ended[name] = None
            return () if self._meshes else self._take_ended(self._room() // 2)
        if name in self._ended:  # the member has not heard of its end
            del self._ended[name]
            return ()
        ended = self._take_ended(1) if self._told >= self._told_max else ()
        self._set_told(self._told + 1)
        self._spend(1)
        return (*ended, SubscriptionChange(name, True))

    def change_meshes(self, grafts: Iterable[str], prunes: Iterable[Prune]) -> Rpc | None:
        """Take grafts and prunes, and return what to send now."""
        self._meshes.update(dict.fromkeys(grafts))
        self._meshes.update({prune.topic: prune for prune in prunes})
        return self._release()

    def refill(self, elapsed_s: float) -> Rpc | None:
        """Let time pass, and return what to send now. All that was sent counts as sent at the end of that time."""
        self._tokens = min(self._tokens + self._per_s * elapsed_s, _BURST_PER_TOPIC * self._most_told - self._spent)
        self._per_s = max(CONTROL_ITEMS_PER_S, self._most_told * ITEMS_PER_KEPT_TOPIC_PER_S)
        self._tokens, self._spent = max(self._tokens, 0.0), 0  # the member has collected a debt by pausing
        return self._release()

    def _release(self) -> Rpc | None:
        meshes = {name: self._meshes.pop(name) for name in list(islice(self._meshes, self._room()))}
        self._spend(len(meshes))
        ended = self._take_ended(self._room() // 2)
        if not (meshes or ended):
            return None
        grafts = tuple([name for name, prune in meshes.items() if prune is None])
        return Rpc(subscriptions=ended, graft=grafts, prune=tuple(filter(None, meshes.values())))

    def _room(self) -> int:
        """Return the tokens beyond those for the subscriptions that can come before the allowance grows again.

        An unsubscription takes two of them, since one more subscription can then come.
        """
        return max(0, int(self._tokens) - _MARGIN_ITEMS - (self._most_told - self._told))

    def _take_ended(self, most: int) -> tuple[SubscriptionChange, ...]:
        names = list(islice(self._ended, most))
        for name in names:
            del self._ended[name]
            self._meshes.pop(name, None)  # the unsubscription also ends the place in a mesh
        self._told -= len(names)
        self._spend(len(names))
        return tuple([SubscriptionChange(name, False) for name in names])

    def _set_told(self, topics: int) -> None:
        self._told, most = topics, max(self._most_told, min(topics, ANNOUNCED_TOPICS_MAX))
        self._tokens += _BURST_PER_TOPIC * (most - self._most_told)
        self._most_told = most

    def _spend(self, items: int) -> None:
        self._tokens -= items
        self._spent += items
