"""Jobs cross a thin link once, and a hung worker or store is still noticed in time."""

import math
from contextlib import nullcontext

import pytest
import trio

from dep2p import RequestTimeoutError
from dep2p.node.queues.broker.connection import ServedQueueLink
from dep2p.node.queues.service.realm_queues import RealmQueues
from tests.simulation.thin_links.team import in_team, number_of, photo, within


async def photos_for_a_site(team, count, kbit, *, keys=0):
    """Return the queues of a hub with a queue of photos, as the hub and a site behind a thin link address them."""
    hub, site = await team.add(), await team.add()
    await hub.queues.of().create("photos", {"partitions": keys or 1})
    for number in range(count):
        await hub.queues.of().publish("photos", photo(number), key=f"k{number % keys}" if keys else "")
    team.slow_down(site, kbit)
    return hub.queues.of(), site.queues.at(team.ids[hub])


def noting(runs):
    async def note(message):
        runs.append(number_of(message))

    return note


@in_team
async def test_a_worker_runs_each_job_once(team):
    own, afar = await photos_for_a_site(team, 30, 128)
    async with afar.consumer("photos", "workers", noting(runs := [])):
        await within(250, lambda: len(set(runs)) == 30)
        await trio.sleep(120)
    assert (len(runs), await own.dead_letters("photos", "workers")) == (30, [])


@pytest.mark.parametrize("is_cut_off", [False, True])
@in_team
async def test_a_fifo_worker_keeps_its_order(team, is_cut_off):
    own, afar = await photos_for_a_site(team, 20, 128, keys=4)
    async with afar.consumer("photos", "workers", noting(runs := []), mode="fifo"):
        await within(100, lambda: len(runs) >= 5)
        if is_cut_off:
            team.partition(*team.ids.values())
        async with own.consumer("photos", "workers", noting(runs), mode="fifo") if is_cut_off else nullcontext():
            await within(300, lambda: len(set(runs)) == 20)
        team.heal()
    assert sorted(dict.fromkeys(runs), key=lambda each: each % 4) == sorted(range(20), key=lambda each: each % 4)
    assert await own.dead_letters("photos", "workers") == []


@pytest.mark.parametrize("kbit", [128, math.inf])
@in_team
async def test_a_hung_worker_loses_its_job_in_time(team, kbit):
    own, afar = await photos_for_a_site(team, 30, kbit)
    async with afar.consume("photos", "workers", max_in_flight=32) as messages:
        assert number_of(await anext(aiter(messages))) == 0
        async with own.consumer("photos", "workers", noting(runs := [])):
            await within(61, lambda: 0 in runs)
        team.slow_down(None, math.inf)


@in_team
async def test_a_received_message_stays_invisible_on_its_way(team):
    own, afar = await photos_for_a_site(team, 0, 128)
    await own.publish("photos", photo(0, 1_000_000))
    poller = afar.simple_consumer("photos", "workers")
    (message,) = await poller.receive()
    await poller.ack(message)
    assert message.attempts == 1


async def partition_at_a_site(team, count):
    """Return a hub's poller of a queue with two partitions, and a publish to the hub's. The photos are in the other."""
    hub, site = await team.add(), await team.add()
    queues = hub.queues.of()
    await queues.create("photos", {"partitions": 2}, nodes=list(team.ids.values()))
    await queues.create_channel("photos", "workers")
    shards = {each.node: each.shard for each in (await queues.route("photos")).partitions}
    for number in range(count):
        await site.queues.of().publish(shards[team.ids[site]], photo(number))
    team.slow_down(site, 128)
    team.received.clear()
    return queues.simple_consumer("photos", "workers"), lambda body: queues.publish(shards[team.ids[hub]], body)


@in_team
async def test_a_receive_waits_for_the_answer_of_a_partition_behind_a_thin_link(team):
    poller, _ = await partition_at_a_site(team, 5)
    assert [number_of(each) for each in await poller.receive()] == list(range(5))


@pytest.mark.parametrize("job_s", [0, 20])
@in_team
async def test_a_partition_behind_a_thin_link_neither_starves_nor_holds_up_another(team, job_s):
    poller, publish_here = await partition_at_a_site(team, 10)
    got = []
    with trio.fail_after(400):
        while len(got) < 10:
            await publish_here(photo(99, 1))
            with trio.fail_after(4):
                messages = await poller.receive()
            assert all(each.attempts == 1 and each.invisible_s > 55 for each in messages)
            await trio.sleep(job_s or 1)
            for each in messages:
                await poller.ack(each)
            got += [number_of(each) for each in messages if number_of(each) != 99]
    assert sorted(got) == list(range(10))
    assert max(team.received.values()) < 1_600_000


@pytest.mark.parametrize(("kbit", "pause_s", "limit_s"), [(8_000, 5, 32), (512, 0, 100)])
@in_team
async def test_a_call_to_a_hung_store_times_out_beside_other_traffic(team, monkeypatch, kbit, pause_s, limit_s):
    _, afar = await photos_for_a_site(team, 2, kbit)
    admin = ServedQueueLink._admin
    monkeypatch.setattr(ServedQueueLink, "_admin", lambda *each: b"hung-queue" in each[2] or admin(*each))

    async def look():
        while True:
            await afar.peek("photos")
            await trio.sleep(pause_s)

    team.start_soon(look)
    team.start_soon(look)
    await trio.sleep(12)
    with trio.fail_after(limit_s), pytest.raises(RequestTimeoutError):
        await afar.peek("hung-queue")


@pytest.mark.parametrize("names_itself", [False, True])
@in_team
async def test_a_call_to_the_own_hung_store_times_out(team, monkeypatch, names_itself):
    hub = await team.add()
    queues = hub.queues.at(team.ids[hub]) if names_itself else hub.queues.of()
    await queues.create("photos")

    async def hang(*_arguments):
        await trio.sleep_forever()

    monkeypatch.setattr(RealmQueues, "ask", hang)
    with trio.fail_after(61), pytest.raises(RequestTimeoutError):
        await queues.peek("photos")


@in_team
async def test_a_timeout_of_the_program_keeps_its_meaning_behind_a_page(team):
    _, afar = await photos_for_a_site(team, 9, 128)
    hub, site = team.ids

    @hub.on_request("hangs")
    async def hang(_request):
        await trio.sleep(20)

    team.start_soon(afar.peek, "photos")
    await trio.sleep(1)
    with trio.fail_after(4), pytest.raises(RequestTimeoutError):
        await site.request(team.ids[hub], "hangs", b"", timeout_s=3)
    with trio.fail_after(4), pytest.raises(RequestTimeoutError):
        await afar.publish("photos", b"x", timeout_s=3)
