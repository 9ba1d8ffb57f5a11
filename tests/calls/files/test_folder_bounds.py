"""Nothing of a folder lands outside it, in a directory of the receiving program, or over another file."""

import os
import shutil
from pathlib import Path
from unicodedata import normalize

import pytest
import trio

from dep2p import FileTransferError, FolderTotals
from dep2p.base.system.files import label_of
from dep2p.calls.files.folders import claim, source
from dep2p.calls.files.folders.store import FolderStore
from dep2p.protocols.messaging.folder_transfer import EntryRecord
from tests.calls.files.folders import content_of, files_of, hidden, reasons, scans, written


@pytest.mark.parametrize("is_marked", [False, True])
async def test_a_link_in_the_place_of_the_folder_is_not_followed(opened, autojump_clock, is_marked):
    async with opened(overwrite=True) as world:
        folder, elsewhere = scans(world), written(world.folder / "elsewhere", {})
        if is_marked:
            await world.send(folder)
            shutil.rmtree(world.inbox / "scans")
        (world.inbox / "scans").symlink_to(elsewhere)
        assert (await world.send(folder)).reason == "exists" and content_of(elsewhere) == {}


@pytest.mark.parametrize("is_late", [False, True])
async def test_no_link_or_directory_in_the_folder_is_followed_or_replaced(opened, autojump_clock, monkeypatch, is_late):
    def plant():
        (inside / "plate0").rename(world.folder / "moved")
        (inside / "plate0").symlink_to(elsewhere)
        (inside / "link").symlink_to(elsewhere / "kept")
        (inside / "directory").mkdir()

    async with opened(overwrite=True) as world:
        inside, elsewhere = world.inbox / "scans", written(world.folder / "elsewhere", {"kept": b"kept"})
        await world.send(scans(world, 0, plate0=None))
        if is_late:
            real = FolderStore.place
            monkeypatch.setattr(FolderStore, "place", lambda self, files: plant() or real(self, files))
        else:
            plant()
        error = await world.send(scans(world, 1, link=1, directory=1, good=1))
        assert reasons(error) == dict.fromkeys(("plate0/0.png" if is_late else "plate0", "link", "directory"), "exists")
        assert content_of(elsewhere) == {"kept": b"kept"} and content_of(world.folder / "moved") == {}
        assert (inside / "good").exists() and (inside / "link").is_symlink()


async def test_a_name_that_is_taken_during_the_transfer_is_not_overwritten(opened, autojump_clock, monkeypatch):
    real = FolderStore.place
    monkeypatch.setattr(
        FolderStore, "place", lambda self, files: written(world.inbox, {"scans/a": b"mine"}) and real(self, files)
    )
    async with opened() as world:
        assert reasons(await world.send(scans(world, 0, a=5))) == {"a": "exists"}
        await trio.sleep(1)
        assert (world.inbox / "scans/a").read_bytes() == b"mine" and not world.arrived


async def test_a_folder_that_the_program_moves_away_gets_no_further_file(opened, autojump_clock):
    async def move():
        (world.inbox / "scans").rename(world.inbox / "done")
        seen.extend(files_of(world.inbox / "done"))

    seen = []
    async with opened() as world:
        (error,) = await world.send_during(move, scans(world, 30, 100_000))
        assert isinstance(error, FileTransferError) and "has moved scans" in str(error)
        assert files_of(world.inbox / "done") == seen != []
        assert (await world.send(world.folder / "scans")).folder == FolderTotals(30, 30, 0, 0)


async def test_the_programs_own_directory_stays_closed(opened, autojump_clock):
    async with opened(overwrite=True) as world:
        written(world.inbox, {"scans": None})
        error = await world.send(scans(world))
        assert error.reason == "exists" and "no transfer has created it" in str(error)
        assert content_of(world.inbox) == {"scans": None}


async def test_a_directory_that_the_program_makes_in_the_place_of_a_received_one_stays_closed(opened, autojump_clock):
    async with opened(overwrite=True) as world:
        await world.send(folder := scans(world))
        descriptor = os.open(world.inbox / "scans", os.O_RDONLY)
        label = label_of(descriptor)
        os.close(descriptor)
        if label is None:
            pytest.skip("this file system has no extended attributes")
        shutil.rmtree(world.inbox / "scans")
        (world.inbox / "scans").mkdir()
        assert (await world.send(folder)).reason == "exists" and content_of(world.inbox / "scans") == {}


