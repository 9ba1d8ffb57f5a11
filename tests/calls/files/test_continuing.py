"""One call carries its file through outages and restarts, and gives up when it must."""

import pytest
import trio

from dep2p import (
    FileTransfer,
    FileTransferError,
    MemberTerms,
    NoHandlerError,
    NotMemberError,
    RequestTimeoutError,
    StreamClosedError,
)
from dep2p.calls.files.partial_file import PartialFile
from dep2p.protocols.messaging.file_transfer import FileSender
from tests.calls.files.world import MIB, result


@pytest.mark.parametrize("size_bytes", [200_000, 9 * MIB])
@pytest.mark.parametrize(("outage_s", "timeout_s"), [(0, 60), (58, 60), (7, 8)])
async def test_a_transfer_outlasts_an_outage(opened, autojump_clock, size_bytes, outage_s, timeout_s):
    """The small file is cut before the receiver has its first item."""
    async with opened() as world:
        path, after_s = world.file(size_bytes), size_bytes / 800_000
        (sent,) = await world.send_during(lambda: world.outage(outage_s), path, after_s=after_s, timeout_s=timeout_s)
        assert isinstance(sent, FileTransfer), sent
        world.assert_arrived_once(path)
    done = [each.done_bytes for each in world.steps]
    assert done == sorted(set(done)) and done[-1] == size_bytes
    assert {each.started_at_bytes for each in (*world.steps, sent)} == {0}
    assert sent.seconds == pytest.approx(world.took_s, abs=0.5)
    assert (world.arrived[0].started_at_bytes > 0) == (size_bytes > MIB)


@pytest.mark.parametrize("timeout_s", [2, 8, 14])
async def test_a_dial_that_hangs_since_the_outage_is_not_the_last_retry(opened, autojump_clock, timeout_s):
    """A dial into a partition hangs for ten seconds, even if the partition ends meanwhile."""
    async with opened() as world:
        await world.stop("hub")
        for name, other in (("ann", "bob"), ("bob", "ann")):
            world.hosts[name].forget(world.ids[other])  # only the transfer dials
        path = world.file(2 * MIB)
        (sent,) = await world.send_during(lambda: world.outage(timeout_s - 0.1), path, timeout_s=timeout_s)
        assert isinstance(sent, FileTransfer), sent
        world.assert_arrived_once(path)


async def test_each_outage_has_the_whole_timeout(opened, autojump_clock):
    async def three_outages():
        for _ in range(3):
            await world.outage(40)
            await trio.sleep(8)

    async with opened() as world:
        path = world.file(12 * MIB)
        await world.send_during(three_outages, path)
        world.assert_arrived_once(path)


@pytest.mark.parametrize("size_bytes", [200_000, 5 * MIB])
@pytest.mark.parametrize("what", ["program", "node", "killed node"])
async def test_a_transfer_outlasts_a_restart_of_the_receiver(opened, autojump_clock, what, size_bytes):
    async def restart():
        if what == "killed node":
            world.hosts["bob"].kill()
        await world.stop("receiving")
        if what != "program":
            await world.stop("bob")
        await trio.sleep(30)
        if what != "program":
            await world.start("bob")
            await trio.sleep(5)
        await world.receive()

    async with opened() as world:
        path = world.file(size_bytes)
        (sent,) = await world.send_during(restart, path, after_s=size_bytes / 800_000)
        assert isinstance(sent, FileTransfer), sent
        world.assert_arrived_once(path)


async def test_a_new_stream_replaces_one_that_the_receiver_still_waits_on(opened, autojump_clock, caplog):
    """Only Ann's node knows that the connection is gone, as after a move. All four places are taken."""

    async def move():
        for connection in world.hosts["ann"].connections(world.ids["bob"]):
            connection.end("the address is gone")

    async with opened() as world:
        paths = [world.file(2 * MIB, f"{number}.bin") for number in range(4)]
        await world.send_during(move, *paths, timeout_s=5)
        world.assert_arrived_once(*paths)


@pytest.mark.parametrize(("timeout_s", "retries_s"), [(10, 10), (3_600, 60)])
async def test_retries_end_with_the_first_error(opened, autojump_clock, timeout_s, retries_s):
    async with opened() as world:
        (error,) = await world.send_during(lambda: world.stop("receiving"), world.file(5 * MIB), timeout_s=timeout_s)
        assert isinstance(error, StreamClosedError) and retries_s <= world.took_s - 3 < retries_s + 8


async def test_a_receiver_that_is_absent_from_the_start_is_reported_at_once(opened, autojump_clock):
    async with opened() as world:
        await world.stop("receiving")
        (error,) = await world.send_during(trio.lowlevel.checkpoint, world.file(MIB))
        assert isinstance(error, NoHandlerError) and world.took_s < 1


async def test_a_link_that_carries_nothing_times_out(opened, autojump_clock):
    async def freeze():
        world.network.partition(world.ids["ann"], world.ids["bob"])

    async with opened() as world:
        (error,) = await world.send_during(freeze, world.file(9 * MIB), timeout_s=4)
        assert isinstance(error, RequestTimeoutError) and 4 <= world.took_s - 3 <= 11


async def test_a_source_that_changes_during_an_outage_ends_the_call(opened, autojump_clock):
    async def change():
        await world.stop("receiving")
        world.file(9 * MIB + 1)

    async with opened() as world:
        (error,) = await world.send_during(change, world.file(9 * MIB))
        assert isinstance(error, FileTransferError) and error.reason == "changed" and world.took_s < 10


