"""Files between a program and another member. tests/cli/test_file_transfer_io.py has the faults of disks and peers."""

import hashlib
import os

import pytest
import trio

from dep2p import FileTransferError, FolderTotals, NoHandlerError
from tests.kinds.openings.world import covers, until

CONTENT = os.urandom(5_000_000)


def written(folder, name, content=CONTENT):
    (folder / name).write_bytes(content)
    return folder / name


@covers(Node="send_file")
async def test_a_sent_file_reports_its_progress_and_replaces_no_other(program, peer, folder):
    path, steps = written(folder, "out.bin"), []
    with pytest.raises(NoHandlerError, match=r"is not receiving files .* call receive_files"):
        await program.send_file(peer.peer_id, path)
    async with peer.receive_files(folder / "theirs") as files:
        sent = await program.send_file(peer.peer_id, str(path), progress=steps.append)
        assert (await anext(files)).path.read_bytes() == CONTENT
        assert sent.sha256 == hashlib.sha256(CONTENT).hexdigest()
        assert [each.done_bytes for each in steps] == [0, 2_088_960, 4_177_920, len(CONTENT)]
        assert (await program.send_file(peer.peer_id, path)).started_at_bytes == len(CONTENT)
        with pytest.raises(FileTransferError, match=r"out\.bin already exists") as refused:
            await program.send_file(peer.peer_id, written(folder, "out.bin", b"other"))
        assert refused.value.reason == "exists"


@covers(Node="send_file receive_files")
async def test_a_folder_travels_both_ways_and_only_once(program, me, peer, folder):
    (folder / "scans" / "plate").mkdir(parents=True)
    written(folder / "scans", "plate/0.png")
    for name, sender, receiver, address in (("out", program, peer, peer.peer_id), ("in", peer, program, me)):
        async with receiver.receive_files(folder / name, name=name) as files:
            sent = await sender.send_file(address, folder / "scans", name=name)
            assert (sent.size_bytes, sent.folder) == (len(CONTENT), FolderTotals(1, 1, 0, 0))
            assert (await anext(files)).path == folder / name / "scans/plate/0.png"
            assert (await sender.send_file(address, folder / "scans", name=name)).folder == FolderTotals(1, 0, 1, 0)
        assert (folder / name / "scans/plate/0.png").read_bytes() == CONTENT


@covers(Node="receive_files")
async def test_an_interrupted_file_resumes(program, me, peer, folder):
    path, steps, scope = written(folder, "long.bin", CONTENT * 8), [], trio.CancelScope()

    def interrupt(_sent):
        if steps and steps[-1].done_bytes:
            scope.cancel()

    async def resend():
        try:
            return await peer.send_file(me, path)
        except FileTransferError as error:
            if error.reason != "busy":
                raise

    async with program.receive_files(folder / "resumed", progress=steps.append) as files:
        with scope:
            await peer.send_file(me, path, progress=interrupt)
        await until(resend)
        done = await anext(files)
    assert 0 < steps[-1].started_at_bytes < steps[-1].done_bytes
    assert (done.peer, done.path.read_bytes()) == (peer.peer_id, CONTENT * 8)


@covers(Node="receive_files")
async def test_the_options_choose_what_is_accepted(program, me, peer, folder):
    inbox, path = folder / "chosen", written(folder, "small.txt", b"first")
    for name, value, reason in (
        ("sender", me, "refused"),
        ("file_bytes_max", 4, "refused"),
        ("free_bytes_min", 1 << 60, "no_space"),
    ):
        async with program.receive_files(inbox, name=name, **{name: value}):
            with pytest.raises(FileTransferError) as refused:
                await peer.send_file(me, path, name=name)
            assert refused.value.reason == reason
    written(inbox, "small.txt", b"older")
    async with program.receive_files(inbox, overwrite=True, sender=peer.peer_id):
        await peer.send_file(me, path)
    assert (inbox / "small.txt").read_bytes() == b"first"


@covers(Node="send_file receive_files")
async def test_wrong_arguments_are_refused_before_any_transfer(program, me, folder):
    with pytest.raises(FileNotFoundError):
        await program.send_file(me, folder / "missing")
    with pytest.raises(FileTransferError, match="not a regular file"):
        await program.send_file(me, os.devnull)
    with pytest.raises(ValueError, match=r"'\.hidden'.*start with a dot; rename"):
        await program.send_file(me, written(folder, ".hidden", b""))
    with pytest.raises(ValueError, match="timeout_s"):
        await program.send_file(me, folder, timeout_s=0)
    for option, value in (("sender", "ann"), ("file_bytes_max", -1), ("progress", 3), ("force", True)):
        with pytest.raises((ValueError, TypeError), match=option):
            async with program.receive_files(folder, **{option: value}):
                pass


@covers(Node="receive_files")
async def test_a_tilde_is_the_home_directory(program, me, peer, folder):
    written(folder, "note.txt", b"hello")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", str(folder))
        async with program.receive_files("~/downloads", name="home") as files:
            await peer.send_file(me, "~/note.txt", name="home")
            assert (await anext(files)).path == folder / "downloads" / "note.txt"


@covers(Node="send_file")
async def test_more_files_than_the_receiver_takes_at_once_wait_for_their_turn(program, peer, folder):
    async def send(path):
        await program.send_file(peer.peer_id, path)

    paths = [written(folder, f"{number}.jpg", CONTENT[:100_000]) for number in range(8)]
    async with peer.receive_files(folder / "album"), trio.open_nursery() as nursery:
        for path in paths:
            nursery.start_soon(send, path)
    assert len(list((folder / "album").iterdir())) == len(paths)


@covers(MessageStream="flow")
async def test_a_stream_tells_a_transfer_that_it_moves(program, peer):
    @peer.on_stream("moving")
    async def mirror(stream):
        async for item in stream:
            await stream.send(item)

    async with program.stream(peer.peer_id, "moving") as stream:
        before = await stream.flow()
        await stream.send(CONTENT[:1_000])
        await stream.receive()
        after = await stream.flow()
    assert after.progress >= before.progress + 2_000 and not after.has_better_path
