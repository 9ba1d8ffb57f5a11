"""Private names of other packages are used in one module of the host, which an upgrade of them has to check."""

from pathlib import Path

HOST = Path(__file__).resolve().parents[2] / "dep2p" / "host"


def test_pyright_allows_private_names_in_one_module_only():
    exempt = [path.relative_to(HOST) for path in HOST.rglob("*.py") if "reportPrivateUsage" in path.read_text()]
    assert exempt == [Path("transports/quic/internals.py")]
