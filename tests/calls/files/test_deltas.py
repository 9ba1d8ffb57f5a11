"""Only the changes of a file travel, alone or in a folder, and its old version stays whole until the new one is."""

import errno
import itertools
import os
import random

import pytest
import trio

from dep2p import FileTransfer
from dep2p.calls.files import blocks, filling, steps
from dep2p.calls.files.folders import store
from dep2p.calls.files.folders.pages import FolderPages
from dep2p.daemon.api.link.route_call import RouteCall
from tests.calls.files.folders import hidden, written
from tests.calls.files.world import MIB

BOTH_WAYS = pytest.mark.parametrize("is_alone", [True, False], ids=["alone", "in a folder"])
OLD = random.Random(0).randbytes(2 * MIB)
_times = itertools.count(1_000)


class Table:
    """A file of Ann, and its copy at Bob."""

    def __init__(self, world, is_alone):
        self.path = world.folder / "data/table"
        self.source = self.path if is_alone else self.path.parent
        self.copy = world.inbox / ("table" if is_alone else "data/table")

    def write(self, content):
        written(self.path.parent, {"table": content})
        os.utime(self.path, (0, next(_times)))
        return self.source


def edited(chance, content):
    at, end = sorted(chance.randrange(len(content) + 1) for _ in range(2))
    new = chance.choice((chance.randbytes, bytes))(chance.choice((1, 100, 20_000)))
    return chance.choice(
        (
            (content[:at] + new + content[at + len(new) :], len(new)),  # overwrite
            (content[:at] + new + content[at:], len(new)),  # insert
            (content[:at] + content[end:], 0),  # cut
            (content + new, len(new)),  # append
            (content[end:] + content[at:end] + content[:at], 0),  # reorder
            (content[at:end] + content, 0),  # repeat
        )
    )


@BOTH_WAYS
@pytest.mark.parametrize("seed", range(3))
async def test_randomly_edited_files_arrive_right_and_cost_their_edits(nodes, autojump_clock, is_alone, seed):
    chance = random.Random(f"{seed} {is_alone} {os.environ.get('DEP2P_TEST_SEED')}")
    async with nodes(overwrite=True) as world:
        table, content = Table(world, is_alone), chance.randbytes((30_000, 400_000, 1_500_000)[seed])
        await world.cost_of(table.write(content))
        for _ in range(10):
            content, new_bytes = edited(chance, content)
            cost_bytes = await world.cost_of(table.write(content))
            assert table.copy.read_bytes() == content
            assert cost_bytes < new_bytes + len(content) // 50 + 80_000


@BOTH_WAYS
async def test_an_unchanged_file_does_not_travel_and_a_changed_one_reports_what_it_kept(
    opened, autojump_clock, is_alone
):
    async with opened(overwrite=True) as world:
        table = Table(world, is_alone)
        assert await world.cost_of(table.write(OLD)) < 1.01 * len(OLD)
        before = table.copy.stat().st_ino
        assert await world.cost_of(table.source) < 3_000 and table.copy.stat().st_ino == before
        sent = await world.send(table.write(b"new" + OLD))
        await trio.sleep(1)
        assert 0.99 * len(OLD) < world.arrived[-1].reused_bytes == sent.reused_bytes + sent.started_at_bytes
        assert table.copy.read_bytes() == b"new" + OLD


@BOTH_WAYS
async def test_a_file_that_was_reordered_and_cut_arrives_right(nodes, autojump_clock, is_alone):
    async with nodes(overwrite=True) as world:
        table, new = Table(world, is_alone), OLD[870_400:1_398_101] + OLD[:349_525] + OLD[:100_001]
        await world.send(table.write(OLD))
        assert await world.cost_of(table.write(new)) < 50_000 and table.copy.read_bytes() == new


async def test_a_single_file_that_keeps_its_size_and_time_still_brings_its_change(nodes, autojump_clock):
    async with nodes(overwrite=True) as world:
        table = Table(world, is_alone=True)
        for content in OLD, b"x" + OLD[1:]:
            os.utime(table.write(content), (5, 5))
            cost_bytes = await world.cost_of(table.source)
        assert cost_bytes < 50_000 and table.copy.read_bytes() == content


@BOTH_WAYS
@pytest.mark.parametrize("whose", ["another member's", "the receiver's", "edited"])
async def test_only_the_blocks_of_the_same_sender_are_reused(nodes, autojump_clock, is_alone, whose):
    async with nodes(overwrite=True) as world:
        table = Table(world, is_alone)
        sender = world.members["hub" if whose == "another member's" else "ann"]
        await sender.send_file(world.ids["bob"], table.write(OLD))
        await trio.sleep(1)
        if whose == "the receiver's":
            table.copy.unlink()
        if whose != "another member's":
            table.copy.write_bytes(OLD)
        assert await world.cost_of(table.write(OLD + b"!")) > len(OLD) and table.copy.read_bytes() == OLD + b"!"


