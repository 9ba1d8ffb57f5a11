"""Repair gives a channel neither what it has finished, nor what is older than the channel."""

import pytest
import trio

from dep2p import Node, Realm
from tests.node.history.capture.capture_setup import fleet, numbered, reliably
from tests.node.history.capture.repair_setup import add_copy, cut_off, stored
from tests.node.history.capture.repair_setup import network as network


async def work(node, channel="jobs"):
    done = []
    async with node.queues.of().consume("readings", channel) as jobs:
        with trio.move_on_after(20):
            async for job in jobs:
                done.append(job.body)
                await job.finish()
    return done


@pytest.mark.long_except("upgrade-1")
@pytest.mark.parametrize("kept", [1, 3])
@pytest.mark.parametrize("lost_notes", ["", "removals"], ids=["upgrade", "crash"])
async def test_aged_jobs_that_were_removed_without_a_record_stay_finished(
    autojump_clock, network, tmp_path, kept, lost_notes
):
    realm, hub, host = Realm.generate("test"), network.host(), network.host()
    async with Node.open(realm, host=hub, identity=hub.identity, outbox="memory") as archive:
        realm = realm.with_bootstrap(archive.listen_addrs())
        async with Node.open(realm, host=host, identity=host.identity, data_dir=tmp_path) as worker:
            await add_copy(archive)
            await add_copy(worker, retention_items=kept, dedup_window_s=30)
            await work(worker)
            await reliably(worker, [b"0"])
            await trio.sleep(1)
            await reliably(archive, numbered(1, 6))
            assert await work(worker) == numbered(0, 6)
            await trio.sleep(150)
            (queue,) = worker.queue_store.engine.registry.capturing
            for name in [each for each in queue.notes if each.startswith(lost_notes) and each != "log"]:
                queue.set_note(name, None)
            await worker.queue_store.engine.flush()
        network.remove(host.peer_id)
        missed = [b"missed"] if lost_notes else []
        for body in missed:
            await archive.publish("sensors.a", body)
        await trio.sleep(30)
        async with Node.open(
            realm, host=network.host(host.identity), identity=host.identity, data_dir=tmp_path
        ) as worker:
            assert await work(worker) == missed
            assert await stored(worker) == [*numbered(0, 6), *missed][-kept:]


async def test_each_channel_gets_repaired_messages_from_its_own_start(autojump_clock, network):
    async with fleet(2, network=network) as (archive, worker):
        queues = worker.queues.of()
        await cut_off(network, worker, [archive])
        await archive.publish("sensors.a", b"0")
        await trio.sleep(10)
        await add_copy(worker)
        await archive.publish("sensors.a", b"1")
        await trio.sleep(10)
        for name in ("first", "late", "all"):
            await queues.create_channel("readings", name, from_start=name == "all")
        await queues.create_channel("readings", "end", start="end")
        await trio.sleep(1)
        await archive.publish("sensors.a", b"2")
        await trio.sleep(30)
        network.heal()
        await trio.sleep(60)
        for low, name in enumerate(("all", "first", "late")):
            assert await work(worker, name) == numbered(low, 3)
        assert await work(worker, "end") == [b"2"]
        await queues.seek("readings", "late", "start")
        assert await work(worker, "late") == numbered(0, 3)
