"""The laboratory itself: routers behave as their kind, links have the weather that was set, and nothing is left."""

import errno
import itertools
import socket
import subprocess
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from bench.network.daemons import wait_for
from bench.network.lab import Host, Lab
from bench.network.translation import Kind

_IP_MTU = 14  # of Linux, which the module socket does not name
_IPV6_MTU = 24

pytestmark = [pytest.mark.real, pytest.mark.timeout(60)]


def two_hosts(lab: Lab) -> tuple[Host, Host]:
    switch = lab.switch("s")
    return lab.host("a", ["192.0.2.1/24", "2001:db8::1/64"], switch), lab.host(
        "b", ["192.0.2.2/24", "2001:db8::2/64"], switch
    )


def sent(source: socket.socket, destination: socket.socket) -> tuple[str, int]:
    """Send a datagram that arrives; return the sender that the receiver sees."""
    name = destination.getsockname()
    source.sendto(b"x", (name[0], name[1]))
    seen: tuple[str, int] = destination.recvfrom(100)[1][:2]
    return seen


@pytest.mark.long_except("4-cone", "6-symmetric")
@pytest.mark.parametrize("kind", ["cone", "restricted", "symmetric"])
@pytest.mark.parametrize("family", [4, 6])
def test_a_router_behaves_as_its_kind(lab: Lab, kind: Kind, family: int) -> None:
    outer = lab.switch("outer")
    v4 = family == 4
    router = lab.router(
        "r",
        kind,
        outer,
        outside=["203.0.113.9/24"] if v4 else ["2001:db8::9/64"],
        inside=["192.168.1.1/24"] if v4 else ["fd00:1::1/64"],
    )
    addresses = [f"203.0.113.{n}" if v4 else f"2001:db8::{n}" for n in (1, 2)]
    bits = 24 if v4 else 64
    hosts = [lab.host(f"p{n}", [f"{address}/{bits}"], outer) for n, address in enumerate(addresses, 1)]
    inner = "192.168.1.10" if v4 else "fd00:1::10"
    home = lab.host("home", [f"{inner}/{bits}"], router.inside, gateways=["192.168.1.1" if v4 else "fd00:1::1"])
    one, other_port = (hosts[0].socket(addresses[0]) for _ in range(2))
    two = hosts[1].socket(addresses[1])
    mine = home.socket(inner, 4001)
    with one, other_port, two, mine:
        seen = sent(mine, one)
        assert seen[0] == router.translator.public[0]
        expected = {
            "cone": [b"stranger", b"other port", b"answer"],
            "restricted": [b"other port", b"answer"],
            "symmetric": [b"answer"],
        }[kind]
        for sender, body in ((two, b"stranger"), (other_port, b"other port"), (one, b"answer")):
            sender.sendto(body, seen)
        assert sorted(mine.recv(100) for _ in expected) == sorted(expected)
        wait_for("the drops", lambda: router.translator.dropped == 3 - len(expected))
        assert (sent(mine, two) == seen) is (kind != "symmetric")


def test_a_router_without_translation_routes(lab: Lab) -> None:
    outer = lab.switch("outer")
    router = lab.router("r", "none", outer, outside=["203.0.113.9/24"], inside=["198.51.100.1/24"])
    public = lab.host("p", ["203.0.113.1/24"], outer, gateways=["203.0.113.9"])
    home = lab.host("home", ["198.51.100.10/24"], router.inside, gateways=["198.51.100.1"])
    with public.socket("203.0.113.1") as one, home.socket("198.51.100.10", 4001) as mine:
        assert sent(mine, one) == ("198.51.100.10", 4001)
        assert sent(one, mine)[0] == "203.0.113.1"


def test_weather_can_change_at_any_time(lab: Lab) -> None:
    a, b = two_hosts(lab)
    with a.socket("192.0.2.1") as one, b.socket("192.0.2.2") as two:
        sent(one, two)
        sent(two, one)
        a.weather.delay_s = 0.05
        began = time.monotonic()
        sent(one, two)
        sent(two, one)
        assert time.monotonic() - began >= 0.1
        a.weather.delay_s = 0.0

        a.weather.loss = 0.5
        for _ in range(200):
            one.sendto(b"maybe", two.getsockname())
        lab.wire.settle()
        a.weather.loss = 0.0
        one.sendto(b"last", two.getsockname())
        arrived = 0
        while two.recv(100) != b"last":
            arrived += 1
        assert 50 < arrived < 150  # more than seven standard deviations on each side

        a.weather.is_cut = True
        one.sendto(b"cut", two.getsockname())
        lab.wire.settle()
        a.weather.is_cut = False
        one.sendto(b"healed", two.getsockname())
        assert two.recv(100) == b"healed"

        a.weather.bytes_per_s = 50_000
        began = time.monotonic()
        for _ in range(20):
            one.sendto(bytes(1_000), two.getsockname())
        for _ in range(20):
            two.recv(2_000)
        assert time.monotonic() - began >= 0.3


def test_a_queue_that_is_full_loses_frames(lab: Lab) -> None:
    a, b = two_hosts(lab)
    with a.socket("192.0.2.1") as one, b.socket("192.0.2.2") as two:
        sent(one, two)
        a.weather.bytes_per_s, a.weather.queue_s = 4_000, 0.1  # a quarter of a second for one
        for _ in range(20):
            one.sendto(bytes(1_000), two.getsockname())
        lab.wire.settle()
        a.weather.queue_s = 10.0
        one.sendto(b"after", two.getsockname())
        assert [len(two.recv(2_000)), two.recv(2_000)] == [1_000, b"after"]


