"""Among many equal readers, the mesh carries a reliable publish and brings the receipts back."""

import random
from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import GossipParams
from dep2p.testing import MemoryNetwork, open_nodes, run_seeded
from tests.node.delivery.log.log_setup import numbers

D_HI = GossipParams().d_hi
SIZE = 200_000
SIZES = [
    16,
    pytest.param(40, marks=pytest.mark.long),
    pytest.param(200, marks=[pytest.mark.long, pytest.mark.timeout(1_800)]),
]


class CountingNetwork(MemoryNetwork):
    def __init__(self):
        super().__init__(latency_s=0.01)
        self.uploaded = Counter()

    def post(self, sender, receiver, deliver, size_bytes=0):
        self.uploaded[sender] += size_bytes
        super().post(sender, receiver, deliver, size_bytes)


@asynccontextmanager
async def crowd(count, network):
    """Yield an author, and what each member reads after reliable publishes alone have made the topic busy."""

    async def collect(node):
        async with node.subscribe("a") as messages:
            async for message in messages:
                got[node].append(message.body)

    async with open_nodes(count, network=network) as nodes, trio.open_nursery() as nursery:
        await trio.sleep(30)
        author, got = min(nodes, key=lambda each: len(each.peers())), {each: [] for each in nodes}
        for each in nodes:
            nursery.start_soon(collect, each)
        await trio.sleep(5)
        for _ in range(10):
            await (await author.publish_reliably("a", b"small")).wait()
            await trio.sleep(2)
        for each in got.values():
            each.clear()
        yield author, got
        for each in nodes:  # leaving one by one, they would each tell all others
            each.host.kill()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("count", SIZES)
def test_nobody_uploads_more_than_a_mesh_does_and_the_receipt_outlasts_the_busiest(count):
    async def main():
        network, body = CountingNetwork(), random.Random(1).randbytes(SIZE)
        async with crowd(count, network) as (author, got):
            network.uploaded.clear()
            published = await author.publish_reliably("a", body)
            await published.wait()
            copies, connections = max(network.uploaded.values()) / SIZE, len(author.host.connections())
            print(f"{count} members: at most {copies:.1f} uploads, and the author has {connections} connections")
            assert len(published.acknowledged_by) == count
            assert copies < D_HI + 0.5
            assert count < 40 or connections < count / 2
            assert not author.delivery().counters().get("mesh_lanes_stalled")

            others = [each for each in got if each is not author]
            others.sort(key=lambda each: -each.delivery().counters().get("mesh_parcels_sent", 0))
            burst = [await author.publish_reliably("a", each) for each in numbers(10)]
            for each in others[:2]:
                each.host.kill()
            burst += [await author.publish_reliably("a", each) for each in numbers(20)[10:]]
            await trio.sleep(30)
            living = {each.peer_id for each in (author, *others[2:])}
            assert all(living <= set(each.acknowledged_by) for each in burst)
            assert all(got[each] == [body, *numbers(20)] for each in others[2:])

    run_seeded(main, seed=1)


@pytest.mark.long
def test_only_the_reader_that_has_missed_a_parcel_gets_a_direct_copy():
    async def main():
        async with crowd(16, CountingNetwork()) as (author, got):
            unlucky = next(each for each in got if each is not author)
            await author.publish_reliably("a", b"0")
            await trio.sleep(1)
            unlucky.delivery().context.is_draining = True
            await author.publish_reliably("a", b"1")
            await trio.sleep(1)
            unlucky.delivery().context.is_draining = False
            await (await author.publish_reliably("a", b"2")).wait()
            assert list(got.values()) == [numbers(3)] * 16
            assert author.delivery().counters()["mesh_lanes_stalled"] == 1

    run_seeded(main, seed=1)
