"""A worker that acknowledges in batches gets whole batches."""

import pytest
import trio

from tests.daemon.mqtt.shared_jobs_setup import JOBS, SHARE
from tests.daemon.mqtt.sites_setup import publish_all
from tests.daemon.mqtt.world import open_sites, packet


async def work(worker, size, stored):
    held = []
    while got := await worker.read(3, wait_s=20):
        held.append(worker.parse(*got))
        if len(held) == size:
            await worker.send(b"".join(packet(0x40, each.packet_id) for each in held))
            stored += held
            held = []


@pytest.mark.parametrize(("size", "places"), [(50, [0]), (200, [1]), (50, [0, 0]), (50, [0, 1])], ids=str)
async def test_every_worker_completes_batches(autojump_clock, size, places):
    async with open_sites(2) as sites:
        stored = {await sites[each].subscriber(SHARE, version=4): [] for each in places}
        publisher = await sites[0].connect()
        async with trio.open_nursery() as nursery:
            for worker, jobs in stored.items():
                nursery.start_soon(work, worker, size, jobs)
            for half in (JOBS[:200], JOBS[200:]):
                await publish_all(publisher, "jobs", 1, half)
                await trio.sleep(5)
        assert all(stored.values())
        assert len(JOBS) - sum(map(len, stored.values())) < size * len(places)


async def test_a_stalled_worker_stays_within_its_receive_maximum(autojump_clock):
    async with open_sites() as (site,):
        await site.subscriber(SHARE, properties=b"\x21" + (40).to_bytes(2))
        await publish_all(await site.connect(), "jobs", 1, JOBS)
        await trio.sleep(100)
        assert await (await site.subscriber(SHARE)).payloads() == JOBS[40:]


@pytest.mark.long_except("1")
@pytest.mark.parametrize("other_at", [0, 1])
async def test_a_stalled_worker_gets_no_more_while_another_has_room(autojump_clock, other_at):
    async with open_sites(2) as sites:
        stuck, other = await sites[0].subscriber(SHARE), await sites[other_at].subscriber(SHARE)
        for _ in range(2):
            await publish_all(await sites[0].connect(), "jobs", 1, JOBS)
            await other.payloads(wait_s=70)
        assert len(await stuck.payloads(ack=False)) == 32
