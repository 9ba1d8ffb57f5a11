"""An internet with both families, and homes whose routers are the kernel's NAT with a stateful firewall.

Site N has the public addresses 44.128.N.2 and 2001:db8:N::2. Both networks are set aside for tests; miniupnpd would
take the IPv4 addresses for documentation for private ones.
"""

import json
import shutil
import subprocess
from contextlib import ExitStack

from bench.network.daemons import LabDaemon, wait_for

NFT, MINIUPNPD, TAYGA = (shutil.which(name, path="/usr/sbin:/usr/bin") for name in ("nft", "miniupnpd", "tayga"))
LISTEN = {
    "tcp": ["/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/4001"],
    "quic": ["/ip4/0.0.0.0/udp/4001/quic-v1", "/ip6/::/udp/4001/quic-v1"],
}
_FIREWALL = """table inet filter {
    chain miniupnpd { }
    chain prerouting_miniupnpd { }
    chain postrouting_miniupnpd { }
    chain input { type filter hook input priority 0; iifname "wan" meta l4proto { tcp, udp } ct state new drop; }
    chain forward { type filter hook forward priority 0; ct status dnat accept; iifname "wan" ct state new drop; }
    chain prerouting { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }
    chain postrouting { type nat hook postrouting priority 100; oifname "wan" meta nfproto ipv4 masquerade %s; }
}"""
_FORWARD = "echo 1 > /proc/sys/net/ipv4/ip_forward", "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding"


def sh(host, *commands):
    return host.run("sh", "-ec", "; ".join(commands)).stdout


class Member(LabDaemon):
    def json(self, *words):
        return json.loads(self.run(*words, "--json").stdout)

    def network(self):
        return self.json("status")["network"]

    def path_to(self, other):
        """Return the kind and the address of the path to another member."""
        members, peer = self.json("netcheck")["realms"][0]["members"], other.peer_id
        return next(((each["path"], each["addr"]) for each in members if each["peer"] == peer), ("none", ""))

    def invite(self, *options):
        return self.run("realm", "invite", *options).stdout

    def invited_at(self):
        return {each["addr"].split("/")[2] for each in self.json("realm", "invite")["addrs"]}

    def join(self, inviter, *options):
        self.run("realm", "join", stdin=inviter.invite(*options))


class KernelInternet(ExitStack):
    def __init__(self, lab, folder):
        super().__init__()
        self._lab, self._folder = lab, folder
        self.core = lab.machine("core")
        self.routers = {}
        sh(self.core, *_FORWARD)

    def server(self, name, site, *, v4=True, v6=True):
        machine = self._lab.machine(name)
        sh(self.core, f"ip link add site{site} up type veth peer name wan netns {machine.namespace}")
        sh(machine, "ip link set wan up")
        if v4:
            sh(self.core, f"ip addr add 44.128.{site}.1/24 dev site{site}")
            sh(machine, f"ip addr add 44.128.{site}.2/24 dev wan", f"ip route add default via 44.128.{site}.1")
        if v6:
            net = f"2001:db8:{site}"
            sh(self.core, f"ip addr add {net}::1/64 dev site{site}", f"ip route add {net}::/48 via {net}::2")
            sh(machine, f"ip addr add {net}::2/64 dev wan", f"ip route add default via {net}::1")
        return machine

    def home(self, name, site, *, v6=True, is_symmetric=False):
        router = self.routers[site] = self.server(f"{name}-r", site, v6=v6)
        router.run(NFT, _FIREWALL % ("fully-random" if is_symmetric else ""))
        sh(router, *_FORWARD, "ip link add lan up type bridge mcast_snooping 0")
        sh(router, f"ip addr add 192.168.{site}.1/24 dev lan", f"ip addr add 2001:db8:{site}:1::1/64 dev lan")
        return self.resident(name, site, 10, v6=v6)

    def resident(self, name, site, number, *, v6=True):
        machine, net = self._lab.machine(name), f"2001:db8:{site}:1"
        sh(
            self.routers[site],
            f"ip link add p{number} master lan up type veth peer name eth0 netns {machine.namespace}",
        )
        sh(machine, "ip link set eth0 up", f"ip addr add 192.168.{site}.{number}/24 dev eth0")
        sh(machine, f"ip route add default via 192.168.{site}.1")
        if v6:
            sh(machine, f"ip addr add {net}::{number}/64 dev eth0", f"ip route add default via {net}::1")
        return machine

    def phone(self, name, site):
        """Make a machine without IPv4, whose carrier translates from the well-known prefix."""
        machine, config = self.home(name, site), self._folder / f"tayga{site}.conf"
        sh(machine, "ip -4 addr flush dev eth0")
        config.write_text(
            "tun-device nat64\nipv4-addr 192.168.255.1\ndynamic-pool 192.168.255.0/24\n"
            f"prefix 64:ff9b::/96\nipv6-addr 2001:db8:{site}:64::1\n"
        )
        router = self.routers[site]
        sh(router, f"{TAYGA} -c {config} --mktun", "ip link set nat64 up")
        sh(router, "ip route add 192.168.255.0/24 dev nat64", "ip route add 64:ff9b::/96 dev nat64")
        self._serve(router, TAYGA, "-c", str(config), "-d")
        return machine

    def allow_mapping(self, site, *settings):
        router, config = self.routers[site], self._folder / f"miniupnpd{site}.conf"
        lines = ["ext_ifname=wan", "listening_ip=lan", "enable_upnp=yes", "enable_natpmp=yes", "secure_mode=yes"]
        lines += ["uuid=00000000-0000-0000-0000-000000000001", *settings, "allow 1024-65535 192.168.0.0/16 1024-65535"]
        config.write_text("\n".join(lines) + "\n")
        self._serve(router, MINIUPNPD, "-d", "-f", str(config), "-P", str(config.with_suffix(".pid")))
        wait_for("miniupnpd's start", lambda: ":5351" in sh(router, "ss -lun"))

    def _serve(self, host, *command):
        process = subprocess.Popen(host.command(*command), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.enter_context(process)
        self.callback(process.kill)

    def members(self, *hosts, transport="tcp", options=(), trees=None):
        """Start a daemon on each machine. ``trees`` names the source trees of those that run another release."""
        made = [Member(host, self._folder / host.name) for host in hosts]
        for each in made:
            self.callback(each.close)
            if tree := (trees or {}).get(each.host.name):
                each.use_tree(tree)
            each.start(*options, listen=LISTEN[transport])
        for each in made:
            each.wait_started()
        return made


def found_realm(founder, *others):
    founder.run("realm", "new", "team")
    for each in others:
        each.join(founder)


def change_network(member, number):
    """Add an interface, as a container would. The node then asks its router at once, instead of in a minute."""
    sh(member.host, f"ip link add side{number} up type bridge", f"ip addr add 10.9.{number}.1/24 dev side{number}")
