"""``dep2p verify``, ``backup`` and ``restore`` of a stopped node, and the checksums of every kind of file."""

import contextlib
import io
import json
import os
import stat
import tarfile
from pathlib import Path
from random import Random

import pytest

from dep2p.base.files.checksums import checked_text
from dep2p.calls.credentials import Realm
from dep2p.config.contexts import Context, ContextsFile
from dep2p.config.node_record import update_record
from dep2p.daemon.backup.directory import RESTORING, require_restored
from dep2p.daemon.backup.verify import verify_files
from dep2p.daemon.lock import hold_lock
from dep2p.daemon.tokens import TokenTable
from dep2p.errors import Dep2pError, StoreError
from dep2p.host.connections.peers_file import read_addresses
from dep2p.identity import Identity
from dep2p.storage.sqlite.integrity import SQLITE_ERRORS
from tests.cli.backup_setup import PEER, archive, blocks_of, contents, data, write_sessions, write_small_files
from tests.storage.losses_setup import BODIES, Outbox, harmed, reopened

__all__ = ["archive", "data"]


READERS = {
    "node.key": lambda path: Identity.load(path).peer_id,
    "realms/team.realm": lambda path: Realm.from_psk_file(path).to_file_bytes(),
    "tokens.json": lambda path: {digest: vars_of(token) for digest, token in TokenTable(path)._by_hash.items()},
    "blocked.json": blocks_of,
    "contexts.json": lambda path: ContextsFile(path).contexts(),
    "peers.sqlite": read_addresses,
}


def vars_of(token):
    return token.name, str(token.rights), token.created_at_s, token.expires_at_s


@pytest.mark.parametrize("name", READERS)
def test_a_flipped_bit_or_a_cut_is_refused_or_changes_nothing(name: str, tmp_path: Path) -> None:
    write_small_files(tmp_path)
    ContextsFile(tmp_path / "contexts.json").add("work", Context(socket="/run/dep2p/control.sock"))
    path, read = tmp_path / name, READERS[name]
    before, refused = read(path), 0
    refusals = (Dep2pError, ValueError, *SQLITE_ERRORS) if name == "peers.sqlite" else Dep2pError
    for content in harmed(path.read_bytes(), Random(name), 200):
        path.write_bytes(content)
        try:
            after = read(path)
        except refusals:
            refused += 1
        else:
            assert after == before
    assert refused > 100


@pytest.mark.parametrize("name", ["members/a.cbor", "members/a.book", "members/a.ledger"])
def test_verify_finds_every_flipped_bit_and_cut_of_members_and_ledger(name: str, tmp_path: Path) -> None:
    write_small_files(tmp_path)
    for content in harmed((tmp_path / name).read_bytes(), Random(name), 20):
        (tmp_path / name).write_bytes(content)
        assert [each.file for each in verify_files(tmp_path) if each.state != "ok"] == [name]


def test_readers_of_earlier_releases_skip_the_checksum(tmp_path: Path) -> None:
    write_small_files(tmp_path)
    seed = bytes.fromhex((tmp_path / "node.key").read_text("ascii").strip().partition(":")[2])
    assert seed == Identity.load(tmp_path / "node.key").private_seed
    (token,) = json.loads((tmp_path / "tokens.json").read_bytes())
    assert list(token) == ["name", "sha256", "rights", "created_at_s", "expires_at_s"]


def test_verify_changes_nothing_and_names_each_damaged_file(cli, data: Path) -> None:
    before = contents(data)
    assert {each["state"] for each in cli("verify", str(data), "--json").json["files"]} == {"ok"}
    assert contents(data) == before
    reopened(Outbox, data / "delivery.sqlite")
    for name, old, new in (("delivery.sqlite", b"pay 1", b"pay 9"), ("tokens.json", b"orders", b"orderr")):
        (data / name).write_bytes((data / name).read_bytes().replace(old, new))
    (data / "queues.sqlite-wal").unlink()
    done = cli("verify", str(data))
    assert done.code == 1
    assert "Lost reliable messages in delivery.sqlite: 1," in done.out
    assert "Lost queued messages in queues.sqlite: 5," in done.out
    assert "tokens.json: its checksum is wrong" in done.out
    assert "3 of 10 files" in done.err


def test_files_of_an_earlier_release_get_their_checksum(cli, data: Path) -> None:
    before = contents(data)
    for name in ("node.key", "realms/team.realm", "tokens.json", "blocked.json"):
        (data / name).write_bytes(checked_text(before[name]))
    assert cli("verify", str(data)).out.count("no checksum") == 4
    assert "no checksum" not in cli("verify", str(data), "--add-checksums").out
    assert contents(data) == before