@pytest.mark.parametrize("direction", ["out", "in"])
def test_a_cut_can_be_of_one_way(lab: Lab, direction: str) -> None:
    a, b = two_hosts(lab)
    with a.socket("192.0.2.1") as one, b.socket("192.0.2.2") as two:
        sent(one, two)
        sent(two, one)
        a.weather.is_mute, a.weather.is_deaf = direction == "out", direction == "in"
        source, other = (one, two) if direction == "out" else (two, one)
        source.sendto(b"cut", other.getsockname())
        lab.wire.settle()
        sent(other, source)
        assert a.weather.lost
        a.weather.is_mute = a.weather.is_deaf = False
        source.sendto(b"healed", other.getsockname())
        assert other.recv(100) == b"healed"


def test_a_partition_parts_groups_until_it_is_healed(lab: Lab) -> None:
    switch = lab.switch("s")
    addresses = [f"192.0.2.{number}" for number in range(1, 5)]
    hosts = [lab.host(f"h{number}", [f"{address}/24"], switch) for number, address in enumerate(addresses)]
    with ExitStack() as stack:
        a, b, c, free = (
            stack.enter_context(host.socket(address)) for host, address in zip(hosts, addresses, strict=True)
        )
        for one, other in itertools.permutations((a, b, c, free), 2):
            sent(one, other)
        lab.partition([hosts[0]], [hosts[1], hosts[2]])
        for one, other in ((a, b), (b, a), (a, c), (c, a)):
            one.sendto(b"parted", other.getsockname())
        lab.wire.settle()
        assert all(host.weather.lost for host in hosts[:3])
        for one, other in (
            (b, c),
            (c, b),
            *((free, each) for each in (a, b, c)),
            *((each, free) for each in (a, b, c)),
        ):
            sent(one, other)
        lab.partition([hosts[0], hosts[1]], [hosts[2]])
        sent(a, b)
        b.sendto(b"parted", c.getsockname())
        lab.wire.settle()
        lab.heal()
        for one, other in itertools.permutations((a, b, c), 2):
            one.sendto(b"healed", other.getsockname())
        assert [each.recv(100) for each in (a, a, b, b, c, c)] == [b"healed"] * 6


def test_frames_can_overtake_others(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = two_hosts(lab)
    with a.socket("192.0.2.1") as one, b.socket("192.0.2.2") as two:
        sent(one, two)
        now_s = time.monotonic()
        monkeypatch.setattr("bench.network.wire.time", SimpleNamespace(monotonic=lambda: now_s))
        a.weather.reordering, a.weather.reordering_s = 1.0, 0.3
        one.sendto(b"first", two.getsockname())
        lab.wire.settle()
        a.weather.reordering = 0.0
        one.sendto(b"second", two.getsockname())
        assert two.recv(100) == b"second"
        now_s += a.weather.reordering_s
        assert two.recv(100) == b"first"


def test_frames_are_lost_in_bursts(lab: Lab) -> None:
    a, b = two_hosts(lab)
    with a.socket("192.0.2.1") as one, b.socket("192.0.2.2") as two:
        sent(one, two)
        two.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 200_000)
        a.weather.loss, a.weather.loss_burst_frames = 0.3, 20.0
        arrived: list[int] = []
        for batch in range(0, 2_000, 50):
            for number in range(batch, batch + 50):
                one.sendto(str(number).encode(), two.getsockname())
            lab.wire.settle()
            a.weather.loss = 0.0
            one.sendto(b"-1", two.getsockname())
            while (number := int(two.recv(100))) >= 0:
                arrived.append(number)
            a.weather.loss = 0.3
        lost = 2_000 - len(arrived)
        gaps = sum(later != earlier + 1 for earlier, later in itertools.pairwise([-1, *arrived, 2_000]))
        assert lost > 2 * gaps > 0  # by itself, each frame makes 0.7 gaps


@pytest.mark.long_except("True-4")
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("has_errors", [True, False])
def test_a_hole_of_mtu_swallows_large_packets(lab: Lab, family: int, has_errors: bool) -> None:
    a, b = two_hosts(lab)
    mine, theirs = ("192.0.2.1", "192.0.2.2") if family == 4 else ("2001:db8::1", "2001:db8::2")
    with a.socket(mine) as one, b.socket(theirs) as two:
        sent(one, two)
        one.connect(two.getsockname()[:2])
        b.weather.mtu_bytes, b.weather.has_mtu_errors = 1_300, has_errors
        lost = b.weather.lost
        one.send(bytes(1_400))
        wait_for("the loss", lambda: b.weather.lost > lost)
        one_level, option = (socket.IPPROTO_IP, _IP_MTU) if family == 4 else (socket.IPPROTO_IPV6, _IPV6_MTU)
        if has_errors:
            wait_for("the kernel's knowledge", lambda: one.getsockopt(one_level, option) == 1_300)
            with pytest.raises(OSError) as caught:
                one.send(bytes(1_400))
            assert caught.value.errno == errno.EMSGSIZE
        else:
            assert one.getsockopt(one_level, option) == 1_500
        small = 1_300 - (28 if family == 4 else 48)
        one.send(bytes(small))
        assert len(two.recv(2_000)) == small


def test_nothing_is_left_of_a_laboratory() -> None:
    with Lab() as lab:
        switch = lab.switch("s")
        host = lab.host("a", ["192.0.2.1/24"], switch)
        process = subprocess.Popen(host.command("sh", "-c", "echo inside; exec sleep 600"), stdout=subprocess.PIPE)
        with process.stdout as output:
            # The process enters the namespace some time after its start, and only then belongs to the laboratory.
            assert output.readline() == b"inside\n"
        names = [host.namespace, switch.namespace]
    assert process.wait(10) == -9
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
    assert not any(name in listed for name in names)
