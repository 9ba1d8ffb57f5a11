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

from dep2p.host import libp2p_import
from dep2p.host.connections.signed_records import seal_signed_record
from dep2p.host.ip_codec import IpCodec
from dep2p.host.noise.handshake import peer_of

STAND_INS = "import sys, bench.sides\n"
"""The whole of py-libp2p imports compiled packages that no environment of ours has."""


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


def with_another_libp2p(folder: Path, version: str = "0.7.0") -> str:
    """Return the first lines of a program that has installed that version."""
    (folder / f"libp2p-{version}.dist-info").mkdir()
    (folder / "libp2p").mkdir()
    (folder / "libp2p/__init__.py").write_text("def new_host(): ...")
    return f"import sys; sys.path.insert(0, {str(folder)!r})\n"


@pytest.mark.real
def test_a_node_passes_over_another_installed_version_and_its_later_use_is_refused(tmp_path):
    start = with_another_libp2p(tmp_path) + LEAN
    with pytest.raises(AssertionError, match=rf"ImportError: .*uses another version, from {tmp_path}.*dep2p daemon"):
        run(start + "assert 'carried' in sys.modules['libp2p.abc'].__file__\nfrom libp2p import new_host")


@pytest.mark.real
def test_a_node_does_not_start_on_another_version_that_its_program_has_imported(tmp_path):
    node = "import trio, dep2p\nasync def main():\n    async with dep2p.Node.open(listen=[]): ...\ntrio.run(main)"
    with pytest.raises(AssertionError, match=rf"ImportError: .*uses another version, from {tmp_path}.*dep2p daemon"):
        run(with_another_libp2p(tmp_path) + "import libp2p\n" + node)


@pytest.mark.real
def test_a_program_that_has_imported_the_tested_version_keeps_it():
    run(STAND_INS + "import libp2p\n" + LEAN + "assert 'carried' not in sys.modules['libp2p.abc'].__file__")


def test_an_installation_without_the_carried_copy_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr(libp2p_import, "_CARRIED", str(tmp_path))
    monkeypatch.setattr(sys, "path", [])
    with pytest.raises(ImportError, match=r"lacks py-libp2p .* Install dep2p again"):
        libp2p_import.tested_folder()


@pytest.mark.real
@pytest.mark.parametrize("module", ["transports.client_websocket", "noise.handshake"])
def test_a_part_of_the_host_can_be_imported_first_as_the_simulation_and_the_benchmarks_do(module):
    run(f"import dep2p.host.{module}")
