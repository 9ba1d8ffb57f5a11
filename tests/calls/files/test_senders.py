"""No member replaces another's file unasked, on a disk with extended attributes or without."""

import os

import pytest
import trio

from dep2p import FileTransferError, FolderTotals, MemberTerms, PeerNotFoundError
from dep2p.calls.files import origins
from dep2p.calls.files.partial_file import SourceFile
from tests.calls.files.folders import written

BOTH_WAYS = pytest.mark.parametrize("path", ["scan", "scans/scan"])


@pytest.fixture(params=["attributes", "log"])
def either_disk(request, monkeypatch):
    if request.param == "log":
        monkeypatch.setattr(origins, "set_label", lambda *_: False)


def receiving(world, **options):
    bob = world.members["bob"]
    return bob.receive_files(world.folder / "desk", name="desk", free_bytes_min=0, overwrite=True, **options)


async def send(world, member, path, content, time_ns=5):
    """All files have one time."""
    os.utime(written(world.folder / member, {path: content}) / path, ns=(0, time_ns))
    source = world.folder / member / path.partition("/")[0]
    return await world.members[member].send_file(world.ids["bob"], source, name="desk")


@BOTH_WAYS
async def test_another_members_file_is_replaced_only_once_the_loop_has_finished_it(
    nodes, autojump_clock, either_disk, path
):
    async with nodes() as world, receiving(world) as files:
        await send(world, "ann", path, b"ann's")
        for is_in_work in (False, True):
            if is_in_work:
                assert (await anext(files)).path.read_bytes() == b"ann's"
            with pytest.raises(FileTransferError, match="has not read yet: --by-sender") as raised:
                await send(world, "hub", path, b"hub's")
            assert "--force" not in str(raised.value)
        with trio.move_on_after(1):
            await anext(files)
        await send(world, "hub", path, b"hub's")
        file = await anext(files)
        assert (file.peer, file.path.read_bytes()) == (world.ids["hub"], b"hub's")


@BOTH_WAYS
async def test_the_unread_file_of_an_earlier_run_is_not_replaced_either(nodes, autojump_clock, path):
    async with nodes() as world:
        async with receiving(world) as files:
            await send(world, "ann", "first", b"")
            await send(world, "ann", path, b"ann's")
            await anext(files)
        await trio.sleep(1)
        async with receiving(world):
            with pytest.raises(FileTransferError, match="has not read yet"):
                await send(world, "hub", path, b"hub's")
            await send(world, "ann", path, b"ann's next")


@BOTH_WAYS
async def test_the_refusal_names_the_remedy_for_a_worker_that_has_crashed_and_reads_no_loop(
    nodes, autojump_clock, path
):
    async with nodes() as world:
        with pytest.raises(KeyError):
            async with receiving(world):
                await send(world, "ann", path, b"ann's")
                raise KeyError
        async with receiving(world):
            with pytest.raises(FileTransferError, match="move the file out of its inbox"):
                await send(world, "hub", path, b"hub's")
            (world.folder / "desk" / path).unlink()
            for content in (b"hub's", b"hub's next"):
                await send(world, "hub", path, content)
                assert (world.folder / "desk" / path).read_bytes() == content


@BOTH_WAYS
async def test_of_two_members_files_at_once_one_is_refused(nodes, autojump_clock, path):
    async def attempt(member):
        try:
            await send(world, member, path, member.encode() * 500_000)
        except FileTransferError:
            return
        confirmed.append(member)

    confirmed = []
    async with nodes() as world, receiving(world):
        async with trio.open_nursery() as nursery:
            for member in ("ann", "hub"):
                nursery.start_soon(attempt, member)
        assert [(world.folder / "desk" / path).read_bytes()[:3].decode()] == confirmed


async def test_an_equal_file_does_not_make_it_the_second_members(nodes, autojump_clock, either_disk):
    async with nodes() as world, receiving(world):
        await send(world, "ann", "scans/scan", b"ann's")
        assert (await send(world, "hub", "scans/scan", b"ann's")).folder == FolderTotals(1, 0, 1, 0)
        with pytest.raises(FileTransferError, match="has not read yet"):
            await send(world, "hub", "scans/scan", b"longer")


