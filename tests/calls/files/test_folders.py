"""A folder arrives with its layout, only its changes travel again, and a bad entry stops no other."""

import errno
import hashlib
import os
import pickle
import random
import shutil
import socket
from contextlib import chdir
from types import SimpleNamespace

import pytest
import trio

from dep2p import FileTransferError, FolderTotals, RequestTimeoutError, StreamClosedError
from dep2p.calls.files.folders import pages, source, store
from dep2p.calls.files.partial_file import SourceFile
from dep2p.protocols.messaging.folder_transfer import EndRecord
from tests.calls.files.folders import (
    assert_arrived_once,
    content_of,
    files_of,
    hidden,
    reasons,
    scans,
    written,
    yielded,
)
from tests.calls.files.world import MIB, opened_world
from tests.storage.power_loss import watching

ODD = (
    "a b",
    ".git",
    "..a",
    "-rf",
    "é",
    "e\u0301",
    "É",
    "日本語",
    "*",
    "a:b",
    "\"'$(x)",
    "x" * 255,
    "🙂",
    "CON",
    "a.",
    "%s",
)


@pytest.fixture
def short_pages(monkeypatch):
    monkeypatch.setattr(pages, "PAGE_ENTRIES_MAX", 7)


def random_tree(chance, depth=0):
    tree = {}
    for name in chance.sample(ODD, chance.randrange(0 if depth else 4, 7)):
        if depth < 3 and chance.random() < 0.35:
            tree |= {name: None} | {f"{name}/{path}": each for path, each in random_tree(chance, depth + 1).items()}
        else:
            tree[name] = chance.randbytes(chance.choices((0, 1, 999, 262_144, MIB + 1), (5, 5, 20, 1, 1))[0])
    return tree


