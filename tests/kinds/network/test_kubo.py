"""AutoNAT v2, DCUtR, mDNS and the mode of the DHT against go-libp2p, as kubo runs it, in both roles."""

import json
import subprocess
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from bench.network.daemons import LabDaemon, daemons_on, wait_for
from bench.network.internet import LISTEN, Internet, Site
from bench.network.lab import Lab
from dep2p.control.replies import DaemonStatus, PeerList

KUBO = Path(__file__).parents[1] / "interop" / "go" / "kubo"
_ENVIRONMENT = ("IPFS_TELEMETRY=off", "GOLOG_LOG_LEVEL=autonatv2=debug")

pytestmark = [
    pytest.mark.interop,
    pytest.mark.real,
    pytest.mark.timeout(180),
    pytest.mark.needs(KUBO.exists(), reason="kubo is not installed: run `make interop-peer`, with micromamba"),
]


class Kubo:
    """A repository of kubo on a site, with no bootstrap peers and no DHT."""

    def __init__(self, site: Site, folder: Path, listen: str) -> None:
        self._site, self._folder = site, folder
        self.log = folder / "log"
        self.run("init", "--profile", "test")
        self.config = json.loads((folder / "config").read_text())
        self.config["Addresses"]["Swarm"] = [listen]
        self.config["Routing"]["Type"] = "none"
        self.peer: str = self.config["Identity"]["PeerID"]

    def _words(self, *words: str) -> list[str]:
        return ["env", f"IPFS_PATH={self._folder}", *_ENVIRONMENT, str(KUBO), *words]

    def run(self, *words: str) -> str:
        return self._site.host.run(*self._words(*words)).stdout

    @contextmanager
    def running(self) -> Generator[None]:
        (self._folder / "config").write_text(json.dumps(self.config))
        log = self.log
        command = self._site.host.command(*self._words("daemon"))
        with log.open("wb") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
            try:
                wait_for("kubo's start", lambda: process.poll() is not None or "Daemon is ready" in log.read_text())
                assert process.poll() is None, log.read_text()
                yield
            finally:
                process.kill()


def status(daemon: LabDaemon) -> DaemonStatus:
    return msgspec.json.decode(daemon.run("status", "--json").stdout, type=DaemonStatus)


def public_addr(site: Site, transport: str) -> str:
    return LISTEN[transport].replace("0.0.0.0", site.router.translator.public[0] if site.router else site.address)


@pytest.mark.long
@pytest.mark.parametrize("transport", list(LISTEN))
def test_each_verifies_the_address_of_the_other(lab: Lab, tmp_path: Path, transport: str) -> None:
    internet = Internet(lab)
    here, there = internet.site("ours"), internet.site("kubo")
    kubo = Kubo(there, tmp_path / "kubo", LISTEN[transport])
    with daemons_on(tmp_path, here.host) as (ours,):
        ours.start(listen=[LISTEN[transport]])
        ours.wait_started()
        with kubo.running():
            ours.run("peer", "connect", f"{public_addr(there, transport)}/p2p/{kubo.peer}")
            wait_for("kubo's test", lambda: "reachability check successful" in kubo.log.read_text())
            assert status(ours).counters["host_dial_back_ok"] > 0
            if transport == "tcp":  # a fresh kubo dials no QUIC address back
                wait_for("our verdict", lambda: status(ours).network.verified == (public_addr(here, transport),))


