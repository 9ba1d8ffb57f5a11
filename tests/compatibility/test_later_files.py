"""Files of a later release: refused and untouched, or read with their unknown fields kept. And the way back."""

import hashlib
import json
import sqlite3
import subprocess
from contextlib import closing

import pytest
import trio
import trio.testing

from bench.upgrade.releases import plain_environment, python_of
from dep2p import Dep2pError, Identity, Node, Realm, __version__
from dep2p.base.files.formats import LaterReleaseError
from dep2p.config.contexts import Context, ContextsFile
from dep2p.config.node_record import update_record
from dep2p.daemon.tokens import TokenTable
from dep2p.host.connections.peerstore import PeerStore
from dep2p.host.counters import Counters
from dep2p.node.realm.records_file import load_records
from dep2p.node.realm.rights.block_list import BlockList
from dep2p.protocols.rights.right_set import RightSet
from dep2p.testing import MemoryNetwork
from tests.node.realm.realm_nodes import until

TEAM = Realm.from_psk(bytes(32), "team")
PEER, OTHER_PEER = Identity(bytes(32)).peer_id, Identity(bytes([1]) * 32).peer_id
READABLE = {"version": 7, "oldest_reader": __version__, "note": "later"}
UNREADABLE = b'{"version": 7, "oldest_reader": "99.0.0", "items": 1, "contexts": 1}'
TOKEN = {"name": "a", "sha256": "00", "rights": ["metrics"], "created_at_s": 1.0, "expires_at_s": None, "note": [1]}
BLOCK = {"peer": PEER, "reason": "floods", "blocked_at_s": 1.0, "note": [1]}


def written(path, content):
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())
    path.chmod(0o600)
    return path


def blocks_in(folder):
    blocks = BlockList(MemoryNetwork().host(), folder)
    blocks.load()
    return blocks


def node_in(folder, host=None):
    host = host or MemoryNetwork().host()
    return Node.open(TEAM, data_dir=folder, host=host, identity=host.identity)


@pytest.mark.parametrize(
    ("name", "content", "read"),
    [
        ("tokens.json", UNREADABLE, TokenTable),
        ("blocked.json", UNREADABLE, lambda path: blocks_in(path.parent)),
        ("node.json", UNREADABLE, lambda path: update_record(path.parent, socket="s")),
        ("contexts.json", UNREADABLE, lambda path: ContextsFile(path).add("x", Context(socket="/s"))),
        ("team.realm", b'{"format": "dep2p-realm-v12", "oldest_reader": "99.0.0"}', Realm.from_psk_file),
        ("node.key", b"dep2p-ed25519-seed-v2:00", Identity.load_or_create),
        ("invite", b"dep2p-invite-v3:AAAA", lambda path: Realm.from_invite(path.read_text())),
    ],
)
async def test_a_file_of_a_later_release_is_refused_as_that_and_untouched(tmp_path, name, content, read):
    path = written(tmp_path / name, content)
    with pytest.raises(Dep2pError, match="newer dep2p"):
        read(path)
    assert [(each, each.read_bytes()) for each in tmp_path.iterdir()] == [(path, content)]


async def test_a_node_does_not_start_on_a_later_ledger(tmp_path):
    path = written(tmp_path / "members" / f"{TEAM.realm_id}.ledger", b"dep2p-ledger-v3\nlater")
    with pytest.raises(LaterReleaseError):
        async with node_in(tmp_path):
            pass
    assert [each.read_bytes() for each in path.parent.iterdir()] == [b"dep2p-ledger-v3\nlater"]


async def test_a_node_runs_without_later_member_records_and_says_so(tmp_path):
    path = written(tmp_path / "members" / f"{TEAM.realm_id}.cbor", b"dep2p-members-v3\nlater")
    network = MemoryNetwork()
    async with node_in(tmp_path, network.host()) as node, node_in(None, network.host()) as other:
        await other.connect(node.listen_addrs()[0])
        await trio.testing.wait_all_tasks_blocked()
        assert "newer dep2p" in "".join(each.text for each in node.membership().problems())
    assert [each.read_bytes() for each in path.parent.iterdir()] == [b"dep2p-members-v3\nlater"]


async def test_a_node_runs_without_a_later_peer_store_and_says_so(tmp_path, caplog):
    path = tmp_path / "peers.sqlite"
    with closing(sqlite3.connect(path)) as db:
        db.execute("pragma user_version = 2")
    before, store = path.read_bytes(), PeerStore(PEER, 10, Counters(), path=path)
    store.load()
    assert store.add_addrs(OTHER_PEER, ["/ip4/192.0.2.1/tcp/1"], 60)
    await store.save()
    assert "newer dep2p" in caplog.text
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [before]


