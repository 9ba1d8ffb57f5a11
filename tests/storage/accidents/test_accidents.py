"""Each store of a real daemon meets each accident. No loss is silent, and none spreads."""

import contextlib
import os
import shutil
import sqlite3
import subprocess
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from dep2p.storage.kinds import STORE_KINDS
from dep2p.storage.sqlite.connection import connect
from tests.compatibility.data_directories.daemons import ENVIRONMENT, Refused, two_daemons, until
from tests.compatibility.data_directories.sites import SETTINGS
from tests.storage.accidents.rows import ROWS
from tests.storage.disk_faults_setup import IN_FRONT
from tests.storage.full_disk_setup import fill


def body(row, word):
    return f"{type(row).__name__} message: {word}".encode()


def stop(daemon):
    daemon.process.terminate()
    daemon.process.wait()


def copy(source, target):
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock"), dirs_exist_ok=True)


@pytest.fixture(scope="module")
def states():
    """One data directory: `older` with the early messages, then `killed` and `stopped` with all of them."""
    with two_daemons() as (root, daemon, _):
        (root / "ann").mkdir(mode=0o700)
        (root / "ann/config.toml").write_text(SETTINGS)
        daemon.start().ready().command("realm", "new", "farm")
        for row in ROWS.values():
            row.prepare(daemon)
        for state, words in {"older": ["early"], "killed": ["unlucky", "late"]}.items():
            for row in ROWS.values():
                for word in words:
                    row.put(daemon, body(row, word))
            daemon.kill() if state == "killed" else stop(daemon)
            copy(root / "ann", root / state)
            daemon.start().ready()
        until(lambda: not daemon.call("GET", "/v1/status")["mqtt"].get("problem"), "all stores are open")
        assert not daemon.call("GET", "/v1/status").get("losses")
        until(lambda: count_blocks(root / "ann", root / "glance") >= 2, "the capture is sealed in the background")
        stop(daemon)
        copy(root / "ann", root / "stopped")
        yield root


def count_blocks(folder, scratch):
    """Count in a copy, so as not to disturb the daemon. One that was made during a commit may be unreadable."""
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir()
    try:
        for each in (folder / "queues.sqlite", *folder.glob("queues.sqlite-wal")):
            shutil.copy(each, scratch)
        with contextlib.closing(sqlite3.connect(scratch / "queues.sqlite")) as db:
            return db.execute("select count(*) from block_topics").fetchone()[0]
    except FileNotFoundError, sqlite3.DatabaseError:
        return 0


class Scene:
    def __init__(self, row, daemon, states, monkeypatch):
        self.row, self.daemon, self.states, self.monkeypatch = row, daemon, states, monkeypatch
        self.folder = daemon.root / daemon.name

    def begin(self, state):
        """Return the store's file."""
        copy(self.states / state, self.folder)
        (self.file,) = self.folder.glob(self.row.file)
        return self.file

    def delete(self, suffix):
        for each in self.folder.glob(self.row.file + suffix):
            each.unlink()

    def expect_report(self, field):
        """The store is named in the status, and by `dep2p check`."""

        def is_reported():
            assert self.daemon.process.poll() is None, (self.daemon.root / "ann.log").read_text()
            with contextlib.suppress(OSError):
                return self.file.name in str(self.daemon.call("GET", "/v1/status").get(field))

        until(is_reported, f"the store is among the {field}", 30)
        with pytest.raises(Refused):
            self.daemon.command("check")

    def expect_loss(self):
        self.expect_report("losses")
        assert self.daemon.status_of("/readyz") == 503
        self.daemon.command("losses", "--acknowledge")
        self.daemon.ready()

    def expect(self, *words, row=None, more=()):
        row = row or self.row
        wanted = {*(body(row, each) for each in words), *more}
        with contextlib.closing(row.read(self.daemon)) as bodies:
            while wanted:
                wanted.discard(got := next(bodies))
                assert b"tnlucky" not in got

    def put_new(self):
        self.row.put(self.daemon, body(self.row, "new"))
        return True


def missing(scene):
    scene.begin("stopped")
    scene.delete("*")
    for words in (["verify"], ["backup", "partial.tar"]):
        with pytest.raises(Refused):
            scene.daemon.command(*words)
    scene.daemon.start()
    if scene.row is ROWS["mqtt"]:  # it opens when the node already runs
        scene.expect_loss()
    else:
        assert scene.daemon.process.wait(60)
        scene.daemon.command("verify", "--accept-missing")
        scene.daemon.start().ready()
    scene.row.prepare(scene.daemon)
    scene.put_new()
    scene.expect("new")


def rolled_back(scene):
    file = scene.begin("stopped")
    scene.delete("*")
    for each in (scene.states / "older").glob(scene.row.file + "*"):
        shutil.copy(each, file.parent)
    _goes_on_from_early(scene)


def without_log(scene):
    scene.begin("killed")
    scene.delete("-wal")
    _goes_on_from_early(scene)


def _goes_on_from_early(scene):
    scene.daemon.start()
    scene.expect_loss()
    scene.put_new()
    scene.expect("early", "new")


