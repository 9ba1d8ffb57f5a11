"""Tells neighbours which members are up, and keeps what they tell this node (docs/spec/realm.md §6.3). Pure.

This is a distance vector. A hub tells the members attached to it of everyone. A member tells its hubs only of those
that depend on it, which usually is nobody. After a snapshot, only changes are sent.

When a member goes down, hubs echo its report with ever more hops. So a distance that grows beyond `HOPS_MAX` is
withdrawn, and is reported again only if it outlasts `HOLD_DOWN_S`.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile
from typing import Final, Literal

from dep2p.protocols.realm.anti_entropy import SendFrames
from dep2p.protocols.realm.hub_messages import CHAIN_HOPS_MAX, HOPS_MAX, encode_presence
from dep2p.types import PeerId

Audience = Literal["attached", "hubs"]
_AUDIENCES: Final[tuple[Audience, ...]] = ("attached", "hubs")
HOLD_DOWN_S: Final = 10.0


class PresenceReports:
    """The reports on the links between a full member and its hubs or attached full members."""

    def __init__(self, members_max: int) -> None:
        self._members_max = members_max
        self._audiences: dict[int, Audience] = {}
        self._heard: dict[PeerId, dict[int, int]] = {}
        """The distance of each reported member, by link."""
        self._heard_on: dict[int, dict[PeerId, None]] = {}
        self._told: dict[Audience, dict[PeerId, int]] = {each: {} for each in _AUDIENCES}
        self.held: dict[PeerId, float] = {}
        """The members whose distant reports are withheld, each with the end of that; the earliest first."""

    def __contains__(self, peer: PeerId) -> bool:
        """Whether a neighbour reports the member as up."""
        return peer in self._heard

    def __iter__(self) -> Iterator[PeerId]:
        return iter(self._heard)

    def link_towards(self, peer: PeerId) -> int | None:
        """Return the link of the neighbour that is nearest to a member."""
        heard = self._heard.get(peer, {})
        return min(heard, key=heard.__getitem__, default=None)

    def hops_on(self, link: int, peer: PeerId) -> int:
        """Return the distance with which a member is reported on a link; 0 if it is not."""
        return self._heard.get(peer, {}).get(link, 0)

    def further_than(self, hops: int) -> list[PeerId]:
        """Return the members whose nearest report has more hops than this."""
        return [peer for peer, heard in self._heard.items() if min(heard.values()) > hops]

    def end_holds(self, now: float) -> list[PeerId]:
        """Return the members whose hold is over. They are due for `tell`."""
        over = list(takewhile(lambda peer: self.held[peer] <= now, self.held))
        for peer in over:
            del self.held[peer]
        return over

    def heard_on(self, link: int) -> list[PeerId]:
        """Return the members that are reported on a link."""
        return list(self._heard_on.get(link, ()))

    def set_audience(self, link: int, audience: Audience | None) -> list[SendFrames]:
        """Set what a link's peer is told, and return the difference from what it knows."""
        before = self._audiences.pop(link, None)
        if audience is not None:
            self._audiences[link] = audience
        if audience == before:
            return []
        known, due = (self._told[each] if each else {} for each in (before, audience))
        changes = [(peer, due.get(peer, 0)) for peer in known | due if known.get(peer) != due.get(peer)]
        return [SendFrames(link, encode_presence(changes), is_reply=False, is_vital=True)] if changes else []

    def closed(self, link: int) -> None:
        """Forget a link and its reports."""
        self._audiences.pop(link, None)
        self.hear(link, [(peer, 0) for peer in self.heard_on(link)])
        del self._heard_on[link]

    def hear(self, link: int, report: Iterable[tuple[PeerId, int]]) -> None:
        """Take a neighbour's report, for at most as many members as this node lists."""
        on_link = self._heard_on.setdefault(link, {})
        for peer, hops in report:
            if hops and (peer in on_link or len(on_link) < self._members_max):
                on_link[peer] = None
                self._heard.setdefault(peer, {})[link] = hops
            elif peer in on_link:
                del on_link[peer], self._heard[peer][link]
                if not self._heard[peer]:
                    del self._heard[peer]

    def tell(
        self,
        peers: Iterable[PeerId],
        is_known: Callable[[PeerId], bool],
        is_near: Callable[[PeerId, Audience], bool],
        now: float,
    ) -> list[SendFrames]:
        """Report those of the members whose distance has changed. ``is_near``: this node vouches for it itself."""
        changes: dict[Audience, list[tuple[PeerId, int]]] = {each: [] for each in _AUDIENCES}
        for peer in peers:
            for audience, told in self._told.items():
                hops = 0 if not is_known(peer) else 1 if is_near(peer, audience) else self._distance(peer, audience)
                if hops > HOPS_MAX and (peer in self.held or hops > told.get(peer, hops)):
                    self.held.setdefault(peer, now + HOLD_DOWN_S)
                    hops = 0
                elif not hops and peer in told:
                    self.held.setdefault(peer, now + HOLD_DOWN_S)
                if hops != told.pop(peer, 0):
                    changes[audience].append((peer, hops))
                if hops:
                    told[peer] = hops
        frames = {each: encode_presence(changes[each]) for each in dict.fromkeys(self._audiences.values())}
        return [
            SendFrames(link, frames[each], is_reply=False, is_vital=True)
            for link, each in self._audiences.items()
            if changes[each]
        ]

    def _distance(self, peer: PeerId, audience: Audience) -> int:
        sources = _AUDIENCES if audience == "attached" else ("attached",)
        heard = self._heard.get(peer, {}).items()
        hops = min((each for link, each in heard if self._audiences.get(link) in sources), default=CHAIN_HOPS_MAX)
        return hops + 1 if hops < CHAIN_HOPS_MAX else 0
