"""A release arrives as it was sent: with its executable bits and its links, and without what its sender leaves out."""

import os
import stat
import struct

import pytest
import trio

from dep2p.calls.files.folders import source
from dep2p.calls.files.folders.exclusions import Exclusions
from dep2p.calls.files.folders.tree import FolderTree
from tests.calls.files.folders import content_of, files_of, reasons, written
from tests.calls.files.world import MIB

ALL_WAYS = pytest.mark.parametrize(("path", "size_bytes"), [("run", 1), ("app/run", 1), ("app/run", MIB + 1)])


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


async def mode_after(world, path, size_bytes, mode):
    (written(world.folder, {path: size_bytes}) / path).chmod(mode)
    await world.cost_of(world.folder / path.partition("/")[0])
    return stat.S_IMODE((world.inbox / path).stat().st_mode)


@ALL_WAYS
async def test_the_executable_bit_travels_and_no_other(nodes, autojump_clock, path, size_bytes):
    async with nodes(overwrite=True) as world:
        assert await mode_after(world, path, size_bytes, 0o6700) == 0o755
        assert await mode_after(world, path, size_bytes + 1, 0o666) == 0o644


@pytest.mark.parametrize("path", ["run", "app/run"])
async def test_a_chmod_alone_travels(nodes, autojump_clock, path):
    async with nodes() as world:
        await mode_after(world, path, 5, 0o644)
        for mode in (0o755, 0o644):
            (world.folder / path).chmod(mode)
            await world.cost_of(world.folder / path.partition("/")[0])
            assert stat.S_IMODE((world.inbox / path).stat().st_mode) == mode


@ALL_WAYS
async def test_a_replaced_file_is_no_more_open_than_before(nodes, autojump_clock, path, size_bytes):
    async with nodes(overwrite=True) as world:
        await mode_after(world, path, size_bytes, 0o644)
        steps = (0o600, 0o644, 0o600), (0o640, 0o755, 0o750), (0o744, 0o755, 0o744), (0o666, 0o644, 0o644)
        for more_bytes, (old, sent, new) in enumerate(steps, 1):
            (world.inbox / path).chmod(old)
            assert await mode_after(world, path, size_bytes + more_bytes, sent) == new


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to any group")
async def test_a_replaced_file_keeps_its_group_and_its_access_list(nodes, autojump_clock):
    entries = (0x01, 6, -1), (0x02, 4, 1), (0x04, 0, -1), (0x10, 4, -1), (0x20, 0, -1)  # user 1 reads, the group not
    access = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)
    async with nodes(overwrite=True) as world:
        await mode_after(world, "run", 1, 0o644)
        os.chown(world.inbox / "run", -1, 1)
        os.setxattr(world.inbox / "run", "system.posix_acl_access", access)
        assert await mode_after(world, "run", 2, 0o644) == 0o640 and (world.inbox / "run").stat().st_gid == 1
        assert os.getxattr(world.inbox / "run", "system.posix_acl_access") == access


@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.parametrize("path", ["app", "app/conf"])
async def test_with_overwrite_a_file_can_become_a_directory(nodes, autojump_clock, path, overwrite):
    async with (
        nodes() as world,
        world.members["bob"].receive_files(
            inbox := world.folder / "shop", name="shop", overwrite=overwrite, free_bytes_min=0
        ) as files,
    ):
        await world.send(written(world.folder, {path: b"a"}) / "app", name="shop")
        (world.folder / path).unlink()
        await world.send(written(world.folder, {f"{path}/main": b"b"}) / "app", name="shop")
        assert (inbox / path).is_dir() is overwrite
        assert (await anext(files)).path.read_bytes() == (b"b" if overwrite else b"a")


async def test_links_that_stay_inside_travel_last_and_can_change(opened, autojump_clock, monkeypatch):
    def make_link(self, place, target, **options):
        assert (inside / place.path.partition("/")[2]).parent.joinpath(target).exists() or target == "none"
        real(self, place, target, **options)

    real = FolderTree.make_link
    monkeypatch.setattr(FolderTree, "make_link", make_link)
    async with opened(overwrite=True) as world:
        app, inside = written(world.folder / "app", {"v1/run": 1, "v2/run": 2, "plain": 3}), world.inbox / "app"
        links = {"current": "v1", "v1/up": "../v2/run", "loop": ".", "broken": "none", "file": "plain", "dir": "v1"}
        for name, target in (links | {"out": "../inbox", "absolute": app / "v1", "trick": "loop/.."}).items():
            (app / name).symlink_to(target)
        assert reasons(await world.send(app)) == dict.fromkeys(("out", "absolute", "trick"), "not_a_file")
        assert {name: os.readlink(inside / name) for name in links} == links and len(os.listdir(inside)) == 8
        for name in ("out", "absolute", "trick", "current", "file", "dir", "plain"):
            (app / name).unlink()
        written(app, {"file": b"file", "dir/new": b"new"})
        for name in ("current", "plain"):
            (app / name).symlink_to("v2")
        assert (await world.send(app)).folder.sent_files == 2
        assert os.readlink(inside / "current") == os.readlink(inside / "plain") == "v2"
        assert not (inside / "file").is_symlink() and sorted(os.listdir(inside / "v1")) == ["run", "up"]


async def test_a_changed_link_needs_the_receivers_consent(nodes, autojump_clock):
    async with nodes() as world:
        (link := written(world.folder / "app", {}) / "current").symlink_to("v1")
        for _ in range(2):
            await world.cost_of(link.parent)
        link.unlink()
        link.symlink_to("v2")
        assert reasons(await world.send(link.parent)) == {"current": "exists"}


@pytest.mark.parametrize("target", ["..", "/tmp", "a/../.."])
async def test_the_receiver_checks_each_link_itself(nodes, autojump_clock, monkeypatch, target):
    monkeypatch.setattr(source, "check_link", lambda _path, target: target)
    async with nodes() as world:
        (written(world.folder / "app", {}) / "link").symlink_to(target)
        assert reasons(await world.send(world.folder / "app")) == {"link": "bad_name"}
        assert content_of(world.inbox / "app") == {}


async def test_what_is_excluded_is_neither_sent_nor_skipped(opened, autojump_clock):
    async with opened() as world:
        app = written(world.folder / "app", {"run": 1, "a/b.log": 1, ".git/bad\n": 1})
        sent = await world.send(app, exclude=["*.log", ".git/"])
        await trio.sleep(1)
        assert sent.folder.files == 1 and files_of(world.inbox / "app") == ["run"]
        assert isinstance(await world.send(app / "a/b.log", exclude="*.log"), ValueError)


@pytest.mark.parametrize(
    ("pattern", "left_out"),
    [
        ("*.log", "x.log a/.y.log"),
        ("cache", "cache/ a/cache a/b/cache/"),
        ("cache/", "cache/ a/b/cache/"),
        ("/cache", "cache/"),
        ("./cache", "cache/"),
        ("app/cache", "cache/"),
        ("*/cache", "a/cache"),
        ("a/**/cache", "a/cache a/b/cache/"),
    ],
)
def test_what_a_pattern_leaves_out(pattern, left_out):
    paths, exclusions = "x.log a/.y.log x.logs cache/ a/cache a/b/cache/".split(), Exclusions(pattern)
    found = [each for each in paths if exclusions.has("app", each.rstrip("/"), is_directory=each.endswith("/"))]
    assert found == left_out.split()


@pytest.mark.parametrize("pattern", ["", "/", "../a", "!keep"])
def test_a_pattern_that_cannot_be_meant_is_refused(pattern):
    with pytest.raises(ValueError, match="cannot exclude"):
        Exclusions([pattern])