@BOTH_WAYS
async def test_by_sender_gives_each_member_its_directory_also_in_the_next_run(nodes, autojump_clock, path):
    async with nodes() as world:
        with pytest.raises(KeyError):
            async with receiving(world, by_sender=True):
                for member in ("ann", "hub"):
                    await send(world, member, path, member.encode())
                raise KeyError
        async with receiving(world, by_sender=True) as files:
            for member in ("ann", "hub"):
                file = await anext(files)
                assert file.path == world.folder / "desk" / world.ids[member] / path
                assert file.path.read_bytes() == member.encode()


async def test_sender_takes_a_name(opened, autojump_clock):
    async with opened() as world:
        with pytest.raises(ValueError, match="a name from the realm's ledger"):
            await receiving(world, sender="laptop").__aenter__()
        await world.members["hub"].governance().rotate()
        await world.members["hub"].governance().admit(world.ids["ann"], MemberTerms(name="laptop"))
        await trio.sleep(10)
        with pytest.raises(PeerNotFoundError, match="desktop"):
            await receiving(world, sender="desktop").__aenter__()
        async with receiving(world, sender="laptop"):
            await send(world, "ann", "scan", b"")
            with pytest.raises(FileTransferError, match="not accepted here"):
                await send(world, "hub", "other", b"")


async def test_a_link_in_the_place_of_a_members_directory_is_not_followed(nodes, autojump_clock):
    async with nodes() as world, receiving(world, by_sender=True):
        (world.folder / "desk" / world.ids["ann"]).symlink_to(elsewhere := written(world.folder / "elsewhere", {}))
        with pytest.raises(FileTransferError, match="your directory is taken"):
            await send(world, "ann", "scan", b"")
        assert os.listdir(elsewhere) == []


@pytest.mark.parametrize("step_ns", [1, 100, 2 * 10**9])
async def test_on_any_disk_an_unchanged_file_is_not_read_and_a_quick_change_is_sent(
    nodes, autojump_clock, monkeypatch, either_disk, step_ns
):
    def set_coarse_times(path, *, ns):
        real(path, ns=tuple(each - each % (step_ns if isinstance(path, int) else 1) for each in ns))

    real, time_ns = os.utime, 1_700_000_001_234_567_891
    monkeypatch.setattr(os, "utime", set_coarse_times)
    async with nodes() as world, receiving(world):
        await send(world, "ann", "state/counter", b"1", time_ns)
        with monkeypatch.context() as patch:
            patch.delattr(SourceFile, "seek_hashed")
            assert (await send(world, "ann", "state/counter", b"1", time_ns)).folder.unchanged_files == 1
        await send(world, "ann", "state/counter", b"2", time_ns + 1_000_000)
        assert (world.folder / "desk/state/counter").read_bytes() == b"2"


async def test_a_file_without_a_record_is_compared_once_and_then_counts_as_the_senders(
    nodes, autojump_clock, monkeypatch, either_disk
):
    """So are the files that 0.16.0 has stored, and those of a restored inbox."""
    content = os.urandom(100_000)
    async with nodes() as world, receiving(world):
        await send(world, "ann", "scans/scan", b"")
        (stored := world.folder / "desk/scans/scan").unlink()
        stored.write_bytes(content)
        await send(world, "ann", "scans/scan", content)
        assert (await send(world, "ann", "scans/scan", content + b"!")).started_at_bytes > 80_000


def test_a_log_keeps_only_the_records_of_files_that_are_there(tmp_path, monkeypatch):
    monkeypatch.setattr(origins, "set_label", lambda *_: False)
    monkeypatch.setattr(origins, "_TIDY_BITS_MIN", 10)
    records, origin = origins.FileOrigins(tmp_path), origins.FileOrigin(origins.sender_key("ann"), 5, False)
    for name in ("kept", *map(str, range(200))):
        with (
            (tmp_path / name).open("wb") as file,
            records.naming(name, origins.stamp(file.fileno(), origin), replaces=False),
        ):
            pass
        if name != "kept":
            (tmp_path / name).unlink()
    (log,) = (tmp_path / ".dep2p-origins").iterdir()
    with (tmp_path / "kept").open() as file:
        assert log.stat().st_size < 2_000 and records.read(file.fileno(), "kept") == origin
