"""Port mapping against Debian's miniupnpd and the kernel's NAT, with /proc as the systemd unit mounts it."""

import configparser
import shutil
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from bench.network.daemons import daemons_on, wait_for
from bench.network.lab import Host, run_in

MINIUPNPD, NFT = (shutil.which(name, path="/usr/sbin:/usr/bin") for name in ("miniupnpd", "nft"))
UNIT = Path(__file__).parents[3] / "packaging" / "dep2p.service"
ROUTER, INSIDE = "192.168.1.1", "192.168.1.10"
PUBLIC, VISITOR = "44.128.0.1", "44.128.0.2"
"""Of a network that is set aside for tests. miniupnpd takes those for documentation for private ones."""
CARRIER = "100.64.0.1"

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(180),
    pytest.mark.needs(MINIUPNPD and NFT, reason="miniupnpd or nft is not installed: run packaging/services.sh"),
]

RULES = """
table inet filter {
    chain miniupnpd { }
    chain prerouting_miniupnpd { }
    chain postrouting_miniupnpd { }
    chain prerouting { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }
    chain postrouting { type nat hook postrouting priority 100; jump postrouting_miniupnpd; oifname "wan" masquerade; }
}
"""


class UnderTheUnit(Host):
    """A machine whose programs have no capabilities, and /proc as systemd mounts it for the unit."""

    def command(self, *argv):
        unit = configparser.ConfigParser(strict=False, interpolation=None)
        unit.read(UNIT)
        options = f"hidepid={unit['Service']['ProtectProc']}"
        if unit["Service"].get("ProcSubset") == "pid":
            options += ",subset=pid"
        script = f'mount -t proc -o {options} proc /proc && exec setpriv --bounding-set=-all --no-new-privs "$@"'
        return super().command("unshare", "--mount", "sh", "-c", script, "-", *argv)


@contextmanager
def home(lab, folder, outside, *, speaks_pcp):
    """Yield a machine on the internet, a router that runs miniupnpd, and a daemon behind it."""
    outer = lab.switch("outer")
    visitor = lab.host("visitor", [f"{VISITOR}/24"], outer)
    made = lab.router("router", "none", outer, outside=[f"{outside}/24"], inside=[f"{ROUTER}/24"])
    router = Host("router", made.namespace, made.weather, made.mac)
    machine = lab.host("home", [f"{INSIDE}/24"], made.inside, gateways=[ROUTER])
    router.run(NFT, RULES)
    config, log = folder / "miniupnpd.conf", folder / "miniupnpd.log"
    config.write_text(
        f"ext_ifname=wan\nlistening_ip=lan\nenable_upnp=yes\nenable_natpmp={'yes' if speaks_pcp else 'no'}\n"
        "secure_mode=yes\nuuid=00000000-0000-0000-0000-000000000001\nallow 1024-65535 192.168.1.0/24 1024-65535\n"
    )
    command = router.command(MINIUPNPD, "-d", "-f", str(config), "-P", str(folder / "miniupnpd.pid"))
    with log.open("wb") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
        try:
            port = ":5351" if speaks_pcp else ":1900"
            wait_for("miniupnpd's start", lambda: process.poll() is not None or port in router.run("ss", "-lun").stdout)
            assert process.poll() is None, log.read_text()
            with daemons_on(folder, UnderTheUnit(**vars(machine))) as (daemon,):
                daemon.start()
                daemon.wait_started()
                yield visitor, router, daemon
        finally:
            process.kill()


@pytest.mark.parametrize("protocol", ["pcp", "upnp"])
@pytest.mark.long_except("upnp")
def test_a_daemon_under_the_unit_is_reached_through_its_mapping(lab, tmp_path, protocol):
    with home(lab, tmp_path, PUBLIC, speaks_pcp=protocol == "pcp") as (visitor, router, daemon):
        mapped = f"the router maps /ip4/{PUBLIC}/tcp/4001 to this node ({protocol})"
        wait_for("the mapping", lambda: mapped in daemon.log())
        with run_in(visitor.namespace, lambda: socket.create_connection((PUBLIC, 4001), timeout=30)) as connection:
            connection.sendall(b"\x13/multistream/1.0.0\n")
            assert connection.recv(20, socket.MSG_WAITALL) == b"\x13/multistream/1.0.0\n"
        assert INSIDE in router.run(NFT, "list", "ruleset").stdout
        daemon.stop()
        assert INSIDE not in router.run(NFT, "list", "ruleset").stdout


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["pcp", "upnp"])
def test_a_router_behind_a_carriers_nat_is_reported_with_the_cause(lab, tmp_path, protocol):
    with home(lab, tmp_path, CARRIER, speaks_pcp=protocol == "pcp") as (_, _, daemon):

        def state():
            return msgspec.json.decode(daemon.run("status", "--json").stdout)["network"]["port_mapping"]["state"]

        wait_for("the router's answer", lambda: "maps no port" in state() or "no router here" in state())
        assert state().startswith("the router (upnp) maps no port: the router has no public address")
