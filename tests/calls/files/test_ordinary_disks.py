"""An inbox works under snapshots by hard links, and on disks without a size or without locks."""

import errno
import fcntl
import os
import shutil
from contextlib import suppress
from types import SimpleNamespace

import pytest
import trio

from dep2p.calls.files.partial_file import PartialFile
from dep2p.calls.files.storing import Declined
from dep2p.protocols.messaging.file_transfer import FileOffer
from tests.calls.files.folders import assert_arrived_once, content_of, scans, written
from tests.calls.files.world import MIB


def snapshot(folder):
    """As `cp -al` does."""
    return shutil.copytree(folder, folder.with_suffix(".monday"), copy_function=os.link)


@pytest.fixture
def no_locks(monkeypatch):
    def refuse(*_arguments):
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    return lambda: monkeypatch.setattr(fcntl, "flock", refuse)


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_snapshot_blocks_no_folder_and_stays_as_it_was(nodes, autojump_clock, is_deleted):
    async with nodes(overwrite=True) as world:
        await world.send(folder := scans(world, 3, 50_000))
        await trio.sleep(1)
        before = content_of(monday := snapshot(world.inbox))
        if is_deleted:
            shutil.rmtree(world.inbox / "scans")
        await world.cost_of(written(folder, {"plate0/0.png": 50_001, "new": 1}))
        assert content_of(world.inbox / "scans") == content_of(folder) and content_of(monday) == before


async def test_a_snapshot_of_an_unfinished_file_is_not_written_to(opened, autojump_clock):
    async with opened() as world:
        with trio.move_on_after(3):
            await world.send(path := world.file(2 * MIB))
        await trio.sleep(10)
        before = content_of(monday := snapshot(world.inbox))
        await world.send_during(trio.lowlevel.checkpoint, path)
        world.assert_arrived_once(path)
        assert content_of(monday) == before != {}


@pytest.mark.parametrize("is_foreign", [False, True])
async def test_a_list_with_a_second_name_is_taken_over_only_if_it_is_a_list(nodes, autojump_clock, is_foreign):
    async with nodes() as world:
        inbox, names = world.folder / "desk", []
        with suppress(KeyError):
            async with world.members["bob"].receive_files(inbox, name="desk", free_bytes_min=0):
                await world.send(world.file(1), name="desk")
                raise KeyError
        (listed,) = snapshot(inbox).glob(".*.entries")
        if is_foreign:
            listed.write_text("my\nprecious\n")
        async with world.members["bob"].receive_files(inbox, name="desk") as files:
            with trio.move_on_after(5):
                names.append((await anext(files)).path.name)
        assert listed.read_text() == "my\nprecious\n" if is_foreign else names == ["video.mkv"]


async def test_a_disk_that_reports_no_size_takes_files(nodes, autojump_clock, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(total=0, free=0))
    async with nodes() as world, world.members["bob"].receive_files(world.folder / "desk", name="desk"):
        await world.cost_of(path := world.file(5), name="desk")
        assert (world.folder / "desk" / path.name).read_bytes() == path.read_bytes()
        monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(total=1, free=0))
        assert (await world.send(world.file(5, "other"), name="desk")).reason == "no_space"


async def test_a_disk_without_links_takes_the_rest_of_a_folder(nodes, autojump_clock, monkeypatch):
    def refuse(*_arguments, **_options):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    async with nodes() as world:
        (scans(world, 1) / "link").symlink_to("plate0")
        monkeypatch.setattr(os, "symlink", refuse)
        assert "link: it is a link, and the receiver's disk has none" in str(await world.send(world.folder / "scans"))
        assert (world.inbox / "scans/plate0/0.png").exists()


async def test_a_disk_without_locks_takes_folders(nodes, autojump_clock, no_locks):
    async with nodes() as world:
        no_locks()
        await world.cost_of(folder := scans(world, 3, video=MIB + 1))
        await assert_arrived_once(world, folder)


def test_without_locks_two_transfers_of_one_file_do_not_mix(tmp_path, no_locks):
    no_locks()
    part = PartialFile.open(tmp_path, "ann", offer := FileOffer("a", 4))
    with pytest.raises(Declined, match="already being received"):
        PartialFile.open(tmp_path, "ann", offer)
    part.write([b"mine"])
    next(tmp_path.glob(".*.part")).write_bytes(b"else")  # a receiver in another process
    with pytest.raises(Declined, match="checksum"):
        part.verify(part.digest())
    part.close()
    PartialFile.open(tmp_path, "ann", offer).close()
