"""Backups through pipes and gzip, beside earlier backups, and stopped halfway."""

import bz2
import gzip
import io
import lzma
import os
import resource
import shutil
import signal
import subprocess
import sys
import tarfile
import zlib
from pathlib import Path
from random import Random

import pytest

from dep2p.daemon.backup import archive as archives
from dep2p.errors import StoreError
from dep2p.sync import Client
from tests.cli.backup_setup import contents, data, write_small_files  # noqa: F401
from tests.cli.real_daemons_setup import Person, finish
from tests.storage.losses_setup import harmed


def names_in(archive: bytes) -> list[str]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as opened:
        return opened.getnames()


@pytest.mark.parametrize(
    ("words", "is_gzip"),
    [("-", True), ("- --no-compress", False), ("b.tar", False), ("b.tar --compress", True), ("b.tgz", True)],
)
def test_each_form_of_a_backup_is_verified_and_restored_from_a_pipe(cli, data, tmp_path, monkeypatch, words, is_gzip):  # noqa: F811
    monkeypatch.chdir(tmp_path)
    archive = cli("backup", *words.split()).out_bytes or Path(words.split()[0]).read_bytes()
    assert archive.startswith(b"\x1f\x8b") == is_gzip
    assert names_in(archive)[-3:] == ["realms/team.realm", "node.key", "dep2p-backup.json"]
    assert cli("verify", "-", stdin=archive).out == cli("verify").out
    assert cli("restore", "-", "--data-dir", "new", stdin=archive).code == 0
    assert contents(tmp_path / "new")["queues.sqlite-wal"] == contents(data)["queues.sqlite-wal"]


def test_a_cut_or_changed_gzip_stream_is_refused(cli, home, tmp_path):
    write_small_files(home)
    whole = cli("backup", "-").out_bytes
    for content in (whole[:-1], b"", *harmed(whole, Random(1), 15)):
        done = cli("verify", "-", stdin=content)
        if done.code == 0:  # some bits of gzip do not matter, such as the distance of a repeat within a run of zeros
            assert zlib.decompress(content, wbits=31) == gzip.decompress(whole)
        else:
            assert "not a complete" in " ".join(done.err.split())


@pytest.mark.parametrize(("compress", "decoder"), [(lzma.compress, "xz -dc"), (bz2.compress, "bzip2 -dc")])
def test_a_backup_from_another_compressor_is_not_called_damaged(cli, home, compress, decoder):
    write_small_files(home)
    archive = compress(cli("backup", "-", "--no-compress").out_bytes)
    for command in ("verify", "restore"):
        done = cli(command, "-", stdin=archive)
        assert done.code == 1 and decoder in " ".join(done.err.split())


def test_a_small_gzip_stream_fills_neither_memory_nor_disk(cli):
    member = tarfile.TarInfo("a")
    member.size = 2**60
    assert "no room" in cli("restore", "-", stdin=gzip.compress(member.tobuf())).err
    member.type, member.size = tarfile.XHDTYPE, 2**30
    assert "too much data" in " ".join(
        cli("verify", "-", stdin=gzip.compress(member.tobuf() + bytes(2**21))).err.split()
    )


def test_earlier_backups_are_neither_packed_nor_moved_by_a_restore(cli, data):  # noqa: F811
    for folder in ("backups", "old"):
        (data / folder).mkdir()
    (data / "old/notes.txt").write_text("mine")
    first = cli("backup", "-").out_bytes
    earlier = ["backups/a.enc", "monday", "old/b.tar", "old/c", "old/d.sqlite"]
    (data / earlier[0]).write_bytes(b"encrypted")
    for name, words in zip(earlier[1:4], ((), (), ("--compress",)), strict=True):
        assert cli("backup", str(data / name), *words).code == 0
    shutil.copy(data / "queues.sqlite", data / earlier[4])
    assert cli("backup", str(data / "last.tar"), "--json").json["earlier_backups"] == earlier
    assert names_in((data / "last.tar").read_bytes()) == names_in(first)
    (data / "old/notes.txt").write_text("changed")
    aside = Path(cli("restore", str(data / "old/b.tar"), "--yes", "--json").json["replaced"])
    assert all((data / name).exists() for name in earlier)
    assert [(each / "old/notes.txt").read_text() for each in (data, aside)] == ["mine", "changed"]


STOPPED = """
import os, sys
from dep2p.daemon.backup.archive import ArchiveWriter
from dep2p.daemon.backup import verify
from dep2p.cli.main import main

number = int(sys.argv[1])
owner, name = {"backup": (ArchiveWriter, "finish"), "verify": (verify, "verify_files")}[sys.argv[2]]

def stop(first):
    if owner is ArchiveWriter:
        first.sync()
    os.kill(os.getpid(), number)

setattr(owner, name, stop)
main(sys.argv[2:])
"""