@pytest.mark.parametrize("seed", range(4))
async def test_random_trees_with_odd_names_arrive_and_follow_their_changes(opened, autojump_clock, short_pages, seed):
    chance = random.Random(f"{seed} {os.environ.get('DEP2P_TEST_SEED')}")
    async with opened(overwrite=True) as world:
        folder = written(world.folder / "scans", random_tree(chance) | {"one": 1})
        first, names = await world.send(folder), files_of(folder)
        assert first.folder == FolderTotals(len(names), len(names), 0, 0)
        assert first.size_bytes == first.done_bytes == sum(len(each or b"") for each in content_of(folder).values())
        await trio.sleep(1)
        assert all(each.sha256 == hashlib.sha256(each.path.read_bytes()).hexdigest() for each in world.arrived)
        await assert_arrived_once(world, folder)
        changed = [*chance.sample(names, len(names) // 3), "new/file"]
        written(folder, {name: chance.randbytes(chance.choice((999, 1_000))) for name in changed})
        for name in changed:
            os.utime(folder / name, (5, 5))
        second = await world.send(folder)
        assert second.folder == FolderTotals(len(names) + 1, len(changed), len(names) + 1 - len(changed), 0)
        assert content_of(world.inbox / "scans") == content_of(folder) and await yielded(world) == sorted(changed)


async def test_the_progress_counts_files_and_bytes_on_both_sides(opened, autojump_clock):
    theirs = []
    async with opened(progress=theirs.append) as world:
        await world.send(scans(world, 30, 50_000))
        for steps in world.steps, theirs:
            counts = [(each.folder.sent_files, each.done_bytes) for each in steps]
            assert counts == sorted(counts) and counts[0] == (0, 0) and counts[-1] == (30, 1_500_000)
            assert len(set(counts)) > 4 and {(each.folder.files, each.size_bytes) for each in steps} == {counts[-1]}


async def test_an_empty_folder_and_the_current_one_arrive_under_their_names(opened, autojump_clock):
    async with opened() as world:
        with chdir(written(world.folder / "scans", {})):
            assert (await world.send(".")).folder == FolderTotals(0, 0, 0, 0)
        await assert_arrived_once(world, world.folder / "scans")


async def test_an_empty_path_does_not_send_the_current_directory(opened, autojump_clock):
    async with opened() as world:
        with chdir(written(world.folder / "home", {".ssh/key": 32})):
            error = await world.send("")
        assert isinstance(error, ValueError) and "is empty" in str(error)
        assert not (world.inbox / "home").exists()


async def test_a_file_with_only_a_new_time_is_compared_once_and_not_sent(opened, autojump_clock, monkeypatch):
    async with opened() as world:
        await world.send(folder := scans(world))
        await yielded(world)
        os.utime(folder / "plate1/1.png", (5, 5))
        assert (await world.send(folder)).folder == FolderTotals(30, 0, 30, 0)
        monkeypatch.delattr(SourceFile, "seek_hashed")
        assert (await world.send(folder)).started_at_bytes == 30_000 and await yielded(world) == []


async def test_a_changed_file_needs_the_receivers_consent(opened, autojump_clock):
    async with opened() as world:
        await world.send(folder := scans(world))
        before = content_of(world.inbox / "scans")
        written(folder, {"plate0/0.png": b"longer" * 500, "plate0/1.png": bytes(1_000), "new": b"new"})
        os.utime(folder / "plate0/1.png", (5, 5))
        error = await world.send(folder)
        assert reasons(error) == {"plate0/0.png": "exists", "plate0/1.png": "exists"}
        assert "plate0/1.png: a different file" in str(error)
        assert pickle.loads(pickle.dumps(error)).skipped == error.skipped
        assert content_of(world.inbox / "scans") == before | {"new": b"new"}


async def test_bad_entries_are_named_and_the_rest_arrives(opened, autojump_clock, monkeypatch):
    real_open, real_read, real_list = os.open, SourceFile.read_batch, os.scandir

    def denying(real):
        def call(path, *arguments, **options):
            if str(path).endswith(("scans/private", "scans/closed")):
                raise PermissionError(errno.EACCES, "Permission denied")
            return real(path, *arguments, **options)

        return call

    def read_and_change(self, left):
        if self.path.name in ("grows", "shrinks"):
            os.truncate(self.path, 5_000 if self.path.name == "grows" else 5)
        return real_read(self, left)

    async with opened(file_bytes_max=10_000) as world:
        good = content_of(folder := scans(world, closed=None))
        bad = {"a\nb/c": 1, ".DEP2P-x": 1, os.fsdecode(b"\xff"): 1, "private": 1, "grows": 99, "shrinks": 99}
        written(folder, bad | {"closed/file": 1, "large": 10_001})
        (folder / "link").symlink_to("../inbox")
        os.mkfifo(folder / "pipe")
        with socket.socket(socket.AF_UNIX) as server, chdir(folder):
            server.bind("socket")
        with monkeypatch.context() as patch:
            patch.setattr(os, "open", denying(real_open))
            patch.setattr(os, "scandir", denying(real_list))
            patch.setattr(SourceFile, "read_batch", read_and_change)
            error = await world.send(folder)
        assert reasons(error) == {
            **dict.fromkeys(("a\nb", ".DEP2P-x", os.fsdecode(b"\xff")), "bad_name"),
            **dict.fromkeys(("link", "pipe", "socket"), "not_a_file"),
            **dict.fromkeys(("private", "closed"), "unreadable"),
            **dict.fromkeys(("grows", "shrinks"), "changed"),
            "large": "refused",
        }
        assert str(error).encode() and content_of(world.inbox / "scans") == good
        assert len(await yielded(world)) == 30 and hidden(world.inbox) == [".folder"]


async def test_the_limits_of_depth_and_entries(opened, autojump_clock, monkeypatch):
    async with opened() as world:
        folder = written(world.folder / "scans", {"d/" * 63 + "deepest": 1, "d/" * 64 + "beyond": 1})
        assert reasons(await world.send(folder)) == {"d/" * 64 + "beyond": "bad_name"}
        assert await yielded(world) == ["d/" * 63 + "deepest"]
        monkeypatch.setattr(pages, "FOLDER_ENTRIES_MAX", 3)
        assert (await world.send(written(world.folder / "many", dict.fromkeys("abcd", 1)))).reason == "too_large"
        assert not (world.inbox / "many").exists()


async def test_a_file_that_is_saved_after_its_listing_is_sent_and_a_link_in_its_place_is_not(
    opened, autojump_clock, monkeypatch
):
    real = pages.FolderPages.data

    def change_first(self, *wanted):
        written(world.folder, {"secret/0.png": b"secret", "draft": b"saved"})
        (world.folder / "draft").rename(folder / "plate0/0.png")
        shutil.rmtree(folder / "plate1")
        (folder / "plate1").symlink_to(world.folder / "secret")
        return real(self, *wanted)

    monkeypatch.setattr(pages.FolderPages, "data", change_first)
    async with opened() as world:
        folder = scans(world, 11)
        assert reasons(await world.send(folder)) == {"plate1/0.png": "changed"}
        assert (world.inbox / "scans/plate0/0.png").read_bytes() == b"saved"
        assert not (world.inbox / "scans/plate1/0.png").exists()


@pytest.mark.parametrize("size_bytes", [10, MIB + 1])
async def test_a_file_with_a_wrong_checksum_gets_no_name(opened, autojump_clock, monkeypatch, size_bytes):
    monkeypatch.setattr(source, "EndRecord", lambda _digest: EndRecord(bytes(32)))
    async with opened() as world:
        assert reasons(await world.send(scans(world, 1, size_bytes))) == {"plate0/0.png": "checksum"}
        assert files_of(world.inbox / "scans") == []


@pytest.mark.parametrize("fault", ["cut", "outage", "receiver", "sender"])
async def test_an_interrupted_folder_resumes_and_yields_each_file_once(opened, autojump_clock, short_pages, fault):
    async def restart():
        await world.stop("receiving")
        await trio.sleep(3)
        await world.receive()

    async with opened() as world:
        folder = scans(world, 30, 50_000, video=6 * MIB)
        if fault == "sender":
            with trio.move_on_after(12):
                await world.send(folder)
            await trio.sleep(2)
            sent = await world.send(folder)
            assert sent.started_at_bytes > 1_500_000 + MIB
        else:
            faults = {"cut": world.cut, "outage": lambda: world.outage(20), "receiver": restart}

            async def twice():
                await faults[fault]()
                await trio.sleep(8)
                await faults[fault]()

            (sent,) = await world.send_during(twice, folder, after_s=2)
            assert sent.folder == FolderTotals(31, 31, 0, 0) and sent.started_at_bytes > 0
        await assert_arrived_once(world, folder)


async def test_a_receiver_that_is_gone_or_frozen_is_reported(opened, autojump_clock, monkeypatch):
    async with opened() as world:
        folder = scans(world, 30, 100_000)
        (error,) = await world.send_during(lambda: world.stop("receiving"), folder, timeout_s=5)
        assert isinstance(error, StreamClosedError)
        monkeypatch.setattr("dep2p.calls.files.receiving.FolderReception.run", lambda *_: trio.Event().wait())
        await world.receive()
        with trio.fail_after(20):
            assert isinstance(await world.send(folder, timeout_s=5), RequestTimeoutError)


async def test_a_folder_moves_from_a_relay_to_a_direct_path(opened, autojump_clock):
    async with opened() as world:
        world.mark_as_relayed()
        opening, opened_at = world.ann.stream, []
        world.ann.stream = lambda *given, **options: opened_at.append(trio.current_time()) or opening(*given, **options)
        folder = scans(world, 100, 100_000)
        (sent,) = await world.send_during(world.open_direct_path, folder)
        assert sent.folder == FolderTotals(100, 100, 0, 0) and len(opened_at) == 3
        await assert_arrived_once(world, folder)


async def test_two_members_fill_one_folder_at_once(opened, autojump_clock):
    async with opened() as world:
        mine = scans(world, 20, 50_000)
        other = written(world.folder / "other/scans", {f"plate0/{number}.txt": 50_000 for number in range(20)})
        await world.send_during(lambda: world.members["hub"].send_file(world.ids["bob"], other), mine, after_s=0.1)
        await assert_arrived_once(world, shutil.copytree(other, mine, dirs_exist_ok=True))


async def test_files_without_room_are_refused_before_their_data(opened, autojump_clock, monkeypatch):
    async with opened() as world:
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=25_000))
            error = await world.send(folder := scans(world, 4, 10_000, z=10))
        assert reasons(error) == {"plate0/2.png": "no_space", "plate0/3.png": "no_space"}
        assert (await world.send(folder)).folder == FolderTotals(5, 2, 3, 0)
        await assert_arrived_once(world, folder)


