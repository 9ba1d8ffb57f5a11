"""A path that swallows large packets without a word: QUIC passes, and TCP passes from the second connection on."""

import subprocess
import sys
from pathlib import Path

import pytest

from bench.network.lab import Lab

pytestmark = [pytest.mark.real, pytest.mark.timeout(90)]

_ROOT = Path(__file__).parents[3]


@pytest.mark.long
@pytest.mark.parametrize(
    ("listen", "mtu_bytes", "has_errors", "connections"),
    [
        ("/ip4/192.0.2.2/tcp/4001", 1_400, False, "2"),
        ("/ip6/2001:db8::2/tcp/4001", 1_280, False, "2"),
        ("/ip4/192.0.2.2/tcp/4001", 1_400, True, "1"),
        ("/ip4/192.0.2.2/udp/4001/quic-v1", 1_280, False, "1"),
    ],
)
def test_bytes_pass_a_hole_of_mtu(lab: Lab, listen: str, mtu_bytes: int, has_errors: bool, connections: str) -> None:
    switch = lab.switch("s")
    a = lab.host("a", ["192.0.2.1/24", "2001:db8::1/64"], switch)
    b = lab.host("b", ["192.0.2.2/24", "2001:db8::2/64"], switch)
    a.weather.mtu_bytes, a.weather.has_mtu_errors = mtu_bytes, has_errors
    script = str(_ROOT / "tests/host/peer_process.py")
    with subprocess.Popen(
        b.command(sys.executable, script, "01" * 32, listen), stdout=subprocess.PIPE, text=True, cwd=_ROOT
    ) as serving:
        try:
            assert serving.stdout is not None
            address = serving.stdout.readline().strip()
            done = a.run(sys.executable, "-m", "tests.kinds.network.echo_process", address)
        finally:
            serving.kill()
    assert done.stdout.strip() == connections, done.stderr
