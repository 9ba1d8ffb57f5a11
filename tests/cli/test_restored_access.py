"""What a restore and a renewal do to tokens, blocks and ledgers."""

import os
import shutil

import pytest
import trio

from dep2p.calls.credentials import Realm
from dep2p.config.node_record import update_record
from dep2p.daemon.backup.directory import RESTORING
from dep2p.daemon.tokens import TokenTable
from dep2p.identity import Identity
from dep2p.node.realm.ledger.file import append_joins, read_ledger
from dep2p.node.realm.rights.block_list import BlockList
from dep2p.protocols.realm.ledger.entries import NEVER_MS, MemberCertificate, sign_entry
from dep2p.protocols.realm.ledger.signer import ADMIN_GRANT
from dep2p.protocols.rights.right_set import RightSet
from dep2p.testing import MemoryNetwork
from tests.cli.backup_setup import PEER, blocks_of, write_small_files

OWNER = "the-first-token-of-the-owner\n"


@pytest.fixture
def node(home):
    write_small_files(home)
    (home / "control.token").write_text(OWNER)
    update_record(home, peer_id=Identity.load(home / "node.key").peer_id, key_file="node.key")
    return home


@pytest.fixture
def back_up(cli, tmp_path):
    def make(name):
        assert cli("backup", str(tmp_path / name)).code == 0
        return str(tmp_path / name)

    return make


def issue(node, name):
    trio.run(TokenTable(node / "tokens.json").create, name, RightSet.parse("observe"))


def revoke(node, name):
    trio.run(TokenTable(node / "tokens.json").revoke, name)


def tokens(node):
    return [each.name for each in TokenTable(node / "tokens.json").summaries()]


@pytest.mark.parametrize("is_recorded", [True, False], ids=["this release", "an earlier release"])
def test_a_restore_over_the_same_node_keeps_out_whom_it_has_shut_out(cli, node, back_up, is_recorded):
    issue(node, "stolen")
    monday, stranger = back_up("monday.tar"), Identity.generate().peer_id
    revoke(node, "stolen")
    issue(node, "unknown")
    assert cli("token", "new").code == 0
    owner = (node / "control.token").read_text()
    trio.run(BlockList(MemoryNetwork().host(), node).add, stranger)
    realm, key = Realm.from_psk_file(node / "realms/team.realm"), Identity.load(node / "node.key")
    later = sign_entry(MemberCertificate(PEER, 1, ADMIN_GRANT, 0, NEVER_MS), 0, realm.realm_id, [key])
    append_joins(node / "members/a.ledger", [later])
    if not is_recorded:
        update_record(node, revoked_tokens=())
    for each in node.rglob("*"):
        os.utime(each, (0, 0))
    for _ in range(2):
        assert "keeps the removals" in cli("restore", monday, "--yes").err
        assert tokens(node) == ["app"]
        assert (node / "control.token").read_text() == owner != OWNER
        assert {each.peer for each in blocks_of(node / "blocked.json")} == {PEER, stranger}
        assert later.id in {each.id for each in read_ledger(node / "members/a.ledger").entries}


def test_a_later_backup_brings_back_its_tokens_but_no_revoked_one(cli, node, back_up):
    monday = back_up("monday.tar")
    issue(node, "device")
    issue(node, "stolen")
    friday = back_up("friday.tar")
    revoke(node, "stolen")
    assert cli("restore", monday, "--yes").code == 0
    update_record(node, restored=False)  # as a start does
    assert cli("restore", friday, "--yes").code == 0
    assert tokens(node) == ["app", "device"]
    (node / "tokens.json").write_text("[{")
    assert "damaged tokens.json" in " ".join(cli("restore", friday, "--yes").err.split())
    assert tokens(node) == ["app", "device"]


def test_a_repeated_restore_finds_the_blocks_that_an_interrupted_one_moved_aside(cli, node, back_up):
    monday, stranger = back_up("monday.tar"), Identity.generate().peer_id
    trio.run(BlockList(MemoryNetwork().host(), node).add, stranger)
    (node / "replaced-1").mkdir()
    (node / "blocked.json").rename(node / "replaced-1/blocked.json")
    (node / RESTORING).touch()
    assert cli("restore", monday, "--yes").code == 0
    assert stranger in {each.peer for each in blocks_of(node / "blocked.json")}


def test_a_renewed_copy_cannot_control_its_original(cli, node):
    assert "add contexts" in " ".join(cli("id", "--renew", "--yes").err.split())
    assert not (node / "control.token").exists() and tokens(node) == ["app"]


def test_the_key_of_an_authority_stays_out_of_the_data_directory(cli, home, tmp_path):
    new = ("realm", "new", "firm", "--governed")
    assert "--authority-key FILE" in cli(*new).err
    assert "backup" in cli(*new, "--authority-key", str(home / "firm.authority")).err
    assert not home.exists()
    assert cli(*new, "--authority-key", str(tmp_path / "firm.authority")).code == 0


def test_a_later_backup_keeps_its_tokens_over_an_older_copy_of_the_directory(cli, node, back_up, tmp_path):
    shutil.copytree(node, snapshot := tmp_path / "snapshot")
    issue(node, "device")
    assert cli("token", "new").code == 0
    friday, owner = back_up("friday.tar"), (node / "control.token").read_text()
    shutil.rmtree(node)
    snapshot.rename(node)
    assert cli("restore", friday, "--yes").code == 0
    assert tokens(node) == ["app", "device"]
    assert (node / "control.token").read_text() == owner