async def test_a_refusal_after_a_restart_ends_the_call(opened, autojump_clock):
    async def restart():
        await world.stop("receiving")
        await world.receive(file_bytes_max=MIB)

    async with opened() as world:
        (error,) = await world.send_during(restart, world.file(5 * MIB))
        assert isinstance(error, FileTransferError) and error.reason == "refused" and world.took_s < 15


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("overwrite", [False, True])
async def test_a_file_whose_verdict_is_lost_arrives_once(opened, autojump_clock, monkeypatch, overwrite, restarts):
    """Only the receiver that has stored the file can confirm it later."""
    finish, stored = PartialFile.hand_over, trio.Event()

    def finish_unheard(self, move):
        finish(self, move)
        trio.from_thread.run(world.cut)
        trio.from_thread.run_sync(stored.set)

    async def restart():
        await stored.wait()
        await trio.sleep(0.1)
        if restarts:
            await world.stop("receiving")
            await world.receive(overwrite=overwrite)

    monkeypatch.setattr(PartialFile, "hand_over", finish_unheard)
    async with opened(overwrite=overwrite) as world:
        path = world.file(MIB)
        (outcome,) = await world.send_during(restart, path, after_s=0)
        assert isinstance(outcome, StreamClosedError if restarts else FileTransfer), outcome
        world.assert_arrived_once(path)


@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.parametrize("lost", ["end", "verdict", "verdict and receiver"])
async def test_an_empty_file_continues_and_arrives_once(opened, autojump_clock, monkeypatch, overwrite, lost):
    """It has no bytes by which its sender could recognise an unfinished part."""
    finish, end_item, was_cut = PartialFile.hand_over, FileSender.end_item, trio.Event()

    def lose_end(self, sha256):
        if not was_cut.is_set():
            was_cut.set()
            for connection in world.hosts["ann"].connections(world.ids["bob"]):
                for end in (connection, connection.twin):
                    end.end("connection reset")
        return end_item(self, sha256)

    def finish_unheard(self, move):
        finish(self, move)
        trio.from_thread.run(world.cut)
        trio.from_thread.run_sync(was_cut.set)

    async def restart():
        await was_cut.wait()
        await trio.sleep(0.1)
        if lost == "verdict and receiver":
            await world.stop("receiving")
            await world.receive(overwrite=overwrite)

    monkeypatch.setattr(
        *((FileSender, "end_item", lose_end) if lost == "end" else (PartialFile, "hand_over", finish_unheard))
    )
    async with opened(overwrite=overwrite) as world:
        path = world.file(0)
        (outcome,) = await world.send_during(restart, path, after_s=0)
        assert isinstance(outcome, StreamClosedError if lost == "verdict and receiver" else FileTransfer), outcome
        world.assert_arrived_once(path)


async def test_a_removed_sender_does_not_retry(opened, autojump_clock):
    async with opened() as world:
        governance = await result(world.members["hub"].governance())
        (error,) = await world.send_during(lambda: governance.remove(world.ids["ann"]), world.file(20 * MIB))
        assert isinstance(error, NotMemberError) and "removed" in str(error) and world.took_s < 15
        assert error.is_removal


async def test_retries_end_with_the_removal_of_the_receiver(opened, autojump_clock):
    async def remove():
        await world.stop("receiving")
        await governance.remove(world.ids["bob"])

    async with opened() as world:
        governance = await result(world.members["hub"].governance())
        (error,) = await world.send_during(remove, world.file(20 * MIB))
        assert isinstance(error, NotMemberError) and error.is_removal and world.took_s < 15


async def test_a_request_in_flight_learns_that_its_receiver_was_removed(opened, autojump_clock):
    async def remove(_request):
        await governance.remove(world.ids["bob"])
        await trio.sleep(20)

    async with opened() as world:
        governance = await result(world.members["hub"].governance())
        world.members["bob"].on_request("slow")(remove)
        await trio.sleep(1)
        with pytest.raises(NotMemberError) as raised:
            await world.ann.request(world.ids["bob"], "slow", b"", timeout_s=30)
        assert raised.value.is_removal


async def test_a_name_is_resolved_once(opened, autojump_clock):
    async def give_the_name_to_another():
        await governance.admit(world.ids["bob"], MemberTerms(name="old-store"))
        await governance.admit(world.ids["hub"], MemberTerms(name="store"))
        await trio.sleep(2)
        await world.cut()

    async with opened() as world, trio.open_nursery() as nursery:
        governance = await result(world.members["hub"].governance())
        await governance.rotate()
        await governance.admit(world.ids["bob"], MemberTerms(name="store"))
        await trio.sleep(2)
        path = world.file(9 * MIB)
        nursery.start_soon(world.ann.send_file, "store", path)
        await trio.sleep(1)
        await give_the_name_to_another()
    world.assert_arrived_once(path)


@pytest.mark.parametrize(("size_bytes", "moves"), [(12 * MIB, True), (3 * MIB, False)])
async def test_a_transfer_leaves_the_relay_when_that_pays(opened, autojump_clock, caplog, size_bytes, moves):
    async with opened() as world:
        world.mark_as_relayed()
        path = world.file(size_bytes)
        (sent,) = await world.send_during(world.open_direct_path, path)
        world.assert_arrived_once(path)
    assert sent.started_at_bytes == 0 and (world.arrived[0].started_at_bytes > 0) == moves
    assert "not received" not in caplog.text
