"""A broker that stops cleanly takes no job from its worker, and charges none that has not begun."""

from contextlib import AsyncExitStack, closing

import pytest
import trio

from dep2p import Identity, Realm
from dep2p.client import Client
from dep2p.testing import MemoryNetwork
from tests.daemon.processes import DaemonProcess
from tests.node.history.capture.clients_setup import two_clients
from tests.node.queues.nodes import queue_sides


@pytest.fixture
def broker(tmp_path):
    realm, identity = Realm.generate("team"), Identity.generate()
    return lambda: Client.embedded(realm, host=MemoryNetwork().host(identity), identity=identity, data_dir=tmp_path)


@pytest.mark.parametrize("exclusive", [False, True])
async def test_received_messages_stay_hidden_for_their_time_and_can_be_acknowledged(autojump_clock, broker, exclusive):
    async def receive(client, count=16, **options):
        return await client.queues.simple_consumer("jobs", "work").receive(count, exclusive=exclusive, **options)

    async with broker() as client:
        jobs = await client.queues.create("jobs", {"order": "strict"})
        for body, key in ((b"acknowledged", "a"), (b"forgotten", "b"), (b"next", "a")):
            await jobs.publish(body, key=key)
        held = await receive(client, 2, invisible_s=60, attempt_id="first")
    async with broker() as client:
        assert [each.body for each in await receive(client, invisible_s=600)] == ([] if exclusive else [b"next"])
    async with broker() as client:
        assert await receive(client) == []
        again = await receive(client, invisible_s=30, attempt_id="first")
        assert [each.handle for each in again] == [each.handle for each in held]
    async with broker() as client:
        await client.queues.simple_consumer("jobs", "work").ack(held[0])
        await trio.sleep(30)
        rest = {(each.body, each.attempts) for each in await receive(client)}
        assert rest == ({(b"forgotten", 2), (b"next", 1)} if exclusive else {(b"forgotten", 2)})
        assert await receive(client) == []


async def test_a_last_attempt_that_is_held_becomes_no_dead_letter(autojump_clock, broker):
    async with broker() as client:
        jobs = await client.queues.create("jobs", {"max_attempts": 1})
        await jobs.publish(b"job")
        (held,) = await jobs.simple_consumer("work").receive()
    async with broker() as client:
        consumer = client.queues.simple_consumer("jobs", "work")
        assert await consumer.receive() == []
        await consumer.ack(held)


@pytest.mark.parametrize("mode", ["normal", "fifo"])
@pytest.mark.parametrize("kind", ["node", "client"])
async def test_a_draining_broker_gets_back_the_jobs_that_have_not_begun(autojump_clock, kind, mode):
    async def handle(message):
        await trio.sleep(8)

    async with AsyncExitStack() as stack:
        if kind == "node":
            host, worker = await stack.enter_async_context(queue_sides(2))
            queues, drain = worker.at(host), host.service.drain
        else:
            host, worker = await stack.enter_async_context(two_clients())
            queues, drain = worker.queues.at(await host.peer_id()), host.admin.drain
        jobs = await queues.create("jobs")
        await jobs.publish_many([b"job"] * 10)
        async with jobs.consumer("work", handle, mode=mode, concurrency=1, cache_items=10) as consumer:
            await trio.sleep(5)
            await drain()
            await trio.sleep(5)
            counts = consumer.statistics()
            assert (counts["done"], counts["released"], consumer.cached) == (1, 9, 0)


@pytest.mark.real
async def test_a_stopping_daemon_charges_no_job_that_its_programs_had_not_begun(tmp_path_factory):
    folder = tmp_path_factory.mktemp("d")

    async def handle(message):
        await trio.sleep_forever()

    with closing(DaemonProcess(folder, "--set", "limits.drain_timeout_s=3").wait_ready()) as daemon:
        async with Client.open(daemon.socket, drain_timeout_s=0) as client:
            jobs = await client.queues.create("jobs")
            for channel in ("pushed", "looped"):
                await client.queues.create_channel("jobs", channel)
            await jobs.publish_many([b"job"] * 5)
            async with (
                jobs.consumer("pushed", handle, concurrency=1, cache_items=5) as consumer,
                jobs.consume("looped", max_in_flight=5) as messages,
            ):
                await anext(messages)
                while consumer.cached < 5:  # noqa: ASYNC110
                    await trio.sleep(0.01)
                await trio.to_thread.run_sync(daemon.end)
    with closing(DaemonProcess(folder).wait_ready()) as daemon:
        async with Client.open(daemon.socket) as client:
            for channel in ("pushed", "looped"):
                async with client.queues.consume("jobs", channel, max_in_flight=5, count=5) as messages:
                    assert [each.attempts async for each in messages] == [2, 1, 1, 1, 1], channel