@pytest.mark.parametrize("is_restored", [False, True])
async def test_without_extended_attributes_the_time_of_creation_tells_the_directories_apart(
    opened, autojump_clock, monkeypatch, is_restored
):
    created_s = {"mark": 1.0, "directory": 2.0}  # Linux does not give Python these times
    monkeypatch.setattr(claim, "set_label", lambda *_: None)
    monkeypatch.setattr(
        claim, "creation_time_of", lambda file: created_s["directory" if os.path.isdir(file) else "mark"]
    )
    async with opened() as world:
        folder = scans(world)
        for sent in (30, 0):
            assert (await world.send(folder)).folder.sent_files == sent
        shutil.rmtree(world.inbox / "scans")
        (world.inbox / "scans").mkdir()
        created_s |= {"directory": 4.0, "mark": 3.0 if is_restored else 1.0}
        outcome = await world.send(folder)
        assert outcome.folder.sent_files == 30 if is_restored else outcome.reason == "exists"
        assert bool(content_of(world.inbox / "scans")) is is_restored


@pytest.mark.parametrize("copy", [shutil.copy2, shutil.copyfile])
async def test_a_restored_inbox_takes_its_folder_again(opened, autojump_clock, monkeypatch, copy):
    async with opened() as world:
        await world.send(folder := scans(world))
        await world.stop("receiving")
        if copy is shutil.copyfile:
            monkeypatch.setattr(shutil, "copystat", lambda *_: None)
        shutil.copytree(world.inbox.rename(world.folder / "backup"), world.inbox, copy_function=copy)
        await trio.sleep(1)
        await world.receive()
        assert (await world.send(folder)).folder == FolderTotals(30, 0, 30, 0)


async def test_a_mark_of_a_later_release_is_left_alone(opened, autojump_clock):
    async with opened() as world:
        await world.send(folder := scans(world))
        (mark,) = world.inbox.glob(".dep2p-*.folder")
        mark.write_text("dep2p-folder-v2\n")
        assert "newer dep2p" in str(await world.send(folder)) and mark.read_text() == "dep2p-folder-v2\n"


@pytest.mark.parametrize("path", ["../out", "a/../../out", "/out", "", "a//b", ".", ".dep2p-x.part", "a\\b", "a\0"])
async def test_the_receiver_checks_each_path_itself(opened, autojump_clock, monkeypatch, path):
    def entry(name, *rest):
        return EntryRecord(path if name == "bad" else name, *rest)

    monkeypatch.setattr(source, "EntryRecord", entry)
    async with opened(overwrite=True) as world:
        assert reasons(await world.send(scans(world, 0, bad=1, good=b"1"))) == {path: "bad_name"}
        await trio.sleep(1)
        assert content_of(world.inbox / "scans") == {"good": b"1"} and hidden(world.inbox) == [".folder"]
        assert len(os.listdir(world.inbox)) == 2


def confuse_names(monkeypatch):
    """Make the calls in an open directory ignore case and Unicode form, as the disk of a Mac does."""

    def stored(name, directory):
        if directory is None:
            return name
        key = normalize("NFC", os.fsdecode(name)).casefold()
        return next((each for each in os.listdir(directory) if normalize("NFC", each).casefold() == key), name)

    def one(real):
        return lambda name, *rest, **given: real(stored(name, given.get("dir_fd")), *rest, **given)

    def two(real):
        return lambda old, new, **given: real(old, stored(new, given.get("dst_dir_fd")), **given)

    for wrap, names in ((one, ("stat", "open", "mkdir")), (two, ("link", "rename", "replace"))):
        for name in names:
            monkeypatch.setattr(os, name, wrap(getattr(os, name)))


@pytest.mark.parametrize("overwrite", [False, True])
async def test_names_that_the_disk_cannot_tell_apart_are_not_mixed(opened, autojump_clock, monkeypatch, overwrite):
    first = {"A.txt": b"1", "e\u0301": b"2", "Dir": None, "Dir/one": b"3"}
    async with opened(overwrite=overwrite) as world:
        folder = written(world.folder / "scans", first | {"a.txt": b"4", "é": b"5", "dir/two": b"6"})
        for path in Path(folder).rglob("*"):  # noqa: ASYNC240
            os.utime(path, (5, 5))
        confuse_names(monkeypatch)
        for _ in range(2):
            assert reasons(await world.send(folder)) == dict.fromkeys(("a.txt", "é", "dir"), "bad_name")
            assert content_of(world.inbox / "scans") == first
