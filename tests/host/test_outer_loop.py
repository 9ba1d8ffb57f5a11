"""An outer event loop reads a socket only while it is busy, and never keeps a descriptor."""

import os
import socket

import pytest
import trio
import trio.testing

from dep2p.host.outer_loop import OuterReads


class Loop:
    def __init__(self):
        self.watched = {}

    def watch(self, descriptor, read):
        self.watched[descriptor] = read
        return lambda: self.watched.pop(descriptor)

    def read(self, times=1):
        for _ in range(times):
            next(iter(self.watched.values()))()


@pytest.fixture
def connection():
    with socket.socket() as made:
        before = set(os.listdir("/dev/fd"))
        yield made
        assert set(os.listdir("/dev/fd")) <= before


async def test_a_socket_is_busy_after_quick_reads_in_a_row(autojump_clock):
    reads = OuterReads(Loop())
    await trio.sleep(1)
    assert [reads.note_read() for _ in range(9)] == [False] * 8 + [True]
    await trio.sleep(1)
    assert not reads.note_read()


@pytest.mark.parametrize("end", ["quiet", "closed", "stopped", "cancelled", "enough"])
async def test_the_socket_goes_back_to_trio(autojump_clock, connection, end):
    reads, wanted = OuterReads(loop := Loop()), [True]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reads.run, connection.fileno, lambda: wanted[0])
        await trio.testing.wait_all_tasks_blocked()
        for _ in range(20):
            loop.read(8)
            await trio.sleep(0.1)
        assert connection.fileno() not in loop.watched  # another socket could get that number
        if end == "closed":
            connection.close()
            with trio.fail_after(1):
                while loop.watched:
                    loop.read(8)
                    await trio.sleep(0.1)
        elif end == "cancelled":
            nursery.cancel_scope.cancel()
        elif end != "quiet":
            wanted[0] = False
            reads.stop() if end == "stopped" else loop.read()
            assert not loop.watched
    assert not loop.watched


@pytest.mark.parametrize(("raised", "reported"), [(ValueError, ValueError), (SystemExit, ConnectionAbortedError)])
async def test_a_read_that_fails_ends_the_connection(autojump_clock, connection, raised, reported):
    def read():
        raise raised

    async def run():
        with pytest.raises(reported):
            await OuterReads(loop).run(connection.fileno, read)

    loop, escaped = Loop(), False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await trio.testing.wait_all_tasks_blocked()
        try:
            loop.read()
        except SystemExit:
            escaped = True
    assert escaped == (raised is SystemExit)
