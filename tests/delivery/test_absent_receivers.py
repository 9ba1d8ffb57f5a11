"""A receiver that is absent holds up no message to the others, and what is given up for it is reported."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from dep2p import Dep2pError, Identity, Node, Realm
from dep2p.base.limits import Limits
from dep2p.daemon.api.monitor.drop_counters import shown_as
from dep2p.errors import DeliveryFailedError, DeliveryQueueFullError
from dep2p.protocols.delivery.states import DeliveryState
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


@pytest.mark.long_except("own program")
@pytest.mark.parametrize("absence", ["node", "program", "own program"])
async def test_optional_messages_beyond_the_share_fail_and_can_be_replayed(autojump_clock, absence):
    network = MemoryNetwork()
    async with open_nodes(2, network=network, limits=LIMITS) as (sender, away):
        if absence == "own program":
            away = sender
        elif absence == "node":
            network.partition(sender.peer_id, away.peer_id)
            await trio.sleep(60)
        delivery, bodies = sender.delivery(), [b"%d" % number for number in range(40)]
        with trio.fail_after(60):
            receipts = [await delivery.send(away.peer_id, "news", body, is_optional=True) for body in bodies]
        kept = len(delivery.outbox())
        assert SHARE <= kept <= 16
        assert [each.state is DeliveryState.FAILED for each in receipts] == [False] * kept + [True] * (40 - kept)
        assert len({each.id for each in receipts}) == 40
        with pytest.raises(DeliveryFailedError, match="did not take the message: it was not kept"):
            await receipts[-1].wait()
        assert sender.counters()["delivery_messages_given_up_absent"] == 40 - kept
        assert shown_as("delivery_messages_given_up_absent") is not None

        network.heal()
        got = take_news(away)
        assert await delivery.replay() == 40 - kept
        await delivery.flush()
        assert got == bodies


async def test_nothing_is_given_up_for_a_program_that_restarts_or_is_slow(autojump_clock):
    async with open_nodes(2, limits=LIMITS) as (sender, receiver), trio.open_nursery() as nursery:
        got = []

        async def take(notification):
            await trio.sleep(3)
            got.append(notification.body)

        async def restart():
            await trio.sleep(5)
            receiver.on_notify("news")(take)

        delivery = sender.delivery()
        async with receiver.listen("news") as first:
            await (await delivery.send(receiver.peer_id, "news", b"first")).wait()
            await anext(first)
        nursery.start_soon(restart)
        for _ in range(40):
            await delivery.send(receiver.peer_id, "news", b"", is_optional=True)
        await delivery.flush()
        assert len(got) == 40


async def test_any_number_of_absent_receivers_blocks_no_optional_message(autojump_clock):
    async with open_nodes(2, limits=Limits(delivery_queue_bytes_max=16 * 512)) as (sender, here):
        got, delivery = take_news(here), sender.delivery()
        with trio.fail_after(60):
            for _ in range(60):
                await delivery.send(Identity.generate().peer_id, "news", b"", is_optional=True)
                await (await delivery.send(here.peer_id, "news", b"", is_optional=True)).wait()
        assert len(got) == 60
        assert len(delivery.outbox()) <= 2 * 16


@pytest.mark.real
async def test_messages_that_were_given_up_are_listed_after_a_restart(tmp_path):
    realm, away = Realm.generate("team"), Identity.generate().peer_id
    for run in (1, 2):
        async with Node.open(realm, listen=(), data_dir=tmp_path, limits=LIMITS) as node:
            for _ in range(20):
                await node.delivery().send(away, "news", b"", is_optional=True)
            assert len(node.delivery().outbox()) == SHARE
            assert len({each.id for each in node.delivery().lost()}) == 20 * run - SHARE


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