@pytest.fixture
def out(data, tmp_path, monkeypatch):  # noqa: F811
    """The folder for the backup and for temporary files."""
    (tmp_path / "out").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "out"))
    return tmp_path / "out"


def has_secret(folder: Path) -> bool:
    return any(b"dep2p-ed25519-seed" in each or b"dep2p-realm" in each for each in contents(folder).values())


@pytest.mark.long_except("15")
@pytest.mark.real
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGKILL])
def test_a_backup_that_is_stopped_after_it_has_written_the_key_leaves_none(cli, out, number):
    done = subprocess.run([sys.executable, "-c", STOPPED, str(number), "backup", out / "b.tar"], check=False)
    assert done.returncode in (128 + number, -number)
    assert not has_secret(out)
    assert number == signal.SIGKILL or not os.listdir(out)
    assert cli("backup", str(out / "b.tar")).code == 0
    assert os.listdir(out) == ["b.tar"]


@pytest.mark.real
def test_a_killed_check_of_a_backup_leaves_no_key(cli, out):
    words = [sys.executable, "-c", STOPPED, str(signal.SIGKILL), "verify", "-"]
    assert subprocess.run(words, input=cli("backup", "-").out_bytes, check=False).returncode == -signal.SIGKILL
    assert contents(out) and not has_secret(out)


@pytest.mark.long
@pytest.mark.real
def test_a_full_disk_or_a_closed_pipe_fails_the_backup_and_leaves_nothing(cli, out):
    size_bytes = len(cli("backup", "-", "--no-compress").out_bytes)

    def limit():
        resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes - 1_000,) * 2)

    backup = [sys.executable, "-u", "-m", "dep2p", "backup"]
    full = subprocess.run([*backup, out / "b.tar"], preexec_fn=limit, capture_output=True, check=False)
    with (out.parent / "redirected").open("wb") as file:
        assert subprocess.run([*backup, "-", "--no-compress"], preexec_fn=limit, stdout=file, check=False).returncode
    assert (out.parent / "redirected").read_bytes() == b""
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        closed = subprocess.run([*backup, "-"], stdout=pipe, stderr=subprocess.PIPE, check=False)
    assert (full.returncode, b"File too large" in full.stderr) == (1, True)
    assert (closed.returncode, b"Broken pipe" in closed.stderr) == (1, True)
    assert b"reads the pipe" in closed.stderr
    assert not os.listdir(out)


def test_a_backup_whose_list_of_files_no_reader_accepts_is_refused(monkeypatch):
    monkeypatch.setattr(archives, "_MANIFEST_BYTES_MAX", 10)
    with pytest.raises(StoreError, match="list of files"):
        archives.ArchiveWriter(io.BytesIO(), compress=False).finish()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_node_with_more_than_ten_thousand_files_is_backed_up_and_restored(cli, data, tmp_path_factory):  # noqa: F811
    (data / "notes").mkdir()
    for number in range(10_001):
        (data / "notes" / str(number)).touch()
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    assert cli("--data-dir", str(data), "backup", str(elsewhere / "node.tar")).code == 0
    assert cli("--data-dir", str(elsewhere / "new"), "restore", str(elsewhere / "node.tar")).code == 0
    assert len(list((elsewhere / "new" / "notes").iterdir())) == 10_001


@pytest.mark.parametrize(("name", "misleads"), [("b.tar.zst", True), ("b.AGE", True), ("b.tgz", False)])
def test_a_name_that_suggests_another_format_gets_a_warning(cli, home, tmp_path, name, misleads):
    write_small_files(home)
    done = cli("backup", str(tmp_path / name))
    assert (done.code, "unencrypted" in done.err) == (0, misleads)


def test_a_restore_keeps_the_old_files_and_does_not_claim_to_be_final(cli, home):
    write_small_files(home)
    refused = cli("restore", "-", stdin=cli("backup", "-").out_bytes)
    assert "--yes" in refused.err and "undone" not in refused.err


@pytest.mark.long
@pytest.mark.real
def test_a_restore_waits_for_a_draining_daemon_and_refuses_a_running_one(tmp_path):
    backup = str(tmp_path / "b.tar")
    with Person(tmp_path, "ann") as ann:
        ann.start()
        ann.run("backup", backup)
        assert "waiting" not in ann.run("restore", backup, "--yes", expect=6).stderr
        with Client(data_dir=ann.directory) as client:
            client.admin.drain()
        restoring = ann.background("restore", backup, "--yes")
        ann.kill(signal.SIGTERM)
        assert "restored" in finish(restoring)[1]
