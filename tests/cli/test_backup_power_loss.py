"""The commands that replace a node's files sync each step before the next one relies on it."""

from pathlib import Path

from dep2p import Realm
from dep2p.daemon.backup.archive import ArchiveWriter, unpack_archive
from dep2p.daemon.backup.directory import RESTORING
from dep2p.daemon.backup.verify import add_checksums
from tests.cli.backup_setup import archive, data
from tests.storage.power_loss import watching

__all__ = ["archive", "data"]


def test_an_archive_that_is_redirected_to_a_file_is_synced(tmp_path):
    with (tmp_path / "archive").open("wb") as file, watching(tmp_path) as disk:
        writer = ArchiveWriter(file, compress=False)
        writer.add_empty("a")
        writer.finish()
    assert not disk.unsynced().contents


def test_an_unpacked_archive_is_synced(archive, tmp_path):
    (folder := tmp_path / "unpacked").mkdir()
    with archive.open("rb") as source, watching(folder) as disk:
        unpack_archive(source, "archive", folder)
    assert (folder / "realms/team.realm").exists() and not disk.unsynced().matching("*")


def test_a_restore_syncs_its_mark_first_and_each_file_before_the_next(cli, data, archive):
    with watching(data) as disk:
        assert cli("restore", str(archive), "--data-dir", str(data), "--yes").code == 0
    moves = [each for each in disk.renamings if not each.target.startswith(".dep2p-")]
    assert len(moves) > 10 and RESTORING not in moves[0].unsynced.names
    for move, after in zip(moves, [*(each.unsynced for each in moves[1:]), disk.unsynced()], strict=True):
        assert not {move.target, *map(str, Path(move.target).parents)} & after.names
    assert not disk.unsynced().matching(RESTORING)
    assert disk.unsynced().contents <= {"daemon.lock", "queues.sqlite"}  # SQLite syncs its own change


def test_a_copy_gets_its_new_key_only_when_the_old_key_and_messages_are_synced_aside(cli, data):
    with watching(data) as disk:
        assert cli("id", "--renew", "--yes", "--data-dir", str(data)).code == 0
    assert disk.renaming_to("node.key").unsynced.matching("*") <= {"daemon.lock"}
    assert not disk.unsynced().matching("node.key")


def test_added_checksums_are_synced(data):
    files = [data / "node.key", data / "realms/team.realm", data / "realms/other.realm"]
    Realm.generate("other").save(files[-1])
    for each in files:
        each.write_bytes(each.read_bytes().rstrip())
    with watching(data) as disk:
        add_checksums(data)
    assert all(each.read_bytes() != each.read_bytes().rstrip() for each in files)
    assert not disk.unsynced().contents


def test_a_restore_into_a_new_directory_syncs_its_mark_before_the_first_file(cli, archive, tmp_path):
    (new := tmp_path / "new").mkdir()
    with watching(new) as disk:
        assert cli("restore", str(archive), "--data-dir", str(new)).code == 0
    assert RESTORING not in disk.renaming_to("[!.]*").unsynced.names


def test_a_restore_syncs_each_new_folder_on_the_way_to_a_file(cli, data, tmp_path):
    (data / "a/b/c").mkdir(parents=True)
    (data / "a/b/c/file").write_bytes(b"data")
    assert cli("backup", str(tmp_path / "deep.tar"), "--data-dir", str(data)).code == 0
    (new := tmp_path / "new").mkdir()
    with watching(new) as disk:
        assert cli("restore", str(tmp_path / "deep.tar"), "--data-dir", str(new)).code == 0
    assert not disk.renaming_to("a/b/c/file").unsynced.matching("a*")