def test_member_records_of_the_first_release_are_copied_before_their_conversion(tmp_path, caplog):
    body = b"\0\0\0\1x"
    path = written(tmp_path / "team.cbor", b"dep2p-members-v1\n" + hashlib.sha256(body).digest() + body)
    assert [each.envelope for each in load_records(path, records_max=1)] == [b"x"]
    assert (tmp_path / "team.cbor.format-1").read_bytes() == path.read_bytes()
    assert "team.cbor.format-1" in caplog.text


@pytest.mark.parametrize("outer", [None, READABLE])
async def test_tokens_and_blocks_keep_unknown_fields_and_their_version(tmp_path, outer):
    for name, row in (("tokens.json", TOKEN), ("blocked.json", BLOCK)):
        written(tmp_path / name, [row] if outer is None else {**outer, "items": [row]})
    await TokenTable(tmp_path / "tokens.json").create("b", RightSet(["metrics"]))
    await blocks_in(tmp_path).add(OTHER_PEER)
    for name, row in (("tokens.json", TOKEN), ("blocked.json", BLOCK)):
        found = json.loads((tmp_path / name).read_bytes())
        kept, added = found if outer is None else found.pop("items")
        assert kept == row
        assert "note" not in added
        assert outer in (None, found)


def test_contexts_keep_unknown_fields_and_their_version(tmp_path):
    path = written(tmp_path / "contexts.json", {**READABLE, "contexts": {"a": {"socket": "/a", "note": 1}}})
    ContextsFile(path).add("b", Context(socket="/b"))
    contexts = {"a": {"socket": "/a", "note": 1}, "b": {"socket": "/b"}}
    assert json.loads(path.read_bytes()) == {**READABLE, "selected": "", "contexts": contexts}


@pytest.mark.parametrize(
    "later",
    [{"note": 1}, {"format": "dep2p-realm-v3", "oldest_reader": "0.3.0", "charter": "", "ticket": "", "founding": []}],
)
def test_a_realm_file_keeps_unknown_fields_and_its_version(tmp_path, later):
    document = json.loads(TEAM.to_file_bytes()) | later
    path = written(tmp_path / "team.realm", document)
    Realm.from_psk_file(path).with_bootstrap(["/ip4/192.0.2.1/tcp/1"]).save(path)
    assert json.loads(path.read_bytes()) == document | {"bootstrap": ["/ip4/192.0.2.1/tcp/1"]}


READ_BACK = """
import sys, trio
from pathlib import Path
from dep2p import Identity, Realm
from dep2p.config.contexts import ContextsFile
from dep2p.daemon.tokens import TokenTable
from dep2p.node.realm.ledger.file import load_ledger
from dep2p.node.realm.records_file import load_records
from dep2p.node.realm.rights.block_list import BlockList
from dep2p.testing import MemoryNetwork
async def main(folder):
    blocks = BlockList(MemoryNetwork().host(), folder)
    blocks.load()
    print(Identity.load(folder / "node.key").peer_id, Realm.from_psk_file(folder / "firm.realm").name)
    print(TokenTable(folder / "tokens.json").summaries()[0].name, blocks.listing()[0].reason)
    print(*ContextsFile(folder / "contexts.json").contexts())
    print(len(load_records(next(folder.glob("members/*.cbor")), records_max=9)))
    print(len(load_ledger(next(folder.glob("members/*.ledger"))).entries))
trio.run(main, Path(sys.argv[1]))
"""


@pytest.mark.real
async def test_the_previous_release_reads_the_files_of_this_one(tmp_path, previous_release):
    network, identity = MemoryNetwork(), Identity.load_or_create(tmp_path / "node.key")
    realm = Realm.governed("firm", admin=identity.peer_id, authority=Identity.generate())
    realm.save(tmp_path / "firm.realm")
    ContextsFile(tmp_path / "contexts.json").add("here", Context(socket="/s"))
    await TokenTable(tmp_path / "tokens.json").create("scraper", RightSet(["metrics"]))
    async with Node.open(realm, data_dir=tmp_path, host=network.host(identity), identity=identity) as admin:
        await admin.blocks.add(PEER, reason="floods")
        invite, host = Realm.from_invite(await admin.governance().invite()), network.host()
        async with Node.open(invite.realm, host=host, identity=host.identity) as guest:
            await guest.connect(invite.addrs[0])
            await until(lambda: admin.membership()._table.stored())
        entries = len(admin.membership().admission.core.ledger.entries)
    command = [*python_of(previous_release), "-c", READ_BACK, tmp_path]
    done = await trio.run_process(command, env=plain_environment(), capture_stdout=True, stderr=subprocess.STDOUT)
    assert done.stdout.decode().split() == [identity.peer_id, "firm", "scraper", "floods", "here", "1", str(entries)]
