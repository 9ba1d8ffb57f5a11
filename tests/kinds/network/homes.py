"""A public machine and two homes. The kernel translates their addresses, with the state that real routers keep."""

from dataclasses import dataclass

from bench.network.lab import Host, Lab

_NAT = """table ip home {
  chain out { type nat hook postrouting priority 100; oifname wan masquerade; }
  chain own { type filter hook input priority 0; iifname wan drop; }
  chain direct { type filter hook forward priority 0; }
  chain outage { type filter hook forward priority 0; }
}"""


def _sh(host: Host, *commands: str) -> None:
    host.run("sh", "-ec", "; ".join(commands))


@dataclass
class Home:
    """A machine behind a router, whose public address is 203.0.113.``number``."""

    number: int
    router: Host
    machine: Host
    _last_byte: int = 1

    def move(self) -> None:
        """Give the machine its next address."""
        self._last_byte += 1
        self.reconnect()

    def reconnect(self, after_s: float = 0.0) -> None:
        """Take the machine's address away, and give it back. One shell does both, so that load cannot prolong it."""
        network = f"192.168.{self.number}"
        _sh(
            self.machine,
            "ip -4 addr flush dev eth0",
            f"sleep {after_s:.2f}",
            f"ip addr add {network}.{self._last_byte}/24 dev eth0",
            f"ip route add default via {network}.1",
        )

    def set_link(self, *, is_up: bool) -> None:
        """The router drops packets silently, so the machine sees no change."""
        self.router.run("nft", "flush chain ip home outage" if is_up else "add rule ip home outage drop")

    def limit_uplink(self, rate: str) -> None:
        _sh(self.router, f"tc qdisc replace dev wan root tbf rate {rate} burst 64k latency 100ms")


class TwoHomes:
    """At first the homes reach only the public machine."""

    def __init__(self, lab: Lab) -> None:
        self.public = lab.machine("hub")
        _sh(self.public, "ip link add net type bridge", "ip addr add 203.0.113.1/24 dev net", "ip link set net up")
        self.ann, self.bob = self._home(lab, "ann", 11), self._home(lab, "bob", 12)
        self.ann.router.run("nft", f"add rule ip home direct ip daddr 203.0.113.{self.bob.number} drop")

    def allow_direct_path(self) -> None:
        self.ann.router.run("nft", "flush chain ip home direct")

    def _home(self, lab: Lab, name: str, number: int) -> Home:
        home = Home(number, lab.machine(f"{name}-r"), lab.machine(name))
        _sh(
            self.public,
            f"ip link add to{number} type veth peer name wan netns {home.router.namespace}",
            f"ip link set to{number} master net up",
        )
        _sh(
            home.router,
            f"ip addr add 203.0.113.{number}/24 dev wan",
            "ip link set wan up",
            f"ip link add lan type veth peer name eth0 netns {home.machine.namespace}",
            f"ip addr add 192.168.{number}.1/24 dev lan",
            "ip link set lan up",
            "echo 1 > /proc/sys/net/ipv4/ip_forward",
        )
        home.router.run("nft", _NAT)
        home.machine.run("ip", "link", "set", "eth0", "up")
        home.move()
        return home
