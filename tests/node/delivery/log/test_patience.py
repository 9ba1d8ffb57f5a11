"""A message is kept for 30 days, but holds up its sender for five minutes at most. Accepted means stored."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import Node, Realm, StoreError, StreamClosedError
from dep2p.client import Client
from dep2p.testing import MemoryNetwork, open_nodes


@asynccontextmanager
async def pair(opening=Node.open, **options):
    """Yield a member with these options, and another with an outbox in memory."""
    realm, network = Realm.generate("team"), MemoryNetwork()
    ours, theirs = network.host(), network.host()
    async with (
        Node.open(realm, host=theirs, identity=theirs.identity, outbox="memory") as other,
        opening(realm, host=ours, identity=ours.identity, bootstrap=other.listen_addrs(), **options) as member,
    ):
        await trio.sleep(2)
        yield member, other, ours.peer_id


@pytest.mark.parametrize("opening", [Node.open, Client.embedded])
async def test_a_node_without_a_disk_refuses_to_send_reliably_and_still_receives(autojump_clock, opening):
    got = []

    async def keep(message):
        got.append(message.body)

    async with pair(opening) as (member, other, member_id):
        for each in (member, other):
            each.on_message("prices")(keep)
            each.on_notify("commands")(keep)
        await other.queues.of().create("jobs")
        await trio.sleep(3)
        for refused in (
            lambda: member.publish_reliably("prices", b"lost"),
            lambda: member.send(other.peer_id, "commands", b"lost", reliable=True),
            lambda: member.queues.send("jobs", b"lost", host=other.peer_id),
        ):
            with pytest.raises(StoreError, match="data_dir"):
                await refused()
        await (await other.publish_reliably("prices", b"1")).wait()
        await (await other.send(member_id, "commands", b"2", reliable=True)).wait()
    assert got == [b"1", b"1", b"2"]


async def test_a_fast_sender_keeps_to_the_pace_of_its_reader(autojump_clock):
    got = []
    async with open_nodes(2) as (shop, warehouse):

        @warehouse.on_notify("orders")
        async def keep(order):
            await trio.sleep(0.005)
            got.append(order.body)

        for _ in range(1_500):
            await shop.send(warehouse.peer_id, "orders", b"", reliable=True)
        assert len(got) >= 500


async def test_a_hung_handler_holds_up_its_sender_for_five_minutes(autojump_clock):
    async with open_nodes(2) as (shop, warehouse):

        @warehouse.on_notify("orders")
        async def hang(_order):
            await trio.sleep_forever()

        began_s = trio.current_time()
        for _ in range(1_100):
            await shop.send(warehouse.peer_id, "orders", b"", reliable=True)
        assert trio.current_time() - began_s == pytest.approx(300, abs=5)
        assert shop.outbox.drop() == 1_100


@pytest.mark.long
@pytest.mark.parametrize("outbox", ["memory", "disk"])
async def test_one_message_for_a_mistyped_name_does_not_stop_the_sends_to_a_member(autojump_clock, tmp_path, outbox):
    got = set()
    async with pair(data_dir=tmp_path, outbox=outbox) as (shop, warehouse, _):

        @warehouse.on_notify("orders")
        async def keep(order):
            got.add(order.body)

        async def send(first):
            for number in range(first, 70_000, 100):
                await shop.send(warehouse.peer_id, "orders", b"%d" % number, reliable=True)

        await shop.send(warehouse.peer_id, "odrers", b"0", reliable=True)
        await trio.sleep(600)
        with trio.fail_after(400):
            async with trio.open_nursery() as nursery:
                for first in range(100):
                    nursery.start_soon(send, first)
        await trio.sleep(30)
        assert len(got) == 70_000


async def test_the_list_of_failed_messages_holds_more_than_a_thousand_also_after_a_restart(autojump_clock, tmp_path):
    realm, network = Realm.generate("team"), MemoryNetwork()
    ours, away = network.host(), network.host()
    async with Node.open(realm, host=ours, identity=ours.identity, data_dir=tmp_path) as shop:
        async with trio.open_nursery() as nursery:
            for _ in range(1_200):
                nursery.start_soon(lambda: shop.send(away.peer_id, "orders", b"", reliable=True, ttl_s=1))
        await trio.sleep(5)
    async with Node.open(realm, host=network.host(ours.identity), identity=ours.identity, data_dir=tmp_path) as shop:
        assert len(shop.delivery().lost()) == 1_200


async def test_the_handlers_of_a_draining_node_still_publish_reliably(autojump_clock):
    results = []
    async with open_nodes(2) as (shop, converter):

        @shop.on_message("results")
        async def note(message):
            results.append(int(message.body))

        @converter.on_message("orders")
        async def convert(message):
            await trio.sleep(0.05)
            await converter.publish_reliably("results", message.body)

        await trio.sleep(2)
        sent = [await shop.publish_reliably("orders", b"%d" % number) for number in range(40)]
        await trio.sleep(0.5)
        await converter.drain()
        for each in sent:
            await each.wait()
    assert results == list(range(40))


async def test_a_listen_loop_that_raises_leaves_its_message_to_the_next(autojump_clock):
    async with open_nodes(2) as (shop, warehouse):
        receipt = await shop.send(warehouse.peer_id, "orders", b"7", reliable=True)
        with pytest.raises(KeyError):
            async with warehouse.listen("orders") as orders:
                raise KeyError((await anext(orders)).body)
        await trio.sleep(1)
        async with warehouse.listen("orders") as orders:
            assert (await anext(orders)).body == b"7" and not receipt.has_ended
        await receipt.wait()


async def test_a_pool_over_listen_confirms_nothing_for_a_worker_that_raises(autojump_clock):
    async def work(orders):
        raise KeyError((await anext(orders)).body)

    async with open_nodes(2) as (shop, warehouse):
        receipt = await shop.send(warehouse.peer_id, "orders", b"7", reliable=True)
        with pytest.RaisesGroup(KeyError):
            async with warehouse.listen("orders") as orders, trio.open_nursery() as pool:
                for _ in range(3):
                    pool.start_soon(work, orders)
        await trio.sleep(5)
        assert not receipt.has_ended and shop.outbox.drop() == 1


@pytest.mark.parametrize("outbox", ["memory", "disk"])
@pytest.mark.parametrize("name", ["orders", "odrers"])
async def test_a_mistyped_name_gives_way_only_to_other_programs(autojump_clock, tmp_path, monkeypatch, outbox, name):
    monkeypatch.setattr("dep2p.node.delivery.sending.pager.REACH", 10)
    monkeypatch.setattr("dep2p.protocols.delivery.sender.WINDOW_MAX", 10 if outbox == "memory" else 1_000)
    got = []
    async with pair(data_dir=tmp_path, outbox=outbox) as (shop, warehouse, _):

        @warehouse.on_notify("orders")
        async def keep(order):
            got.append(int(order.body))

        mistyped = await shop.send(warehouse.peer_id, "odrers", b"0", reliable=True)
        await trio.sleep(301)
        with trio.move_on_after(10):
            for number in range(20):
                await shop.send(warehouse.peer_id, name, b"%d" % number, reliable=True)
        await trio.sleep(10)
        assert (mistyped.has_ended, got) == ((True, list(range(20))) if name == "orders" else (False, []))
        shop.outbox.drop()


async def test_a_draining_node_takes_no_new_message_while_its_handlers_finish_and_then_sends_none(autojump_clock):
    got = []
    async with open_nodes(2) as (shop, converter):

        @converter.on_message("orders")
        async def convert(_message):
            await trio.sleep(2)

        @converter.on_notify("commands")
        async def obey(command):
            got.append(command.body)

        await trio.sleep(2)
        await (await shop.send(converter.peer_id, "commands", b"early", reliable=True)).wait()
        await shop.publish_reliably("orders", b"")
        async with trio.open_nursery() as nursery:
            await trio.sleep(0.5)
            nursery.start_soon(converter.drain)
            await trio.sleep(0.5)
            late = await shop.send(converter.peer_id, "commands", b"late", reliable=True)
        with pytest.raises(StreamClosedError):
            await converter.delivery().send(shop.peer_id, "results", b"")
        await trio.sleep(1)
        assert got == [b"early"] and not late.has_ended
        assert shop.outbox.drop() == 1
