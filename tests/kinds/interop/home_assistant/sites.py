"""MQTT sites in network namespaces."""

from contextlib import ExitStack
from pathlib import Path

from bench.network.daemons import LabDaemon, daemons_on
from bench.network.lab import Lab
from dep2p import Realm


def start_site(site: LabDaemon, *options: str) -> None:
    """Start a site, or start it again."""
    site.start("--mqtt", "--set", "node.port_mapping=off", *options)


def start_sites(lab: Lab, stack: ExitStack, root: Path, count: int) -> list[LabDaemon]:
    """Start the sites of a new realm, each on a machine of its own."""
    switch, realm = lab.switch("lan"), Realm.generate("bench")
    hosts = [lab.host(f"s{number}", [f"192.0.2.{number + 1}/24"], switch) for number in range(count)]
    sites = stack.enter_context(daemons_on(root, *hosts))
    for site in sites:
        (site.data_dir / "realms").mkdir(mode=0o700)
        realm.save(site.data_dir / "realms" / "bench.realm")
    start_site(sites[0])
    sites[0].wait_started()
    for site in sites[1:]:
        start_site(site, "--bootstrap", f"/ip4/192.0.2.1/tcp/4001/p2p/{sites[0].peer_id}")
    return sites
