"""What a hub tells its leaves about the other sites, so that leaves need no links among themselves."""

from collections.abc import Mapping
from typing import Final

from dep2p.protocols.mqtt.dispatch import BrokerRealm
from dep2p.protocols.mqtt.site import ListedSite, MqttSite, SiteUpdate
from dep2p.types import PeerId

_ENTRY_BYTES: Final = 256


class SiteDirectory:
    """The list that this site keeps as a hub, or has from its hub as a leaf."""

    def __init__(self, realm: BrokerRealm, sites: Mapping[PeerId, MqttSite]) -> None:
        self._realm = realm
        self._sites = sites
        self._stale: dict[PeerId, None] = {}
        self.listed: dict[PeerId, ListedSite] = {}
        self.hub: PeerId = PeerId("")
        """Empty unless this site is a leaf whose hub is a site too."""

    def is_served(self, site: MqttSite) -> bool:
        """Whether a site has chosen this one as its hub."""
        return site.record.interest.hub == self._realm.own

    def review(self, peer: PeerId) -> bool:
        """Tell the leaves if a site has changed or is gone, and return whether that is so."""
        site, entry = self._sites.get(peer), None
        if self._realm.is_leaf(self._realm.own):
            return False
        if site is not None:
            interest = site.record.interest
            if not (site.number or interest.hub or interest.names):  # the leaves would take it for one to dial
                return False
            entry = ListedSite(site.is_up, has_lanes=True, interest=interest if site.is_leaf or interest.hub else None)
        if self.listed.get(peer) == entry:
            return False
        if entry is None:
            del self.listed[peer]
        else:
            self.listed[peer] = entry
        for leaf in filter(self.is_served, self._sites.values()):
            if leaf is not site:
                leaf.lacks_sites[peer] = None
                self._realm.wake(leaf)
        return True

    def start_over(self, site: MqttSite) -> None:
        """Tell a leaf about all sites."""
        if self.is_served(site):
            site.lacks_sites |= {peer: None for peer in self.listed if peer != site.peer}

    def fill(self, site: MqttSite, update: SiteUpdate, room_bytes: int) -> None:
        """Put the sites that a leaf has not heard of into an update."""
        while site.lacks_sites and room_bytes > 0:
            peer = site.lacks_sites.popitem()[0]
            entry = update.sites[peer] = self.listed.get(peer)
            room_bytes -= _ENTRY_BYTES + (entry.interest.size_bytes if entry and entry.interest else 0)
        update.ends_sites = self.is_served(site) and not site.lacks_sites

    def receive(self, update: SiteUpdate) -> None:
        """Take an update of this leaf's hub."""
        if update.resets_wills:
            self._stale = dict.fromkeys(self.listed)
        for peer, entry in update.sites.items():
            if entry is None:
                self._stale[peer] = None
            else:
                self._stale.pop(peer, None)
                self.listed[peer] = entry
        while update.ends_sites and self._stale:
            self.listed.pop(self._stale.popitem()[0], None)
