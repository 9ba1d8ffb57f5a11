"""Each stored file of a folder reaches a loop, in this run or the next, and its sender does not wait for that."""

import os
import shutil
from contextlib import suppress

import pytest
import trio

from dep2p.calls.files import backlog, replacing
from tests.calls.files.folders import files_of, hidden, scans


def receiving(world, folder="kept", **options):
    return world.members["bob"].receive_files(world.folder / folder, name="kept", free_bytes_min=0, **options)


async def rest(files):
    names = []
    with trio.move_on_after(12):
        async for file in files:
            names.append("/".join(file.path.parts[-2:]))
    return names


async def next_run(world, folder="kept"):
    await trio.sleep(1)
    async with receiving(world, folder) as files:
        return await rest(files)


async def test_a_sender_does_not_wait_for_the_loop_whose_files_stay_on_disk(opened, autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.calls.files.arrivals._UNREAD_MAX", 2)
    monkeypatch.setattr(backlog, "_READ_BYTES", 1_000)
    monkeypatch.setattr(backlog, "_LIST_BYTES", 2_000)
    real, parsed = backlog.UnreadEntry, []
    monkeypatch.setattr(backlog, "UnreadEntry", lambda *fields: parsed.append(fields) or real(*fields))
    async with opened() as world, receiving(world) as files:
        folder = scans(world, 40, 20_000)
        assert (await world.send(folder, name="kept")).folder.sent_files == 40
        assert len(parsed) < 5 and hidden(world.folder / "kept").count(".entries") > 1
        assert await rest(files) == files_of(folder) and hidden(world.folder / "kept") == [".folder"]


async def test_a_block_without_a_loop_only_stores(opened, autojump_clock):
    async with opened() as world:
        async with receiving(world):
            await world.send(scans(world), name="kept")
        assert await next_run(world) == []


async def test_the_next_run_yields_the_rest_and_a_deadly_file_only_twice(opened, autojump_clock, caplog):
    async with opened() as world:
        names = files_of(folder := scans(world))
        with suppress(KeyError):
            async with receiving(world) as files:
                await world.send(folder, name="kept")
                await anext(files), await anext(files)
                raise KeyError
        assert "wait for the next receive_files: 29" in caplog.text
        await trio.sleep(1)
        with suppress(KeyError):
            async with receiving(world) as files:
                assert (await anext(files)).path.name == "1.png"
                raise KeyError
        assert await next_run(world) == names[2:] and hidden(world.folder / "kept") == [".folder"]


@pytest.mark.parametrize("named", [0, 2, 4])
async def test_a_kill_among_the_renames_hides_and_repeats_no_file(opened, autojump_clock, monkeypatch, named):
    real, calls = replacing.give_name, []

    def give_name(*arguments, **options):
        for is_done in (False, True):
            if len(calls) == named and not (world.folder / "killed").exists():
                shutil.copytree(world.folder / "kept", world.folder / "killed")  # what a kill would leave
            if not is_done:
                calls.append(real(*arguments, **options))

    monkeypatch.setattr(replacing, "give_name", give_name)
    async with opened() as world:
        async with receiving(world):
            await world.send(folder := scans(world, 4), name="kept")
        await trio.sleep(1)
        async with receiving(world, "killed") as files:
            assert (await world.send(folder, name="kept")).folder.unchanged_files == named
            assert await rest(files) == files_of(folder)
        assert hidden(world.folder / "killed") == [".folder"]


async def test_a_moved_or_changed_file_is_left_out_and_one_with_a_new_time_is_not(opened, autojump_clock, caplog):
    async with opened() as world:
        async with receiving(world) as files:
            await world.send(folder := scans(world, 5), name="kept")
            os.utime(folder / "plate0/3.png", (5, 5))
            await world.send(folder, name="kept")
            await anext(files)
        (world.folder / "kept/scans/plate0/1.png").unlink()
        (world.folder / "kept/scans/plate0/2.png").write_bytes(bytes(1_000))
        assert await next_run(world) == ["plate0/3.png", "plate0/4.png"] and "2.png has changed" in caplog.text


@pytest.mark.parametrize(
    ("old", "new", "count", "warning"),
    [("scans/plate0/1.png", "scans/../../1.png", 1, "damaged line"), ("-v2", "-v3", 0, "newer dep2p")],
)
async def test_what_cannot_be_read_of_a_list_is_reported(opened, autojump_clock, caplog, old, new, count, warning):
    async with opened() as world:
        async with receiving(world) as files:
            await world.send(scans(world, 3), name="kept")
            await anext(files)
        (path,) = (world.folder / "kept").glob(".*.entries")
        path.write_text(path.read_text().replace(old, new))
        assert len(await next_run(world)) == count and warning in caplog.text
        assert path.exists() is (warning == "newer dep2p")