def flipped_bit(scene):
    file, daemon = scene.begin("stopped"), scene.daemon
    file.write_bytes(file.read_bytes().replace(body(scene.row, "unlucky"), body(scene.row, "tnlucky")))
    with pytest.raises(Refused):
        daemon.command("verify")
    daemon.start()
    if scene.row in (ROWS["queued"], ROWS["captured"]):  # a message is checked when it is read
        daemon.ready()
        scene.expect("early", "late")
        scene.expect_loss()
    else:
        scene.expect_loss()
        scene.expect("early", "late")


def bad_sector(scene, kinds):
    """Overwrite a random sector among the pages of a capture's history. The seed is in the output of a failure."""
    file, daemon = scene.begin("stopped"), scene.daemon
    print("DEP2P_TEST_SEED", seed := os.environ.get("DEP2P_TEST_SEED", "0"))
    with contextlib.closing(connect(file, is_immutable=True)) as db:
        query = "select pgoffset from dbstat where name = ? and pagetype = ?"
        (at,) = Random(seed).choice(db.execute(query, kinds).fetchall())
    with file.open("r+b") as opened:
        opened.seek(at)
        opened.write(b"\xff" * 4_096)
    daemon.start()
    if kinds[0] == "segments":
        scene.expect_loss()
    daemon.ready()
    scene.put_new()
    scene.expect("new")


def full(scene):
    folder, daemon, taken = scene.folder, scene.daemon, []
    folder.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", folder]).returncode:
        pytest.skip("this user cannot mount a tmpfs")
    try:
        scene.begin("stopped")
        daemon.start().ready()
        fill(folder)
        with contextlib.suppress(Refused):
            while True:
                scene.row.put(daemon, large := os.urandom(100_000))
                taken.append(large)
        scene.expect_report("problems")
        assert daemon.status_of("/readyz") == 200, "readers must still find the node"
        for row in ROWS.values():
            scene.expect("early", "late", row=row, more=taken if row is scene.row else ())
        (folder / "other").unlink()

        def is_accepted():
            with contextlib.suppress(Refused):
                return scene.put_new()

        until(is_accepted, "the store accepts messages again")
        scene.expect("new")
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def frozen(scene):
    file, daemon, root = scene.begin("stopped"), scene.daemon, scene.daemon.root
    if not shutil.which("cc"):
        pytest.skip("there is no C compiler")
    compiler = ["cc", "-shared", "-fPIC", f'-DSTORE="{file.name}"', "-o", root / "disk.so", "-xc", "-", "-ldl"]
    subprocess.run(compiler, input=IN_FRONT, text=True, check=True)
    scene.monkeypatch.setitem(ENVIRONMENT, "LD_PRELOAD", str(root / "disk.so"))
    scene.monkeypatch.setitem(ENVIRONMENT, "DISK_TROUBLE", str(root))
    scene.row.put(daemon.start().ready(), body(scene.row, "warm"))
    with ThreadPoolExecutor(1) as beside:
        (root / "frozen").touch()
        try:
            writing = beside.submit(scene.row.put, daemon, body(scene.row, "cold"))
            scene.expect_report("problems")
            assert daemon.status_of("/readyz") == 503
            assert not writing.done() or writing.exception(), "it was acknowledged"
        finally:
            (root / "frozen").unlink()
    daemon.ready()
    scene.put_new()
    scene.expect("early", "late", "new")


ACCIDENTS = (missing, rolled_back, without_log, flipped_bit, full, frozen)
IN_EVERY_RUN = {("mqtt", missing), ("reliable", rolled_back), ("retained", flipped_bit), ("retained", full)}


@pytest.mark.real
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("name", "accident"),
    [
        pytest.param(name, accident, marks=() if (name, accident) in IN_EVERY_RUN else pytest.mark.long)
        for name in ROWS
        for accident in ACCIDENTS
    ],
)
def test_a_store_survives_an_accident(states, monkeypatch, name, accident):
    with two_daemons() as (_root, daemon, _):
        accident(Scene(ROWS[name], daemon, states, monkeypatch))


@pytest.mark.real
@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "kinds", [("segments", "overflow"), ("segments", "leaf"), ("block_topics", "leaf"), ("index_pages", "leaf")]
)
def test_a_capture_survives_a_bad_sector(states, monkeypatch, kinds):
    with two_daemons() as (_root, daemon, _):
        bad_sector(Scene(ROWS["captured"], daemon, states, monkeypatch), kinds)


@pytest.mark.real
def test_the_capture_of_the_scenes_has_blocks(states):
    with contextlib.closing(connect(states / "stopped/queues.sqlite", is_immutable=True)) as db:
        assert db.execute("select count(*) from block_topics").fetchone()[0] >= 2


def test_every_store_has_a_row():
    assert {kind.file for kind in STORE_KINDS} == {row.file for row in ROWS.values()}


@pytest.mark.real
def test_every_sqlite_file_but_the_cache_of_peers_is_a_listed_store(states):
    folder = states / "stopped"
    listed = {each for kind in STORE_KINDS for each in folder.glob(kind.file)}
    assert set(folder.rglob("*.sqlite")) - {folder / "peers.sqlite"} == listed