@BOTH_WAYS
async def test_an_interrupted_delta_resumes_and_leaves_the_old_file_whole(opened, autojump_clock, is_alone):
    async with opened(overwrite=True) as world:
        table, new = Table(world, is_alone), OLD[:MIB] + random.Random(1).randbytes(3 * MIB) + OLD[MIB:]
        await world.send(table.write(OLD))
        os.link(table.copy, snapshot := world.folder / "snapshot")
        with trio.move_on_after(6):
            await world.send(table.write(new))
        await trio.sleep(20)
        assert table.copy.read_bytes() == OLD
        assert await world.cost_of(table.source) < 2 * MIB
        assert table.copy.read_bytes() == new and snapshot.read_bytes() == OLD and ".part" not in hidden(world.inbox)


@BOTH_WAYS
@pytest.mark.parametrize("damage", [b"", OLD[::-1]], ids=["cut", "rewritten"])
async def test_an_old_version_that_changes_during_a_delta_spoils_no_file(
    nodes, autojump_clock, monkeypatch, is_alone, damage
):
    real = blocks.BlockAssembly.__init__
    async with nodes(overwrite=True) as world:
        table = Table(world, is_alone)
        await world.send(table.write(OLD))
        with monkeypatch.context() as patch:
            patch.setattr(
                blocks.BlockAssembly, "__init__", lambda *given: (table.copy.write_bytes(damage), real(*given))[1]
            )
            error = await world.send(table.write(OLD + b"!"))
        assert (error.skipped or [error])[0].reason == "checksum" and table.copy.read_bytes() == damage
        await world.cost_of(table.source)
        assert table.copy.read_bytes() == OLD + b"!"


async def test_a_file_that_is_saved_after_its_blocks_were_listed_travels_whole(nodes, autojump_clock, monkeypatch):
    real = FolderPages.data
    async with nodes(overwrite=True) as world:
        table = Table(world, is_alone=False)
        await world.send(table.write(OLD))
        monkeypatch.setattr(FolderPages, "data", lambda *given: table.write(b"!" + OLD) and real(*given))
        await world.cost_of(table.write(OLD + b"!"))
        assert table.copy.read_bytes() == b"!" + OLD


async def test_the_changed_files_of_a_page_share_their_round_trips(nodes, autojump_clock):
    async with nodes(overwrite=True) as world:
        files = {str(number): OLD[number : number + 50_000] for number in range(40)}
        await world.send(folder := written(world.folder / "data", files))
        written(folder, files := {name: name.encode() + content for name, content in files.items()})
        world.network.latency_s, began_s = 0.5, trio.current_time()
        assert await world.cost_of(folder) < 300_000 and trio.current_time() - began_s < 8
        assert {each.name: each.read_bytes() for each in (world.inbox / "data").iterdir()} == files


@BOTH_WAYS
async def test_a_slow_disk_at_the_receiver_ends_no_stream(opened, autojump_clock, monkeypatch, caplog, is_alone):
    """It reads and copies the old version for minutes, while the sender has more to send than the windows hold."""

    async def slowly(work):
        result = await run_sync(work)
        await trio.sleep(reads_s.pop() if reads_s else 0)
        return result

    monkeypatch.setattr("dep2p.daemon.api.link.server.RouteCall", lambda *given: RouteCall(*given[:-1], 30))
    monkeypatch.setattr("dep2p.client.progress._INTERVAL_S", 0)
    reads_s, run_sync, read_at = [], steps.run_sync, blocks.read_at
    async with opened(overwrite=True) as world:
        world.network.bytes_per_s = 50_000_000
        table, new = Table(world, is_alone), OLD + random.Random(1).randbytes(7 * MIB)
        await world.send(table.write(OLD))
        monkeypatch.setattr(steps, "STEP_S", 0)
        monkeypatch.setattr(steps, "run_sync", slowly)
        monkeypatch.setattr(blocks, "HASH_CHUNK_BYTES", 100_000)
        for module in (blocks, filling, store):
            monkeypatch.setattr(module, "read_at", lambda *given: reads_s.append(3) or read_at(*given))
        began_s = trio.current_time()
        await world.cost_of(table.write(new), timeout_s=5)
        assert trio.current_time() - began_s > 100 and table.copy.read_bytes() == new
        assert not caplog.records


@BOTH_WAYS
async def test_the_same_call_completes_a_delta_after_a_full_disk_at_each_moment(
    nodes, autojump_clock, monkeypatch, is_alone
):
    def filling(real):
        def call(*arguments, **options):
            if next(calls) >= moment:
                raise OSError(errno.ENOSPC, "No space left on device")
            return real(*arguments, **options)

        return call

    async with nodes(overwrite=True) as world:
        table, old = Table(world, is_alone), OLD[: MIB + 1]
        await world.send(table.write(old))
        for moment in itertools.count():
            new, calls = bytearray(old), itertools.count()
            new[moment::130_000] = bytes(255 - each for each in new[moment::130_000])
            with monkeypatch.context() as patch:
                for name in ("write", "pwrite", "mkdir", "link", "rename", "replace", "fsync", "setxattr"):
                    patch.setattr(os, name, filling(getattr(os, name)))
                outcome = await world.send(table.write(bytes(new)))
            if isinstance(outcome, FileTransfer):
                break
            assert (outcome.skipped or [outcome])[0].reason == "no_space" and table.copy.read_bytes() in (old, new)
            assert await world.cost_of(table.source) < 150_000 and table.copy.read_bytes() == new
            old = bytes(new)
        assert moment >= 20 and table.copy.read_bytes() == new and ".part" not in hidden(world.inbox)
