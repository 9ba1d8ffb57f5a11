"""File systems without hard links, modes, owners or sockets, such as exFAT and many SMB shares."""

import errno
import os
import re
import socket
import stat
from contextlib import closing
from pathlib import Path

import pytest

from dep2p import Identity, IdentityError, Node, Realm
from dep2p.base.system.files import sync_directory
from dep2p.calls.state.folders.store import VersionStore
from dep2p.cli import tree
from dep2p.cli.commands.subscribe import write_new
from dep2p.config.loader import load_config
from dep2p.config.target import TargetArguments, find_daemon
from dep2p.daemon.lock import hold_lock, prepare_data_dir
from dep2p.daemon.recorded_start import open_recorded_node, with_usable_socket
from dep2p.testing import MemoryNetwork

ROOT = Path(__file__).parents[1]


@pytest.fixture(params=[errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS], ids=errno.errorcode.get)
def limited(request, tmp_path, monkeypatch):
    def refuse(*_arguments, **_options):
        raise OSError(request.param, os.strerror(request.param))

    def fsync_files(descriptor, fsync=os.fsync):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        fsync(descriptor)

    for name in ("link", "symlink", "chmod", "fchmod", "chown", "posix_fallocate"):
        monkeypatch.setattr(os, name, refuse, raising=False)
    monkeypatch.setattr(os, "fsync", fsync_files)
    monkeypatch.setattr(socket.socket, "bind", refuse)


async def test_a_node_is_started_backed_up_and_restored(limited, tmp_path):
    realm, identity = Realm.generate("team"), Identity.load_or_create(tmp_path / "old/node.key")

    def node_in(name):
        return Node.open(realm, data_dir=tmp_path / name, host=MemoryNetwork().host(identity))

    async with node_in("old") as node:
        await node.queues.create("jobs")
        await node.queues.publish("jobs", b"kept")
    assert tree.run(["backup", str(tmp_path / "b.tar"), "--data-dir", str(tmp_path / "old")]) == 0
    assert tree.run(["restore", str(tmp_path / "b.tar"), "--data-dir", str(tmp_path / "new")]) == 0
    async with node_in("new") as node, node.queues.consume("jobs", "workers") as messages:
        assert (await anext(aiter(messages))).body == b"kept"


def test_a_follower_of_a_folder_refuses_it_before_it_fetches(limited, tmp_path):
    with closing(VersionStore(tmp_path / "signs", "signs", 0)) as store, pytest.raises(OSError, match="no symbolic"):
        list(store.open())


def test_no_file_is_overwritten(limited, tmp_path):
    first = Identity.load_or_create(tmp_path / "node.key")
    with pytest.raises(IdentityError, match="never overwritten"):
        Identity.generate().save(tmp_path / "node.key")
    assert Identity.load(tmp_path / "node.key").peer_id == first.peer_id
    assert [write_new(tmp_path, "m", body).name for body in (b"1", b"2")] == ["m.msg", "m-1.msg"]
    assert sorted(os.listdir(tmp_path)) == ["m-1.msg", "m.msg", "node.key"]


def test_a_directory_that_cannot_be_made_private_is_used_with_a_warning(tmp_path, monkeypatch, caplog):
    tmp_path.chmod(0o755)
    monkeypatch.setattr(os, "chmod", lambda *_arguments: None)
    prepare_data_dir(tmp_path)
    assert "umask=077" in caplog.text


def test_the_socket_moves_to_the_runtime_directory_and_programs_find_it(limited, tmp_path_factory):
    data, runtime = tmp_path_factory.mktemp("d"), tmp_path_factory.mktemp("r")
    config = with_usable_socket(
        load_config(flags={"node.data_dir": str(data)}, environ={"XDG_RUNTIME_DIR": str(runtime)})
    )
    assert config.socket_path.parent == runtime / "dep2p"
    with hold_lock(config.lock_file):
        open_recorded_node(config)
        config.socket_path.touch()
        assert find_daemon(TargetArguments(data_dir=data), {}).socket == config.socket_path


def test_a_failing_disk_is_not_taken_for_a_limited_one(tmp_path, monkeypatch):
    def fail(_descriptor):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="Input/output"):
        sync_directory(tmp_path)


def test_only_modules_with_a_fallback_link_files_or_change_their_mode():
    calls = re.compile(r"os\.(link|symlink)\(|\.(f?chmod|f?chown|hardlink_to|symlink_to|copy2|copymode|copystat)\(")
    files = [path for folder in ("dep2p", "cli") for path in (ROOT / folder).rglob("*.py")]
    using = {path.name for path in files if calls.search(path.read_text()) and "spark_analytics" not in path.parts}
    known = {"files.py", "permissions.py", "replacing.py", "salvage.py", "tree.py", "unfinished.py", "wal.py"}
    assert using == known | {"store.py"}  # a follower of a shared folder refuses such a file system