def test_a_restore_gives_the_same_node_in_private_files(cli, data: Path, archive: Path, tmp_path: Path) -> None:
    new = tmp_path / "new"
    assert cli("verify", str(archive)).code == 0
    restored = cli("restore", str(archive), "--data-dir", str(new))
    assert restored.code == 0 and "lacks what the node accepted after 2" in restored.err
    assert "revoked tokens and blocked peers come back" in " ".join(restored.err.split())
    for each in (archive, new, *new.rglob("*")):
        assert stat.S_IMODE(each.stat().st_mode) == (0o700 if each.is_dir() else 0o600)
    rewritten = {"peers.sqlite": b"", "node.json": b""}
    assert read_addresses(new / "peers.sqlite") == read_addresses(data / "peers.sqlite")
    assert contents(new) | rewritten == contents(data) | rewritten | {"members/a.outdated": b""}
    assert reopened(Outbox, new / "delivery.sqlite") == (BODIES, [])
    assert "exists" in cli("backup", str(archive), "--data-dir", str(data)).err


def test_a_restore_asks_first_and_keeps_what_it_replaces(cli, data: Path, archive: Path) -> None:
    Realm.generate("later").save(data / "realms/later.realm")
    before, words = contents(data), ("restore", str(archive), "--data-dir", str(data))
    assert "--yes" in cli(*words).err
    with hold_lock(data / "daemon.lock"):
        assert "stop it first" in cli(*words, "--yes").err
        assert "dep2p backup FILE" in cli("verify", str(data)).err
    assert contents(data) == before
    assert contents(Path(cli(*words, "--yes", "--json").json["replaced"])) == before
    assert not (data / "realms/later.realm").exists()


def test_a_restore_leaves_a_directory_of_other_files_alone(cli, archive: Path, tmp_path: Path) -> None:
    (tmp_path / "letters").mkdir()
    (tmp_path / "letters/aunt.txt").write_text("dear aunt")
    assert (
        "not a dep2p data directory"
        in cli("restore", str(archive), "--yes", "--data-dir", str(tmp_path / "letters")).err
    )
    assert [each.name for each in (tmp_path / "letters").iterdir()] == ["aunt.txt"]


def test_an_interrupted_restore_stops_a_start_until_it_is_repeated(cli, data: Path, archive: Path, monkeypatch) -> None:
    words, rename = ("restore", str(archive), "--yes", "--data-dir", str(data)), os.replace

    def fail_halfway(path: Path, target: Path) -> Path:
        if target == data / "node.key":
            raise OSError(5, "Input/output error")
        return rename(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", fail_halfway)
        assert "Input/output error" in cli(*words).err
    with pytest.raises(StoreError, match="interrupted"):
        require_restored(data)
    assert cli(*words).code == 0
    assert not (data / RESTORING).exists()
    assert cli("verify", str(data)).code == 0


def test_a_backup_of_damaged_files_says_so_and_is_restored_only_on_request(cli, data: Path, tmp_path: Path) -> None:
    (data / "blocked.json").write_text("[{")
    done = cli("backup", str(tmp_path / "b.tar"), "--data-dir", str(data))
    assert (done.code, "blocked.json is damaged" in done.err) == (1, True)
    words = ("restore", str(tmp_path / "b.tar"), "--data-dir", str(tmp_path / "new"))
    assert "contains damaged files: blocked.json" in cli(*words).err
    assert cli(*words, "--accept-damage").code == 0


@pytest.fixture
def small_archive(cli, tmp_path: Path) -> Path:
    write_small_files(tmp_path / "small")
    assert cli("backup", str(tmp_path / "small.tar"), "--data-dir", str(tmp_path / "small")).code == 0
    return tmp_path / "small.tar"


def test_a_cut_or_changed_archive_is_refused(cli, small_archive: Path, tmp_path: Path) -> None:
    whole, new = small_archive.read_bytes().rstrip(b"\0"), tmp_path / "new"
    with tarfile.open(small_archive) as archive:
        between_files = [whole[: member.offset] for member in archive]
    padding = bytes(10_240)
    changed = [each + padding * (len(each) == len(whole)) for each in harmed(whole, Random(1), 40)]
    for content in [*between_files, *changed]:
        small_archive.write_bytes(content)
        done = cli("restore", str(small_archive), "--data-dir", str(new))
        if done.code:
            assert "not a complete `dep2p backup` archive" in " ".join(done.err.split())
            assert not contents(new)
        else:  # a tar header has bytes that its checksum skips, and that mean nothing
            assert len(content) > len(whole)
            assert (new / "node.key").read_bytes() == (tmp_path / "small/node.key").read_bytes()
            new = tmp_path / f"{new.name}+"


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("../outside", tarfile.REGTYPE),
        ("realms/../../outside", tarfile.REGTYPE),
        ("{tmp}/outside", tarfile.REGTYPE),
        ("daemon.lock", tarfile.REGTYPE),
        ("node.key", tarfile.REGTYPE),
        ("node.key/below", tarfile.REGTYPE),
        ("unlisted", tarfile.REGTYPE),
        ("link", tarfile.SYMTYPE),
        ("link", tarfile.LNKTYPE),
        ("pipe", tarfile.FIFOTYPE),
    ],
)
def test_an_archive_with_a_foreign_member_is_refused(cli, small_archive: Path, tmp_path: Path, name, kind) -> None:
    member = tarfile.TarInfo(name.format(tmp=tmp_path))
    member.type, member.linkname = kind, str(tmp_path)
    with contextlib.closing(tarfile.open(small_archive, "a")) as archive:
        archive.addfile(member, io.BytesIO())
    assert (
        "not a complete `dep2p backup` archive"
        in cli("restore", str(small_archive), "--data-dir", str(tmp_path / "new")).err
    )
    assert not contents(tmp_path / "new")
    assert not list(tmp_path.rglob("outside"))


