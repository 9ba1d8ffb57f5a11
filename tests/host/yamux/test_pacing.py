"""A small message beside bulk data, over links with endless buffers, in virtual time."""

from contextlib import asynccontextmanager, suppress
from statistics import median

import pytest
import trio
from libp2p.stream_muxer.exceptions import MuxedStreamError

from dep2p.base.limits import Limits
from dep2p.host.yamux.connection import YamuxConnection
from tests.host.conftest import MemoryConnection, secure

MBIT = 125_000


class Way(trio.abc.SendStream, trio.abc.ReceiveStream):
    """One direction of a link."""

    def __init__(self, bytes_per_s, delay_s):
        self.bytes_per_s, self.delay_s = bytes_per_s, delay_s
        self._free_s, self._rest = 0.0, b""
        self._send, self._receive = trio.open_memory_channel(float("inf"))

    async def send_all(self, data):
        for start in range(0, len(data), 16_384):
            piece = data[start : start + 16_384]
            self._free_s = max(self._free_s, trio.current_time()) + len(piece) / self.bytes_per_s
            self._send.send_nowait((self._free_s + self.delay_s, piece))
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes=None):
        if not self._rest:
            due_s, self._rest = await self._receive.receive()
            await trio.sleep_until(due_s)
        data, self._rest = self._rest[:max_bytes], self._rest[max_bytes:]
        return data

    async def wait_send_all_might_not_block(self):
        pass

    async def aclose(self):
        pass


class Traffic:
    """A stream that sends as much as it can, and one that echoes."""

    def __init__(self, up, down):
        self.up, self.down, self.arrived_bytes = up, down, 0

    async def measure(self, seconds):
        """Return the median round trip of small messages, and the bulk rate."""
        began_s, before, rtts_s = trio.current_time(), self.arrived_bytes, []
        while (sent_s := trio.current_time()) < began_s + seconds:
            await self.small.write(b"x" * 100)
            await self.small.read()
            rtts_s.append(trio.current_time() - sent_s)
            await trio.sleep(0.07)
        return median(rtts_s), (self.arrived_bytes - before) / (trio.current_time() - began_s)


@asynccontextmanager
async def traffic(bytes_per_s, rtt_s, *, piece_bytes=65_536, both_ways=False):
    made = Traffic(Way(bytes_per_s, rtt_s / 2), Way(bytes_per_s, rtt_s / 2))
    ends = trio.StapledStream(made.up, made.down), trio.StapledStream(made.down, made.up)
    sessions = await secure((MemoryConnection(ends[0], True), MemoryConnection(ends[1], False)))
    one, other = (YamuxConnection(each, each.get_remote_peer(), limits=Limits()) for each in sessions)

    async def pour(stream):
        with suppress(MuxedStreamError):
            while True:
                await stream.write(bytes(piece_bytes))

    async def serve(stream, *, echoes=False, counts=False):
        with suppress(MuxedStreamError):
            while data := await stream.read():
                made.arrived_bytes += len(data) * counts
                if echoes:
                    await stream.write(data)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.start)
        nursery.start_soon(other.start)
        await trio.sleep(2 * rtt_s)  # for the first ping
        made.small, bulk = await one.open_stream(), await one.open_stream()
        echoed, sunk = await other.accept_stream(), await other.accept_stream()
        nursery.start_soon(lambda: serve(echoed, echoes=True))
        nursery.start_soon(lambda: serve(sunk, counts=True))
        nursery.start_soon(pour, bulk)
        if both_ways:
            nursery.start_soon(pour, sunk)
            nursery.start_soon(serve, bulk)
        yield made
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("options", [{}, {"piece_bytes": 1_000}], ids=str)
async def test_a_small_message_does_not_wait_behind_bulk_data_which_still_fills_the_link(autojump_clock, options):
    async with traffic(2 * MBIT, 0.02, **options) as flowing:
        await flowing.measure(4)
        rtt_s, bytes_per_s = await flowing.measure(10)
    assert rtt_s < 0.15 and bytes_per_s > 0.95 * 2 * MBIT


async def test_bulk_data_from_the_peer_does_not_starve_the_stream(autojump_clock):
    async with traffic(2 * MBIT, 0.02, both_ways=True) as flowing:
        assert (await flowing.measure(12))[1] > 0.8 * 2 * MBIT


async def test_the_limit_follows_a_link_that_gets_slower_and_faster(autojump_clock):
    async with traffic(100 * MBIT, 0.01) as flowing:
        await flowing.measure(0.2)
        assert (await flowing.measure(0.3))[1] > 0.9 * 100 * MBIT
        flowing.up.bytes_per_s = 2 * MBIT
        await flowing.measure(20)
        assert (await flowing.measure(3))[0] < 0.2
        flowing.up.bytes_per_s = 20 * MBIT
        await flowing.measure(0.5)
        assert (await flowing.measure(1))[1] > 0.9 * 20 * MBIT


async def test_a_delay_that_others_cause_does_not_starve_the_stream_and_is_forgotten(autojump_clock):
    async with traffic(2 * MBIT, 0.02) as flowing:
        await flowing.measure(3)
        flowing.down.delay_s = 0.3
        await flowing.measure(6)
        assert (await flowing.measure(10))[1] > 0.9 * 2 * MBIT
        flowing.down.delay_s = 0.01
        await flowing.measure(25)
        assert (await flowing.measure(3))[0] < 0.2


@pytest.mark.long_except("4000-0.2", "65536-3.0")
@pytest.mark.parametrize("base_s", [0.2, 0.6, 3.0])
@pytest.mark.parametrize("piece_bytes", [4_000, 65_536])
async def test_small_messages_pass_bulk_data_on_a_thin_link_from_the_start(autojump_clock, base_s, piece_bytes):
    async with traffic(8_000, base_s, piece_bytes=piece_bytes) as flowing:
        assert (await flowing.measure(30))[0] < 2 * base_s + 0.6
        rtt_s, bytes_per_s = await flowing.measure(90)
    assert rtt_s < 2 * base_s + 0.6 and bytes_per_s > 6_500


async def test_a_fast_link_with_a_long_round_trip_fills_within_a_few_of_them(autojump_clock):
    async with traffic(20 * MBIT, 0.6) as flowing:
        await flowing.measure(4)
        assert (await flowing.measure(2))[1] > 0.8 * 20 * MBIT
