"""Each confirmed file reaches a loop, in this run or the next, whatever the inbox's size and owner."""

import errno
import os
import shutil
from contextlib import suppress

import pytest
import trio

from dep2p import FileTransfer
from dep2p.base.system.locks import lock_file
from dep2p.calls.files import backlog, unread_lists
from dep2p.calls.files.backlog import FileBacklog
from dep2p.calls.files.parts import is_own_part

NAMES = [f"scan-{number}.tif" for number in range(4)]


def receiving(world, folder="scans", **options):
    return world.members["bob"].receive_files(world.folder / folder, name="scans", free_bytes_min=0, **options)


async def send(world, names=NAMES, size_bytes=10):
    for name in names:
        assert isinstance(await world.send(world.file(size_bytes, name), name="scans"), FileTransfer)


async def yielded(files):
    names = []
    with trio.move_on_after(12):
        async for file in files:
            names.append(file.path.name)
    return names


async def next_run(world, folder="scans", **options):
    await trio.sleep(1)
    async with receiving(world, folder, **options) as files:
        return await yielded(files)


@pytest.mark.parametrize("taken", [0, 1, 2])
async def test_the_next_run_yields_the_unfinished_files_once_and_in_order(opened, autojump_clock, monkeypatch, taken):
    monkeypatch.setattr(backlog, "_LIST_BYTES", 300)
    async with opened() as world:
        with suppress(KeyError):
            async with receiving(world) as files:
                await send(world)
                for _ in range(taken):
                    await anext(files)
                shutil.copytree(world.folder / "scans", world.folder / "killed")  # what a kill would leave
                raise KeyError
        assert await next_run(world, sender=world.ids["hub"]) == []
        for folder in ("scans", "killed"):
            assert await next_run(world, folder) == NAMES[max(0, taken - 1) :]
            assert sorted(os.listdir(world.folder / folder)) == NAMES


async def test_a_moved_or_changed_file_is_left_out_and_one_sent_again_is_not(opened, autojump_clock, caplog):
    async with opened() as world:
        async with receiving(world) as files:
            await send(world, [*NAMES, NAMES[0]])
            await anext(files)
        assert "wait for the next receive_files: 4" in caplog.text
        (world.folder / "scans" / NAMES[1]).unlink()
        (world.folder / "scans" / NAMES[2]).write_text("other")
        assert await next_run(world) == [NAMES[3], NAMES[0]]
        assert f"{NAMES[2]} has changed" in caplog.text


async def test_a_receiver_gets_the_files_of_an_overlapping_one_only_when_that_ends(opened, autojump_clock):
    async with opened() as world:
        earlier = listed(world.folder / "scans").open()
        lock_file(earlier.fileno(), wait=False)
        async with receiving(world) as files:
            assert await yielded(files) == []
            earlier.close()
            assert await yielded(files) == NAMES


async def test_a_file_that_is_replaced_before_the_loop_gets_it_is_reported(opened, autojump_clock, caplog):
    async with opened() as world, receiving(world, overwrite=True) as files:
        for size_bytes in (1, 2):
            await send(world, ["a"], size_bytes)
            await anext(files)
        assert "was replaced" not in caplog.text
        for size_bytes in (3, 4):
            await send(world, ["a"], size_bytes)
        assert await yielded(files) == ["a", "a"] and caplog.text.count("was replaced") == 1


