"""py-libp2p is imported without what a node does not use, and is whole for those that ask for more."""

import socket
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.peer.envelope import seal_record
from libp2p.peer.id import ID
from libp2p.peer.peer_record import PeerRecord
from multiaddr import Multiaddr

from dep2p.host.connections.signed_records import seal_signed_record
from dep2p.host.ip_codec import IpCodec
from dep2p.host.noise.handshake import peer_of

STAND_INS = "import sys, types\nsys.modules['coincurve'] = types.SimpleNamespace(PublicKey=None, PrivateKey=None)\n"
"""The whole of py-libp2p imports coincurve, which builds on no supported Python."""


def run(code: str) -> None:
    """Run in a fresh interpreter."""
    done = subprocess.run([sys.executable, "-W", "ignore", "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


@pytest.mark.real
def test_the_node_loads_no_http_client_and_the_app_still_gets_the_real_one() -> None:
    run(
        "import sys\n"
        "from dep2p.host.libp2p_import import import_libp2p\n"
        "import_libp2p()\n"
        "import dep2p.host.host\n"
        "assert 'libp2p' in sys.modules\n"
        "assert not {'httpx', 'requests', 'rich'} & set(sys.modules)\n"
        "import httpx, requests\n"
        "assert httpx.Client().__class__.__module__.startswith('httpx')\n"
        "assert requests.Session\n"
    )


@pytest.mark.real
def test_an_http_client_that_the_app_loaded_before_is_left_alone() -> None:
    run(
        "import sys, httpx\n"
        "from dep2p.host.libp2p_import import import_libp2p\n"
        "import_libp2p()\n"
        "assert sys.modules['httpx'] is httpx\n"
        "assert 'requests' not in sys.modules\n"
    )


@pytest.mark.long
@pytest.mark.real
def test_upstream_still_loads_them_by_itself() -> None:
    """Fails when py-libp2p stops doing so: then dep2p/host/libp2p_import.py can go."""
    run(STAND_INS + "import libp2p; assert {'httpx', 'requests'} <= set(sys.modules)")


@pytest.mark.real
def test_upstream_prints_no_line_per_hostile_event() -> None:
    run(
        "import io, logging, sys\n"
        "from dep2p.host.libp2p_import import import_libp2p\n"
        "import_libp2p()\n"
        "import dep2p.host.host\n"
        "sys.stderr = printed = io.StringIO()\n"
        "logging.getLogger('libp2p.transport.quic.listener').error('a stranger did something')\n"
        "assert printed.getvalue() == '', printed.getvalue()\n"
    )


LEAN = "import sys\nfrom dep2p.host.libp2p_import import import_libp2p\nimport_libp2p()\nimport dep2p.host.host\n"


@pytest.mark.long_except("discovery.dht")
@pytest.mark.real
@pytest.mark.parametrize("feature", ["discovery.dht", "discovery.rendezvous"])
def test_a_feature_loads_later_and_then_an_app_gets_all_of_libp2p(feature: str) -> None:
    run(STAND_INS + LEAN + f"import dep2p.host.{feature}\nfrom libp2p import new_host\nassert new_host().get_id()\n")


@pytest.mark.long
@pytest.mark.real
def test_keys_of_other_kinds_are_read_by_the_real_classes() -> None:
    run(
        LEAN + "from libp2p.crypto import rsa, serialization\n"
        "key = rsa.create_new_key_pair().public_key\n"
        "read = serialization.deserialize_public_key(key.serialize())\n"
        "assert type(read) is type(key) and read == key\n"
    )


@pytest.mark.real
def test_quic_that_found_no_descriptor_to_load_with_loads_at_the_next_try() -> None:
    run(
        LEAN + "import resource, trio\n"
        "from dep2p.base.concurrency.imports import import_in_thread\n"
        "async def main():\n"
        "    before = resource.getrlimit(resource.RLIMIT_NOFILE)\n"
        "    resource.setrlimit(resource.RLIMIT_NOFILE, (0, before[1]))\n"
        "    try:\n"
        "        await import_in_thread('dep2p.host.transports.quic.endpoint')\n"
        "    except OSError:\n"
        "        resource.setrlimit(resource.RLIMIT_NOFILE, before)\n"
        "    assert 'aioquic' not in sys.modules\n"
        "    await import_in_thread('dep2p.host.transports.quic.endpoint')\n"
        "    assert 'aioquic' in sys.modules\n"
        "trio.run(main)\n"
    )


@pytest.mark.real
def test_deferred_modules_load_at_their_first_use() -> None:
    run(
        LEAN + "from multiaddr import Multiaddr\n"
        "assert not {'cid', 'anyio', 'multihash'} & set(sys.modules)\n"
        "address = Multiaddr('/p2p/bafzbeie5745rpv2m6tjyuugywy4d5ewrqgqqhfnf445he3omzpjbx5xqxe')\n"
        "assert str(address) == '/p2p/QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N'\n"
    )


@pytest.mark.parametrize("name", ["ip4", "ip6"])
@pytest.mark.parametrize(
    "text", "1.2.3.4 01.2.3.4 1.2.3 1 0x7f.0.0.1 256.0.0.1 :: ::1 ::ffff:1.2.3.4 ::2:3 FE80:0::1 fe80::1%lo ä".split()
)
def test_addresses_are_those_of_multiaddrs_own_codecs(name: str, text: str) -> None:
    ours = IpCodec(socket.AF_INET if name == "ip4" else socket.AF_INET6)
    results: list[object] = []
    for codec in (ours, import_module(f"multiaddr.codecs.{name}").Codec()):
        try:
            packed = codec.to_bytes(None, text)
            results.append((codec.SIZE, packed, codec.to_string(None, packed)))
        except Exception:  # multiaddr turns each into its own error
            results.append(None)
    assert results[0] == results[1]


def test_the_signed_record_and_the_peer_id_are_those_of_upstream() -> None:
    keys, addrs = create_new_key_pair(bytes(32)), ["/ip4/1.2.3.4/tcp/5", "/ip6/::1/udp/6/quic-v1"]
    assert peer_of(keys) == ID.from_pubkey(keys.public_key)
    record = PeerRecord(peer_of(keys), [Multiaddr(text) for text in addrs], 2**60)
    assert seal_signed_record(keys, 2**60, addrs) == seal_record(record, keys.private_key).marshal_envelope()


@pytest.mark.real
def test_every_feature_loads_and_keys_on_curves_work_without_the_excluded_libraries() -> None:
    run(f"import runpy; runpy.run_path({str(Path(__file__).with_name('lean_program.py'))!r}, run_name='__main__')")


@pytest.mark.real
def test_commands_work_without_the_libraries_that_a_locked_install_leaves_out(tmp_path):
    program = """
import importlib, pkgutil, runpy, sys
sys.modules.update(dict.fromkeys(["coincurve", "fastecdsa", "grpc", "miniupnpc"]))
import dep2p.cli
for each in pkgutil.walk_packages(dep2p.cli.__path__, "dep2p.cli."):
    importlib.import_module(each.name)
runpy.run_module("dep2p.cli.main", run_name="__main__")
"""
    command = [sys.executable, "-c", program, "--data-dir", tmp_path / "node", "config", "check"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.real
@pytest.mark.parametrize("module", ["transports.client_websocket", "noise.handshake"])
def test_a_part_of_the_host_can_be_imported_first_as_the_simulation_and_the_benchmarks_do(module):
    run(f"import sys; sys.modules['coincurve'] = None; import dep2p.host.{module}")
