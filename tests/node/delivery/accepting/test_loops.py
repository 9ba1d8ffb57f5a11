"""A loop of reliable publishes is sent in batches, and nobody who waits is delayed. A commit takes 2 ms here."""

from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
import trio

from dep2p import Node, Realm
from dep2p.client import Client
from dep2p.node.delivery.log.moving_receipts import MovingReceipts
from dep2p.node.delivery.sending.frames import FrameWriter
from dep2p.testing import MemoryNetwork, run_seeded

LATENCY_S = 0.003
ONE_WAY_S = LATENCY_S + 0.000_5
"""From a message's acceptance to its handler, unless it is held back."""
HELD = 10
"""The length of a loop whose last messages are held back."""


class Pair:
    def __init__(self, sender, reader):
        self.sender, self.reader = sender, reader
        self.accepted_s, self.arrived_s = [], []

    async def on_message(self, text: str):
        assert int(text) == len(self.arrived_s)
        self.arrived_s.append(trio.current_time())

    async def loop(self, count, pause_s=0.0):
        """Return the last receipt."""
        for _ in range(count):
            if pause_s:
                await trio.sleep(pause_s)
            receipt = await self.sender.publish_reliably("readings", str(len(self.accepted_s)))
            self.accepted_s.append(trio.current_time())
        return receipt

    async def delays_s(self):
        await trio.sleep(1)
        return [arrived - accepted for accepted, arrived in zip(self.accepted_s, self.arrived_s, strict=True)]


@asynccontextmanager
async def pair_in(folder, opening=Client.embedded):
    network, realm = MemoryNetwork(latency_s=LATENCY_S), Realm.generate("team")
    here, there = network.host(), network.host()
    async with (
        Node.open(realm, host=there, identity=there.identity, outbox="memory") as reader,
        opening(realm, host=here, identity=here.identity, data_dir=folder) as sender,
    ):
        pair = Pair(sender, reader)
        reader.on_message("readings")(pair.on_message)
        await sender.connect(reader.listen_addrs()[0])
        await trio.sleep(10)
        await (await pair.loop(1)).wait()  # it opens the link
        await trio.sleep(1)
        yield pair


def test_a_loop_shares_its_frames_and_no_message_waits_over_50_ms(tmp_path):
    async def main():
        async with pair_in(tmp_path) as pair:
            with patch.object(
                FrameWriter, "encode_mixed", autospec=True, side_effect=FrameWriter.encode_mixed
            ) as write:
                await pair.loop(200)
                assert max((await pair.delays_s())[1:]) <= 0.05 + ONE_WAY_S
            assert write.call_count <= 20

    run_seeded(main, seed=1)


@pytest.mark.parametrize(("count", "pause_s"), [(1, 0.0), (4, 0.0), (40, 0.015)], ids=["lone", "burst", "paced"])
def test_what_is_no_loop_is_not_delayed(tmp_path, count, pause_s):
    async def main():
        async with pair_in(tmp_path) as pair:
            await pair.loop(count, pause_s)
            assert max((await pair.delays_s())[1:]) <= ONE_WAY_S

    run_seeded(main, seed=1)


async def wait(_pair, last):
    await last.wait()


async def wait_twice(_pair, last):
    async with trio.open_nursery() as nursery:  # the daemon answers these as one batch
        for _ in range(2):
            nursery.start_soon(last.receipts[0].until_ended)


async def wait_for_a_moving_receipt(_pair, last):
    await MovingReceipts().make(last.receipts[0]).wait()


async def flush(pair, _last):
    await pair.sender.outbox.flush()


async def stop(pair, _last):
    await pair.sender.drain()


async def nothing(_pair, _last):
    pass


@pytest.mark.parametrize(
    ("opening", "then"),
    [(Client.embedded, each) for each in (wait, wait_twice, flush, nothing)]
    + [(Node.open, each) for each in (wait, wait_for_a_moving_receipt, flush, stop, nothing)],
    ids=lambda each: each.__name__,
)
def test_the_end_of_a_loop_leaves_at_once_if_anybody_waits(tmp_path, opening, then):
    async def main():
        async with pair_in(tmp_path, opening) as pair:
            await then(pair, await pair.loop(HELD))
            assert ((await pair.delays_s())[-1] > ONE_WAY_S) == (then is nothing)

    run_seeded(main, seed=1)


def test_a_question_and_its_answer_take_at_most_a_tenth_longer(tmp_path):
    async def duration_s(folder):
        async with pair_in(folder) as pair:
            answers, answered = trio.open_memory_channel(1)

            @pair.reader.on_message("question")
            async def answer(text: str):
                await pair.reader.publish_reliably("answer", text)
                await trio.sleep(0.005)  # so the next question outruns the confirmation of this one

            @pair.sender.on_message("answer")
            async def hear(text: str):
                await answers.send(text)

            await pair.sender.handlers_ready()
            await trio.sleep(10)
            began_s = trio.current_time()
            for _ in range(140):
                await pair.sender.publish_reliably("question", "?")
                await answered.receive()
            return trio.current_time() - began_s

    with patch("dep2p.protocols.timing.loop_linger.LoopLinger.hold_until", return_value=None):
        never_held_s = run_seeded(duration_s, tmp_path / "never", seed=1)
    assert never_held_s < run_seeded(duration_s, tmp_path / "usual", seed=1) <= 1.1 * never_held_s
