"""Many files at once on a slow link, files that change between attempts, and the names that people give them."""

import hashlib
import json
import os

import pytest
import trio

from dep2p import FileTransfer, FileTransferError
from dep2p.base.system.locks import lock_file
from dep2p.calls.files.parts import unfinished
from tests.calls.files.world import MIB


@pytest.mark.parametrize(("size_bytes", "bytes_per_s"), [(3 * MIB, 400_000), (MIB, 40_000)])
async def test_files_wait_for_their_turn_while_others_move(opened, autojump_clock, caplog, size_bytes, bytes_per_s):
    """The smaller files fit into the buffers, so that only the node sees them move."""
    async with opened() as world:
        world.network.bytes_per_s = bytes_per_s
        paths = [world.file(size_bytes, f"shard-{number}") for number in range(9)]
        await world.send_during(trio.lowlevel.checkpoint, *paths, timeout_s=15)
        world.assert_arrived_once(*paths)
    assert "not received" not in caplog.text


async def test_waiting_files_outlast_an_outage_too(opened, autojump_clock):
    async with opened() as world:
        world.network.latency_s = 0.1  # most files are then between their first round trips
        paths = [world.file(1_000, f"{number}.jpg") for number in range(20)]
        await world.send_during(lambda: world.outage(20), *paths, after_s=1.5)
        world.assert_arrived_once(*paths)


async def test_a_waiting_file_fails_as_busy_when_nothing_moves(opened, autojump_clock):
    async with opened() as world, trio.open_nursery() as nursery:
        for number in range(4):
            nursery.start_soon(world.send, world.file(5 * MIB, f"shard-{number}"))
        await trio.sleep(1)
        (error,) = await world.send_during(lambda: world.outage(30), world.file(1, "fifth"), after_s=12, timeout_s=10)
        assert isinstance(error, FileTransferError) and error.reason == "busy" and 21 <= world.took_s <= 24
        nursery.cancel_scope.cancel()


async def test_a_transfer_whose_part_is_busy_after_an_interruption_continues_as_one(opened, autojump_clock):
    async def overlap():
        await world.cut()
        await trio.sleep(0.01)
        (part,) = world.inbox.glob(".*.part")
        with part.open() as file:  # as an earlier receiving program that is slow to end
            lock_file(file.fileno(), wait=False)
            await trio.sleep(10)

    async with opened() as world:
        (sent,) = await world.send_during(overlap, path := world.file(6 * MIB))
        assert sent.started_at_bytes == 0 and world.arrived[0].started_at_bytes > 0
        world.assert_arrived_once(path)


async def test_a_missing_file_does_not_wait_for_a_turn(opened, autojump_clock):
    async with opened() as world, trio.open_nursery() as nursery:
        for number in range(4):
            nursery.start_soon(world.send, world.file(MIB, f"shard-{number}"))
        await trio.sleep(1)
        (error,) = await world.send_during(trio.lowlevel.checkpoint, world.folder / "missing")
        assert isinstance(error, FileNotFoundError) and world.took_s == 0


@pytest.mark.parametrize(("size_bytes", "resumes"), [(6 * MIB, True), (1_000, False)])
async def test_a_file_that_changed_its_size_leaves_no_part_behind(opened, autojump_clock, size_bytes, resumes):
    async with opened() as world:
        for cut_bytes in (4 * MIB, 5 * MIB):
            with trio.move_on_after(3):
                await world.send(world.file(cut_bytes))
            await trio.sleep(5)
            assert [each.size_bytes for each in unfinished(world.inbox)] == [cut_bytes]
        path = world.file(size_bytes)
        (sent,) = await world.send_during(trio.lowlevel.checkpoint, path)
        assert (sent.started_at_bytes > MIB) == resumes
        world.assert_arrived_once(path)


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize(
    ("more_bytes", "later_s"), [(0, 10), (0, -10), (1, 0)], ids=["same size", "same size and older", "same time"]
)
async def test_a_file_that_is_rewritten_while_it_is_sent_does_not_arrive(
    opened, autojump_clock, more_bytes, later_s, is_interrupted
):
    async with opened() as world:
        path = world.file(12 * MIB)
        os.utime(path, (1_000, 1_000))

        async def rewrite():
            path.write_bytes(bytes(12 * MIB + more_bytes))
            os.utime(path, (1_000, 1_000 + later_s))
            if is_interrupted:
                await world.cut()

        (error,) = await world.send_during(rewrite, path)
        assert isinstance(error, FileTransferError) and error.reason == "changed"
        assert not world.arrived and not (world.inbox / path.name).exists()


@pytest.mark.parametrize("overwrite", [False, True])
async def test_two_files_of_one_name_at_once_do_not_mix(opened, autojump_clock, overwrite):
    async with opened(overwrite=overwrite) as world:
        small, large = world.file(MIB, folder="a"), world.file(3 * MIB, folder="b")
        first, second = await world.send_during(trio.lowlevel.checkpoint, small, large)
    assert isinstance(first, FileTransfer)
    assert isinstance(second, FileTransfer) if overwrite else second.reason == "exists"
    assert [each.read_bytes() for each in world.inbox.iterdir()] == [(large if overwrite else small).read_bytes()]


async def test_a_part_of_release_0_8_is_resumed_and_foreign_files_stay(opened, autojump_clock):
    async with opened() as world:
        path, ann = world.file(MIB), world.ids["ann"]
        key = hashlib.sha256(f"{ann}\0video.mkv\0{MIB}".encode()).hexdigest()[:16]
        part = world.inbox / f".dep2p-{key}.part"
        part.write_bytes(path.read_bytes()[:300_000])
        note = {"peer": ann, "name": "video.mkv", "size_bytes": MIB, "part": part.name, "started_s": 1}
        part.with_suffix(".json").write_text(json.dumps(note))
        (world.inbox / "precious").write_text("mine")
        (world.inbox / ".dep2p-planted.json").write_text(json.dumps(note | {"size_bytes": 7, "part": "precious"}))
        os.mkfifo(world.inbox / ".dep2p-fifo.json")
        assert (await world.send(path)).started_at_bytes == 300_000
    names = {each.name for each in world.inbox.iterdir()}
    assert names == {"video.mkv", "precious", ".dep2p-planted.json", ".dep2p-fifo.json"}


async def test_a_file_keeps_the_name_that_its_system_wrote(opened, autojump_clock):
    async with opened() as world:
        path = world.file(10, "Screenshot at 9.41.07\u202fAM.png")
        await world.send_during(trio.lowlevel.checkpoint, path)
        world.assert_arrived_once(path)


async def test_a_name_that_the_receiver_s_locale_cannot_write_is_refused(opened, autojump_clock, monkeypatch):
    async with opened() as world:
        path = world.file(10, "会議.txt")
        monkeypatch.setattr(os, "fsencode", lambda name: os.fspath(name).encode("ascii"))
        error = await world.send(path)
        monkeypatch.undo()
        assert error.reason == "bad_name" and "PYTHONUTF8=1" in str(error)
