"""A peer is reached though some of its addresses swallow all that is sent to them."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from bench.network.lab import Host, Lab
from tests.forks.popen import ForkedPopen, run_forked

pytestmark = [pytest.mark.real, pytest.mark.timeout(90)]

_ROOT = Path(__file__).parents[3]
DEAD = ("/ip6/2001:db8::99/tcp/4001", "/ip4/192.0.2.99/tcp/4001")


def reached_at(dialer: Host, peer: Host, listen: str, addrs: Sequence[str]) -> str:
    """Return the address at which the peer is reached, when one machine dials the other at some addresses."""
    script = str(_ROOT / "tests/host/peer_process.py")
    with ForkedPopen(
        peer.command(sys.executable, "-P", script, "01" * 32, listen), stdout=subprocess.PIPE, text=True, cwd=_ROOT
    ) as serving:
        try:
            assert serving.stdout is not None
            peer_id = serving.stdout.readline().strip().rpartition("/")[2]
            command = dialer.command(sys.executable, "-m", "tests.kinds.network.dialing_process", peer_id, *addrs)
            done = run_forked(command, cwd=_ROOT, timeout_s=30)
        finally:
            serving.kill()
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize(
    "listen", ["/ip4/192.0.2.2/tcp/4001", "/ip4/192.0.2.2/udp/4001/quic-v1", "/ip6/2001:db8::2/tcp/4001"]
)
@pytest.mark.long_except("/ip4/192.0.2.2/tcp/4001")
def test_addresses_that_swallow_all_do_not_hold_up_the_one_that_works(lab: Lab, listen: str) -> None:
    switch = lab.switch("s")
    a = lab.host("a", ["192.0.2.1/24", "2001:db8::1/64"], switch)
    b = lab.host("b", ["192.0.2.2/24", "2001:db8::2/64"], switch)
    for address in ("192.0.2.99", "2001:db8::99"):  # the kernel would soon learn that nobody has them
        a.run("ip", "neigh", "add", address, "lladdr", "02:00:00:00:99:99", "dev", "eth0")
    assert reached_at(a, b, listen, [*DEAD, listen]) == listen