async def test_a_share_that_sets_the_owner_takes_files_and_keeps_nothing_hidden(opened, autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.calls.files.parts.is_own", lambda _status: False)
    async with opened() as world:
        async with receiving(world):
            await send(world)
        assert sorted(os.listdir(world.folder / "scans")) == NAMES


async def test_a_large_inbox_is_not_listed_for_each_file(opened, autojump_clock, monkeypatch):
    listings = []
    async with opened() as world, receiving(world):
        for number in range(600):
            (world.folder / "scans" / str(number)).touch()
        with monkeypatch.context() as patch:
            for real in (os.listdir, os.scandir):
                patch.setattr(os, real.__name__, lambda path, real=real: listings.append(str(path)) or real(path))
            await send(world)
    assert listings.count(str(world.folder / "scans")) == 1


async def test_a_receiver_that_stops_during_a_file_does_not_warn_of_its_stream(opened, autojump_clock, caplog):
    async with opened() as world:
        await world.send_during(lambda: world.stop("receiving"), world.file(3_000_000), timeout_s=5)
    assert not world.arrived and "was closed during" not in caplog.text


def listed(folder, version=2, states="UUUU"):
    """Write a list of single files as 0.12.0 to 0.16.0 did. In version 1, + is unread, - finished and a space taken."""
    folder.mkdir(exist_ok=True)
    lines = [f"dep2p-unread-v{version}"]
    for state, name in zip(states, NAMES, strict=True):
        (folder / name).touch()
        os.utime(folder / name, ns=(7, 7))
        fields = '"mtime_ns":7,"peer":"peer","size_bytes":0,"started_at_bytes":0,"seconds":0.5,"sha256":""'
        lines.append(f'{state}{{"name":"{name}",{fields}}}')
    path = folder / f".dep2p-0-{unread_lists.key_digest('scans ')}.unread"
    path.write_text("\n".join(lines) + "\n")
    return path


async def inherited(folder):
    heir, names = FileBacklog(folder, "scans "), []
    await heir.inherit()
    with trio.move_on_after(1):
        while True:
            for each in await heir.next_files():
                if heir.take(each):
                    names.append(each.file.path.name)
                    heir.finish(each)
    heir.close()
    return names


@pytest.mark.parametrize(
    ("change", "names", "warning"),
    [
        (lambda text: text[:-9], NAMES[:-1], "damaged line"),
        (lambda text: text.replace(NAMES[0], "../outside"), NAMES[1:], "damaged line"),
        (lambda text: text.replace("-v2", "-v3"), [], "newer dep2p"),
        (lambda text: text.replace("\nU", "\n+", 1), NAMES[1:], "damaged line"),
    ],
    ids=["torn", "path", "newer", "state"],
)
async def test_what_cannot_be_read_of_a_list_is_reported(tmp_path, autojump_clock, caplog, change, names, warning):
    path = listed(tmp_path)
    path.write_text(change(path.read_text()))
    assert await inherited(tmp_path) == names and warning in caplog.text
    assert path.exists() is (warning == "newer dep2p")


def fail(*_arguments):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize(
    ("states", "letters"),
    [("--++", "FFUU"), ("- ++", "FTUU"), ("FT++", "FTUU")],
    ids=["0.12.0", "0.15.0", "half converted"],
)
async def test_a_list_of_version_1_keeps_its_states(tmp_path, autojump_clock, caplog, states, letters):
    path = listed(tmp_path, 1, states)
    assert await inherited(tmp_path) == NAMES[letters.count("F") :] and not path.exists()
    assert ("for the last time" in caplog.text) is ("T" in letters) and "damaged" not in caplog.text


async def test_a_list_of_version_1_is_read_on_a_disk_that_takes_no_write(tmp_path, autojump_clock, monkeypatch):
    listed(tmp_path, 1, "- ++")
    monkeypatch.setattr(unread_lists, "write_at", fail)
    assert await inherited(tmp_path) == NAMES[1:]


async def test_a_file_that_cannot_be_listed_is_not_stored_or_confirmed(opened, autojump_clock, monkeypatch):
    async with opened() as world:
        path = world.file(10)
        with monkeypatch.context() as patch:
            patch.setattr(unread_lists, "write_at", fail)
            assert (await world.send(path)).reason == "no_space"
        assert not (world.inbox / path.name).exists()
        await world.send_during(trio.lowlevel.checkpoint, path)
        world.assert_arrived_once(path)


async def test_single_files_wait_only_for_a_loop_that_is_read(opened, autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.calls.files.arrivals._UNREAD_MAX", 2)
    async with opened() as world, receiving(world) as files:
        await send(world)
        assert (await anext(files)).path.name == NAMES[0]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, world, ["last"])
            await trio.sleep(5)
            assert not (world.folder / "scans/last").exists()
            assert await yielded(files) == [*NAMES[1:], "last"]


async def test_a_program_that_ends_after_one_file_has_confirmed_it(opened, autojump_clock):
    async with opened() as world, trio.open_nursery() as nursery, receiving(world) as files:
        nursery.start_soon(send, world, NAMES[:1])
        await anext(files)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
async def test_the_part_or_list_of_another_user_is_refused(tmp_path, autojump_clock, caplog):
    path = listed(tmp_path)
    os.chown(path, 1, 1)
    with path.open() as file:
        assert not is_own_part(file.fileno(), tmp_path)
    assert await inherited(tmp_path) == [] and "this user has not written it" in caplog.text


async def test_runs_that_each_take_one_file_get_each_file_once(opened, autojump_clock):
    async with opened() as world:
        async with receiving(world) as files:
            await send(world)
            names = [(await anext(files)).path.name]
        await trio.sleep(1)
        async with receiving(world) as files:
            names.append((await anext(files)).path.name)
        assert names + await next_run(world) == NAMES


async def test_a_new_inbox_is_private_and_an_existing_one_keeps_its_mode(opened, autojump_clock):
    async with opened() as world:
        (world.folder / "public").mkdir()
        (world.folder / "public").chmod(0o755)
        for folder, mode in (("scans", 0o700), ("public", 0o755)):
            async with receiving(world, folder):
                assert (world.folder / folder).stat().st_mode & 0o777 == mode


async def test_a_file_that_always_ends_the_program_comes_twice_and_blocks_no_other(opened, autojump_clock, caplog):
    seen = []
    async with opened() as world:
        for run in range(3):
            with suppress(KeyError), trio.move_on_after(12):
                async with receiving(world) as files:
                    await send(world, [] if run else NAMES[:2])
                    async for file in files:
                        seen.append(file.path.name)
                        if file.path.name == NAMES[0]:
                            raise KeyError
        assert seen + await next_run(world) == [NAMES[0], NAMES[0], NAMES[1]]
        assert "for the last time" in caplog.text
