"""A receiver that is absent holds up no message to the others, and what is given up for it is reported."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from dep2p import Dep2pError, Identity
from dep2p.base.limits import Limits
from dep2p.errors import DeliveryQueueFullError
from dep2p.testing import MemoryNetwork, open_nodes

LIMITS = Limits(delivery_queue_items_max=16)
SHARE = 16


def take_news(node):
    got = []

    @node.on_notify("news")
    async def take(notification):
        got.append(notification.body)

    return got


async def send_until_refused(node, peer, body=b""):
    with suppress(DeliveryQueueFullError):
        while True:
            await node.send(peer, "news", body, reliable=True, wait=False)


@pytest.mark.long_except("bytes")
@pytest.mark.parametrize("absence", ["several", "bytes", "no program", "left with all", "frozen"])
async def test_absent_receivers_that_fill_the_outbox_leave_room_for_a_present_one(autojump_clock, absence):
    network = MemoryNetwork()
    limits = Limits(delivery_queue_items_max=16, delivery_queue_bytes_max=400_000, message_bytes_max=50_000)
    async with open_nodes(3, network=network, limits=limits) as (sender, away, here):
        body = bytes(50_000 if absence == "bytes" else 1)
        if absence in ("several", "bytes"):
            for _ in range(4):
                await send_until_refused(sender, Identity.generate().peer_id, body)
        elif absence == "no program":
            await send_until_refused(sender, away.peer_id)
        else:

            @away.on_notify("news")
            async def stuck(notification):
                await trio.sleep_forever()

            await sender.send(away.peer_id, "news", b"", reliable=True)
            await trio.sleep(3)
            await send_until_refused(sender, away.peer_id)
            assert len(sender.delivery().outbox()) == 16
            if absence == "frozen":
                network.partition(sender.peer_id, away.peer_id)
            else:
                network.find(away.peer_id).kill()
        got = take_news(here)
        with trio.fail_after(60):
            for _ in range(40):
                receipt = await sender.send(here.peer_id, "news", body, reliable=True)
            await receipt.wait()
        assert len(got) == 40


@asynccontextmanager
async def one_of_two_died(*, captures):
    """A publisher, the bodies that a living subscriber gets, and the ids of the living and the dead receiver."""
    network, got = MemoryNetwork(), []

    async def read(node):
        with suppress(Dep2pError):
            async with node.subscribe("orders") as messages:
                async for message in messages:
                    if node is living:
                        got.append(message.body)

    async with open_nodes(3, network=network, limits=LIMITS) as (publisher, living, dead), trio.open_nursery() as tasks:
        tasks.start_soon(read, living)
        if captures:
            await dead.queues.of("test").create("history", {"capture": "orders"})
        else:
            tasks.start_soon(read, dead)
        await trio.sleep(5)
        network.find(dead.peer_id).kill()
        await trio.sleep(60)
        yield publisher, got, living.peer_id, dead.peer_id
        tasks.cancel_scope.cancel()


@pytest.mark.long_except("False-False")
@pytest.mark.parametrize(("captures", "is_named"), [(False, False), (False, True), (True, False)])
async def test_a_dead_receiver_stops_no_publish_that_can_do_without_it(autojump_clock, captures, is_named):
    async with one_of_two_died(captures=captures) as (publisher, got, living, dead):
        options = {"critical_peers": [dead, living], "wait_for": "any"} if is_named else {}
        with trio.fail_after(60):
            for _ in range(40):
                published = await publisher.publish_reliably("orders", b"", **options)
        await trio.sleep(2)
        assert len(got) == 40
        assert published.acknowledged_by == (living,)
        assert "the receiver is absent" in published.missing[dead]


async def test_a_publish_waits_for_a_dead_peer_that_it_names_as_critical(autojump_clock):
    async with one_of_two_died(captures=False) as (publisher, _got, _living, dead):
        with trio.move_on_after(100) as waiting:
            for _ in range(SHARE + 1):
                await publisher.publish_reliably("orders", b"", critical_peers=[dead])
        assert waiting.cancelled_caught
        assert publisher.delivery().lost() == []


async def test_a_publish_that_only_an_absent_queue_captures_waits_and_holds_up_no_other_topic(autojump_clock):
    network = MemoryNetwork()
    async with open_nodes(3, network=network, limits=LIMITS) as (publisher, living, dead), trio.open_nursery() as tasks:
        await dead.queues.of("test").create("orders", {"capture": "orders"})
        await living.queues.of("test").create("prices", {"capture": "prices"})
        await trio.sleep(5)
        network.find(dead.peer_id).kill()
        for _ in range(SHARE + 5):
            tasks.start_soon(publisher.publish_reliably, "orders", b"")
        await trio.sleep(60)
        with trio.fail_after(60):
            await (await publisher.publish_reliably("prices", b"")).wait()
        assert len(tasks.child_tasks) == 5
        assert publisher.delivery().lost() == []
        tasks.cancel_scope.cancel()