@pytest.mark.parametrize("seed", range(20))
async def test_the_same_call_completes_a_folder_after_a_full_disk(
    tmp_path, autojump_clock, monkeypatch, short_pages, seed
):
    calls_left = [random.Random(seed).randrange(75)]

    def filling(real):
        def call(*arguments, **options):
            calls_left[0] -= 1
            if calls_left[0] < 0:
                raise OSError(errno.ENOSPC, "No space left on device")
            return real(*arguments, **options)

        return call

    async with opened_world(tmp_path, "node") as world:
        folder = scans(world, 20, video=MIB + 1)
        with monkeypatch.context() as patch:
            for name in ("write", "pwrite", "mkdir", "link", "rename", "fsync"):
                patch.setattr(os, name, filling(getattr(os, name)))
            error = await world.send(folder)
        assert isinstance(error, FileTransferError)
        assert {each.reason for each in error.skipped or [error]} == {"no_space"}
        assert content_of(world.inbox / "scans").items() <= content_of(folder).items()
        await trio.sleep(1)
        assert (await world.send(folder)).folder.files == 21
        await assert_arrived_once(world, folder)


async def test_each_file_is_synced_before_its_name_and_each_name_before_the_confirmation(
    opened, autojump_clock, monkeypatch
):
    async with opened() as world:
        folder = scans(world, 12, **{"a/b/empty": None, "video": MIB + 1})
        with watching(world.inbox) as disk:
            await world.send(folder)
            assert disk.unsynced().matching("scans*") == set()
        assert len(disk.renamings) >= 13 and all(each.was_source_synced for each in disk.renamings)


async def test_names_that_an_interrupted_transfer_has_given_are_synced_by_the_next(opened, autojump_clock, monkeypatch):
    async with opened() as world:
        folder = scans(world, 30, 100_000)
        with watching(world.inbox) as disk:
            with trio.move_on_after(5):
                await world.send(folder)
            await trio.sleep(10)
            assert disk.unsynced().matching("scans/plate0/*")
            await world.send(folder)
            assert disk.unsynced().matching("scans*") == set()


async def test_a_small_file_is_not_kept_as_a_part_and_a_large_one_is(opened, autojump_clock):
    async with opened() as world:
        for name, size_bytes in (("small", store.PART_BYTES_MIN), ("large", store.PART_BYTES_MIN + 1)):
            assert ".part" not in hidden(world.inbox)
            with trio.move_on_after(1.8):
                await world.send(written(world.folder / name, {"file": size_bytes}))
            await trio.sleep(10)
        assert ".part" in hidden(world.inbox)
