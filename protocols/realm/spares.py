"""The full members that a hub names to a leaf, in case its site is cut off (docs/spec/realm.md §6.4). Pure."""

from collections.abc import Iterable, Mapping
from itertools import chain, islice
from typing import Final

from dep2p.protocols.addresses.dialable import dial_target
from dep2p.types import PeerId

SPARES_MAX: Final = 2


def places_of(seen_at: Iterable[str], addrs: Iterable[str]) -> tuple[str, ...]:
    """Return what members of one site tend to share, the surest first: the IP address of their router, and subnets."""
    routers = [each for each in seen_at if each]
    targets = (dial_target(each) for each in addrs if "/p2p-circuit" not in each)
    hosts = [each.host for each in targets if each is not None and not each.host.startswith(("127.", "::"))]
    subnets = [":".join(each.split(":")[:4]) if ":" in each else each.rpartition(".")[0] for each in hosts + routers]
    return (*routers, *subnets)


class Spares:
    """The candidates, by their places."""

    def __init__(self) -> None:
        self._candidates: Mapping[PeerId, tuple[str, ...]] = {}
        self._at: dict[str, list[PeerId]] = {}

    def replace(self, candidates: Mapping[PeerId, tuple[str, ...]]) -> bool:
        """Set the candidates, and return whether that changes anything."""
        if candidates == self._candidates:
            return False
        self._candidates, self._at = candidates, {}
        for peer, places in candidates.items():
            for place in dict.fromkeys(places):
                self._at.setdefault(place, []).append(peer)
        return True

    def near(self, places: Iterable[str]) -> list[PeerId]:
        """Return the best candidates for a leaf."""
        groups = (*(self._at.get(each, ()) for each in places), self._candidates)
        return list(dict.fromkeys(chain.from_iterable(islice(each, SPARES_MAX) for each in groups)))[:SPARES_MAX]