@pytest.mark.long
@pytest.mark.parametrize("transport", list(LISTEN))
@pytest.mark.parametrize("dialer", ["ours", "kubo"])
def test_two_homes_punch_a_hole(lab: Lab, tmp_path: Path, transport: str, dialer: str) -> None:
    internet = Internet(lab, rtt_s=0.04)
    public, here, there = internet.site("relay"), internet.site("ours", "strict"), internet.site("kubo", "strict")
    with daemons_on(tmp_path, public.host, here.host) as (relay, ours):
        relay.start("--set", "node.relay=open", listen=[LISTEN[transport]])
        ours.start(listen=[LISTEN[transport]])
        for each in (relay, ours):
            each.wait_started()
        relay.run("realm", "new", "team")
        ours.run("realm", "join", "-", stdin=relay.run("realm", "invite", "team").stdout)
        at_relay = f"{public_addr(public, transport)}/p2p/{relay.peer_id}"
        kubo = Kubo(there, tmp_path / "kubo", LISTEN[transport])
        kubo.config["Swarm"]["RelayClient"] = {"Enabled": True, "StaticRelays": [at_relay]}
        kubo.config["Internal"] = {"Libp2pForceReachability": "private"}
        # go believes an observed address when four peers have seen it.
        kubo.config["Addresses"]["AppendAnnounce"] = [public_addr(there, transport)]
        with kubo.running():
            wait_for("both reservations", lambda: status(relay).counters.get("host_relay_reservations_held") == 2)
            wait_for("kubo's hole punching", lambda: "/libp2p/dcutr" in kubo.run("id"))
            if dialer == "ours":
                ours.run("peer", "connect", f"{at_relay}/p2p-circuit/p2p/{kubo.peer}")
            else:
                kubo.run("swarm", "connect", f"{at_relay}/p2p-circuit/p2p/{ours.peer_id}")

            def is_direct() -> bool:
                peers = msgspec.json.decode(ours.run("peer", "ls", "--json").stdout, type=PeerList).peers
                return any(one.circuit is None for each in peers if each.peer == kubo.peer for one in each.connections)

            wait_for("a direct path", is_direct)
            ours.run("peer", "ping", kubo.peer, "--count", "1")
            counter = "host_hole_punch_answered_succeeded" if dialer == "ours" else "host_hole_punch_succeeded"
            assert status(ours).counters.get(counter) == 1


@pytest.mark.long
def test_nodes_behind_routers_use_the_dht_as_clients(lab: Lab, tmp_path: Path) -> None:
    internet = Internet(lab)
    sites = [internet.site("public"), internet.site("ann", "strict"), internet.site("bob", "strict")]
    there = internet.site("kubo")
    kubo = Kubo(there, tmp_path / "kubo", LISTEN["tcp"])
    with daemons_on(tmp_path, *(site.host for site in sites)) as (public, ann, bob), kubo.running():
        at_kubo = f"{public_addr(there, 'tcp')}/p2p/{kubo.peer}"
        public.start("--set", "node.dht=true", "--bootstrap", at_kubo)
        public.wait_started()
        at_public = f"{public_addr(sites[0], 'tcp')}/p2p/{public.peer_id}"
        for each in (ann, bob):
            each.start("--set", "node.dht=true", "--bootstrap", at_public)
        for each in (ann, bob):
            each.wait_started()
        wait_for("Ann's discovery of both others", lambda: status(ann).counters.get("host_discovery_dht_found") == 2)
        for each, is_server in ((public, True), (ann, False)):
            peer = each.peer_id
            each.run("peer", "connect", at_kubo)
            wait_for("identify", lambda peer=peer: "/ipfs/ping/1.0.0" in kubo.run("id", peer))
            assert ("/ipfs/kad/1.0.0" in kubo.run("id", peer)) is is_server


def test_each_finds_the_other_by_mdns(lab: Lab, tmp_path: Path) -> None:
    """Both have a first address in a network that the other does not reach."""
    lan = lab.switch("lan")
    here, there = (
        Site(lab.host(name, [f"192.168.1.{number}/24", f"10.{number}.0.1/24"], lan), None, f"192.168.1.{number}")
        for name, number in (("ours", 10), ("kubo", 11))
    )
    kubo = Kubo(there, tmp_path / "kubo", "/ip4/10.11.0.1/tcp/4001")
    kubo.config["Addresses"]["Swarm"].append(public_addr(there, "tcp"))
    kubo.config["Discovery"]["MDNS"]["Enabled"] = True
    with daemons_on(tmp_path, here.host) as (ours,):
        ours.start("--set", "node.mdns=true", listen=["/ip4/10.10.0.1/tcp/4001", public_addr(here, "tcp")])
        ours.wait_started()
        peer = ours.peer_id
        with kubo.running():
            wait_for("kubo's dial", lambda: peer in kubo.run("swarm", "peers"))
            wait_for("our discovery", lambda: status(ours).counters.get("host_discovery_mdns_found", 0) > 0)
