"""Programs on several members start in any order."""

import math

import pytest
import trio

from dep2p import DeliveryExpiredError
from dep2p.client import Client, DaemonUnreachableError, NotCapturedError, QueueAccessError, QueueNotFoundError
from tests.node.delivery.daemons import at_a_site
from tests.node.history.capture.clients_setup import two_clients


@pytest.mark.parametrize("options", [{}, {"capture": "shop.>"}], ids=["queue", "capture"])
async def test_a_second_queue_warns_at_each_start_unless_it_is_a_copy(autojump_clock, caplog, options):
    async with two_clients() as (owner, other):
        for client in (owner, other, owner, other):
            caplog.clear()
            await client.queues.of("team").create("orders", options)
            is_warned = f"{await owner.peer_id()} also hosts a queue 'orders'" in caplog.text
            assert is_warned == ("also hosts" in caplog.text) == (client is other and not options)
            await trio.sleep(6)


async def test_find_warns_at_a_second_copy_whose_workers_would_repeat_the_jobs(autojump_clock, caplog):
    async with two_clients() as (owner, other):
        for client in (owner, other):
            await client.queues.of("team").create("orders", {"capture": "shop.>"})
            await trio.sleep(6)
        await owner.queues.find("orders")
        assert "queues.find" not in caplog.text
        await other.queues.find("orders")
        assert "each job is done twice" in caplog.text


async def found(client, _queues):
    return (await (await client.queues.find("orders")).simple_consumer("orders", "work").receive())[0]


async def polled(_client, queues):
    return (await queues.simple_consumer("orders", "work").receive())[0]


async def looped(_client, queues):
    async with queues.consume("orders", "work") as messages:
        return await anext(messages)


async def pushed(_client, queues):
    sender, receiver = trio.open_memory_channel(1)

    async def handle(message):
        await sender.send(message)

    async with queues.consumer("orders", "work", handle):
        return await receiver.receive()


async def durable(client, _queues):
    async with client.subscribe("shop.>", durable="audit") as messages:
        return await anext(messages)


@pytest.mark.parametrize("read", [found, polled, looped, pushed, durable])
async def test_a_reader_waits_for_its_queue_as_long_as_it_is_told(autojump_clock, caplog, read):
    async def start_late(broker):
        await trio.sleep(30)
        await broker.queues.of("team").create("orders", {"capture": "shop.>"})
        await broker.queues.of("team").create_channel("orders", "work")
        await broker.publish_reliably("shop.placed", b"17")

    async with two_clients(startup_wait_s=20) as (broker, worker), trio.open_nursery() as nursery:
        queues = worker.queues.at(await broker.peer_id())
        nursery.start_soon(start_late, broker)
        with pytest.raises((QueueNotFoundError, NotCapturedError)):
            await read(worker, queues)
        assert caplog.text.count(" waits: ") == 1
        assert (await read(worker, queues)).body == b"17"


async def test_a_refused_right_is_not_waited_for(autojump_clock):
    async with two_clients(startup_wait_s=math.inf) as (broker, worker):
        await broker.queues.of("team").create("orders", {"capture": "shop.>"}, access={"consume": "owner"})
        for read in (polled, looped, pushed, durable):
            with trio.fail_after(30), pytest.raises(QueueAccessError):
                await read(worker, worker.queues.at(await broker.peer_id()))


async def test_a_handler_that_still_waits_does_not_delay_the_end(autojump_clock, caplog):
    async with two_clients(startup_wait_s=math.inf) as (client, _other):

        @client.on_message("shop.>", durable="audit")
        async def audit(message): ...

        await trio.sleep(5)
    assert " waits: " in caplog.text and "did not finish" not in caplog.text


@pytest.mark.parametrize("wait_s", [-1, math.nan])
async def test_a_wrong_wait_is_refused(wait_s, tmp_path):
    with pytest.raises(ValueError, match="startup_wait_s"):
        async with Client.open(data_dir=tmp_path, startup_wait_s=wait_s):
            pass


async def reachable_after(daemon, seconds):
    await trio.sleep(seconds)
    daemon.is_reachable = True


@at_a_site
async def test_the_first_calls_wait_for_their_daemon_in_order_and_later_ones_do_not(site):
    home = await site.daemon()
    async with home.client() as reader, reader.subscribe("news") as news:
        home.is_reachable = False
        async with home.client(startup_wait_s=60) as client:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reachable_after, home, 30)
                for body in b"1", b"2", b"3":
                    nursery.start_soon(client.publish, "news", body)
                    await trio.sleep(1)
            assert [(await anext(news)).body for _ in range(3)] == [b"1", b"2", b"3"]
            home.is_reachable = False
            home.cut_newest_link()
            await trio.sleep(1)
            with trio.fail_after(1), pytest.raises(DaemonUnreachableError):
                await client.status()


@at_a_site
async def test_the_first_call_fails_after_its_wait(site):
    home = await site.daemon()
    home.is_reachable, began_s = False, trio.current_time()
    async with home.client(startup_wait_s=20) as client:
        with pytest.raises(DaemonUnreachableError):
            await client.status()
    assert trio.current_time() - began_s == pytest.approx(20, abs=0.1)


@at_a_site
async def test_a_command_expires_while_it_waits_for_its_daemon(site):
    home, peer = await site.pair()
    home.is_reachable = False
    async with home.client(startup_wait_s=60) as client, trio.open_nursery() as nursery:
        nursery.start_soon(reachable_after, home, 30)
        with pytest.raises(DeliveryExpiredError, match="was not sent"):
            await client.send(peer.control.node.peer_id, "drawer", b"open", reliable=True, ttl_s=10)


@at_a_site
async def test_a_job_expires_while_it_waits_for_its_daemon(site):
    home = await site.daemon()
    await home.control.node.queues.of("team").create("jobs")
    home.is_reachable = False
    async with home.client(startup_wait_s=60) as client, trio.open_nursery() as nursery:
        nursery.start_soon(reachable_after, home, 30)
        with pytest.raises(DeliveryExpiredError, match="was not sent"):
            await client.queues.send("jobs", b"open", ttl_s=10)
