"""The discovery sources that a node's settings ask for. Each is imported only when it is."""

from collections.abc import Sequence

from dep2p.host.discovery.interface import Discovery
from dep2p.host.libp2p_import import import_lean
lazy from dep2p.host.discovery.bootstrap import BootstrapDiscovery
lazy from dep2p.host.discovery.dht import DhtDiscovery
lazy from dep2p.host.discovery.mdns import MdnsDiscovery
lazy from dep2p.host.discovery.rendezvous import RendezvousDiscovery


def discovery_sources(
    *, mdns: bool = False, dht: bool = False, bootstrap: Sequence[str] = (), rendezvous: Sequence[str] = ()
) -> list[Discovery]:
    """Build them. ``bootstrap`` and ``rendezvous`` are addresses that end in ``/p2p/<peer>``.

    Raises ``ValueError`` for an address that cannot be used.
    """
    sources: list[Discovery] = []
    if bootstrap:
        sources.append(BootstrapDiscovery(bootstrap))
    if mdns:
        sources.append(MdnsDiscovery())
    if rendezvous:
        sources.append(RendezvousDiscovery(rendezvous))
    if dht:
        import_lean("libp2p.peer.envelope", "libp2p.records.pubkey")
        sources.append(DhtDiscovery())
    return sources