def test_a_copy_gets_its_own_identity_and_none_of_the_originals_messages(cli, data: Path) -> None:
    before, old = contents(data), Identity.load(data / "node.key").peer_id
    assert "--yes" in cli("--data-dir", str(data), "id", "--renew").err and contents(data) == before
    with hold_lock(data / "daemon.lock"):
        assert "stop it first" in cli("--data-dir", str(data), "id", "--renew", "--yes").err
    assert contents(data) == before
    done = cli("--data-dir", str(data), "id", "--renew", "--yes", "--json").json
    assert done["old_peer_id"] == old != done["peer_id"] == Identity.load(data / "node.key").peer_id
    assert done["needs_invite"] == ["team"]
    moved = contents(Path(done["replaced"]))
    assert {"node.key", "queues.sqlite", "queues.sqlite-wal", "delivery.sqlite"} <= set(moved)
    kept = {name: content for name, content in contents(data).items() if not name.startswith(("replaced-", "node.key"))}
    assert kept | moved == before and not set(kept) & set(moved) and "realms/team.realm" in kept


def test_an_error_names_the_folder_that_the_user_gave(cli, home, tmp_path):
    assert "not a dep2p data directory" in " ".join(cli("verify", "--data-dir", str(tmp_path / "typo")).err.split())
    write_small_files(home)
    assert f"{tmp_path / 'unmounted'}: No such" in " ".join(
        cli("backup", str(tmp_path / "unmounted/b.tar")).err.split()
    )


def test_a_restore_warns_of_another_nodes_backup(cli, home, tmp_path):
    write_small_files(home)
    update_record(home, peer_id=Identity.load(home / "node.key").peer_id)
    backup = str(tmp_path / "b.tar")
    assert cli("backup", backup).code == 0
    assert "another node" not in cli("restore", backup).err
    update_record(home, peer_id=PEER)
    refused = cli("restore", backup)
    assert refused.code != 0 and "another node" in refused.err and PEER in refused.err


def test_verify_says_that_it_leaves_out_the_queues_on_a_server(cli, home):
    write_small_files(home)
    update_record(home, queues_server="redis://127.0.0.1:1/0")
    assert "not verified: the queues in redis://127.0.0.1:1/0" in cli("verify").err


def test_mqtt_sessions_are_backed_up_verified_and_marked_as_restored(cli, home, tmp_path):
    write_small_files(home)
    store = write_sessions(home)
    (home / "mqtt/own.pem").write_text("a user's file")
    for backup in (str(tmp_path / "first.tar"), str(tmp_path / "of the restored node.tar")):
        assert cli("backup", backup).code == 0
        assert "1 sessions, 1 messages" in cli("verify", backup).out
        restored = cli("restore", backup, "--yes")
        assert restored.code == 0 and "MQTT" not in restored.err
        assert {"team.sqlite", "team.sqlite-restored", "own.pem"} <= contents(home / "mqtt").keys()
    store.write_bytes(store.read_bytes().replace(b"a waiting", b"a wasting"))
    assert cli("verify").code == cli("backup", str(tmp_path / "damaged.tar")).code == 1


def test_restoring_a_backup_without_the_mqtt_sessions_warns(cli, home, tmp_path):
    write_small_files(home)
    cli("backup", backup := str(tmp_path / "b.tar"))
    store = write_sessions(home)
    assert "ends its MQTT sessions" in cli("restore", backup).err and store.exists()
    assert cli("restore", backup, "--yes").code == 0 and not store.exists()


def test_a_copy_with_a_new_identity_leaves_the_mqtt_sessions_to_the_original(cli, home):
    write_small_files(home)
    store = write_sessions(home)
    assert cli("id", "--renew", "--yes").code == 0
    assert not store.exists() and list(home.glob("replaced-*/team.sqlite"))
