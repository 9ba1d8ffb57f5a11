"""A subscriber without a lasting identity that vanishes may have been killed, or only be cut off."""

import logging
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from unittest.mock import patch

import pytest
import trio

from dep2p import Identity, Lagged, Limits, Node, NoPeersSubscribedError, Realm
from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.protocols.delivery.lanes import PRECAUTION_LANE, ReaderPool
from dep2p.storage.delivery_store import DeliveryBatch, SendWindowRow
from dep2p.testing import MemoryNetwork
from dep2p.testing.virtual_time import VirtualClocks, run_with_clocks
from tests.node.delivery.log.log_setup import read
from tests.outboxes import with_outbox

DAY_S = 86_400
ORDERS = [b"%d" % number for number in range(5)]


class Shop:
    """A server that publishes orders and archives them itself, and runs of a program without a data directory."""

    def __init__(self, folder, clocks):
        self.folder, self.clocks, self.network = folder, clocks, MemoryNetwork(latency_s=0.01)
        self.realm, self.identity, self.addr = Realm.generate("shop"), Identity.generate(), None
        self.hosts = {}

    @asynccontextmanager
    async def serving(self, *, has_disk=True, **limits):
        host = self.network.host(self.identity)
        self.addr = host.addr = self.addr or host.addr
        options = {"data_dir": self.folder if has_disk else None, "limits": Limits(**limits)}
        async with Node.open(self.realm, host=host, identity=self.identity, **with_outbox(options)) as self.server:

            @self.server.on_message("orders.*")
            async def archive(_order):
                pass

            await trio.sleep(0.1)
            yield self.server
        host.kill()

    @asynccontextmanager
    async def running(self, *, is_transient=True, **options):
        host = self.network.host()
        self.hosts[host.peer_id] = host
        host.listen_addrs = list  # nobody can dial it
        async with Node.open(host=host, identity=host.identity, bootstrap=[self.addr], **with_outbox(options)) as node:
            node._is_transient = is_transient  # a node without an identity cannot be given a host
            await node.join_realm(self.realm, addrs=[self.addr])
            yield node
        host.kill()

    @asynccontextmanager
    async def subscribed(self, topic="orders.*", group=None, **options):
        async with self.running(**options) as node, node.subscribe(topic, group=group) as orders:
            await trio.sleep(5)
            yield node, orders

    async def cut(self, node):
        for other in (self.identity.peer_id, *self.hosts):
            self.network.partition(node.peer_id, other)
        for connection in self.hosts[node.peer_id].connections():
            connection.twin.end("liveness")
            connection.end("liveness")
        await trio.sleep(1)

    async def publish(self, bodies=ORDERS, topic="orders.new", **options):
        """Each receipt must be good at once, whoever is away."""
        for body in bodies:
            published = await self.server.publish_reliably(topic, body, **options)
            with trio.fail_after(1):
                await published.wait()

    async def pass_time(self, seconds):
        for _ in range(4):  # what a sweep finds depends on the records that have expired before it
            self.clocks.loop.jump(seconds / 4)
            await trio.sleep(31)

    async def until_swept(self):
        await self.pass_time(DAY_S)
        await self.pass_time(2_400)

    @property
    def log(self):
        return self.server.delivery().log

    async def stored_about(self, peer):
        """Return the keys of the lanes and the notes that name a member. `reader PEER` has a bound of its own."""
        await self.log.context.journal.flush()
        found = self.log.context.journal.store.load(self.realm.realm_id)
        return [key for key in (*found.windows, *found.notes) if peer in key and not key.startswith("reader ")]


@pytest.fixture
def play(tmp_path):
    def run(story):
        clocks = VirtualClocks()
        run_with_clocks(lambda: story(Shop(tmp_path, clocks)), 1, clocks)

    return run


def told(items):
    return sum(each.count for each in items if isinstance(each, Lagged))


def bodies(items):
    return [each for each in items if not isinstance(each, Lagged)]


@pytest.mark.parametrize("group", [None, "packers"])
@pytest.mark.parametrize("has_disk", [True, False])
def test_a_reader_that_is_back_within_five_minutes_misses_nothing(play, has_disk, group):
    async def story(shop):
        async with shop.serving(has_disk=has_disk) as server, shop.subscribed(group=group) as (node, orders):
            await shop.cut(node)
            await shop.publish()
            await trio.sleep(120)
            assert not server.delivery().outbox()
            shop.network.heal()
            assert await read(orders, 100) == ORDERS
            assert not shop.log.lane(ReaderPool.VANISHED, PRECAUTION_LANE).backlog and not server.delivery().lost()

    play(story)


def test_a_reader_gets_what_its_restarted_publisher_accepts_before_they_meet(play):
    async def story(shop):
        async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
            await stack.enter_async_context(shop.serving())
            orders = await nursery.start(subscribe_for_ever, shop)
            await stack.aclose()
            await shop.cut(shop.node)
            await trio.sleep(600)
            async with shop.serving():
                await shop.publish()
                shop.network.heal()
                assert await read(orders, 100) == ORDERS
            nursery.cancel_scope.cancel()

    play(story)


async def subscribe_for_ever(shop, *, task_status):
    async with shop.subscribed() as (shop.node, orders):
        task_status.started(orders)
        await trio.sleep_forever()


def test_a_longer_absence_becomes_an_exact_gap(play):
    async def story(shop):
        async with shop.serving(), shop.subscribed() as (node, orders):
            await shop.cut(node)
            await shop.publish(ttl_s=DAY_S)
            await shop.pass_time(3_600)
            assert not shop.log.lane(ReaderPool.VANISHED, PRECAUTION_LANE).backlog
            await shop.publish()
            shop.network.heal()
            assert await read(orders, 200) == [Lagged(10)]

    play(story)


@pytest.mark.parametrize(("hours", "items"), [(23, [Lagged(5)]), (72, [])])
def test_a_gap_is_kept_for_a_day(play, hours, items):
    async def story(shop):
        async with shop.serving(), shop.subscribed() as (node, orders):
            await shop.cut(node)
            await shop.publish(ttl_s=7 * DAY_S)
            await shop.pass_time(hours * 3_600)
            shop.network.heal()
            assert await read(orders, 200) == items
            await shop.server.publish_reliably("orders.new", b"next")
            assert await read(orders, 10) == [b"next"]

    play(story)


def test_what_has_expired_or_found_no_room_becomes_a_gap(play):
    async def story(shop):
        async with shop.serving(delivery_queue_bytes_max=8_000_000), shop.subscribed() as (node, orders):
            await shop.cut(node)
            await shop.publish([b"brief"], ttl_s=5)
            await shop.publish(large := [bytes([number]) * 600_000 for number in range(4)])
            await trio.sleep(20)
            shop.network.heal()
            got = await read(orders, 100)
            assert (bodies(got) == large[:2], told(got)) == (True, 3)

    play(story)


def test_each_of_two_readers_gets_only_what_it_has_missed(play):
    async def story(shop):
        async with shop.serving(), shop.subscribed() as (first, its), shop.subscribed() as (second, others):
            await shop.cut(first)
            await shop.server.publish_reliably("orders.new", b"early")
            assert await read(others, 5) == [b"early"]
            await shop.cut(second)
            await shop.publish([b"late"])
            shop.network.heal()
            assert await read(its, 100) == [b"early", b"late"]
            assert await read(others, 10) == [b"late"]

    play(story)


def test_a_job_goes_to_only_one_of_two_vanished_workers(play):
    async def story(shop):
        async with (
            shop.serving(),
            shop.subscribed(group="g") as (one, its),
            shop.subscribed(group="g") as (two, others),
        ):
            await shop.cut(one)
            await shop.cut(two)
            await shop.publish()
            shop.network.heal()
            await trio.sleep(60)
            assert sorted([*await read(its, 30), *await read(others, 30)]) == ORDERS

    play(story)


@contextmanager
def slow_backfill():
    async def copy_late(*arguments, real=Backfill._copy_page):
        await trio.sleep(100)
        return await real(*arguments)

    with patch.object(Backfill, "_copy_page", copy_late):
        yield


async def until_backfill(shop):
    shop.network.heal()
    while not shop.log.lane(ReaderPool.VANISHED, PRECAUTION_LANE).pins:  # noqa: ASYNC110
        await trio.sleep(1)


def test_a_reader_that_vanishes_again_during_its_backfill_misses_nothing(play):
    async def story(shop):
        async with shop.serving(), shop.subscribed() as (node, orders):
            await shop.cut(node)
            await shop.publish(ORDERS[:2], ttl_s=3_600)
            with slow_backfill():
                await until_backfill(shop)
                await shop.cut(node)
                await shop.publish(ORDERS[2:], ttl_s=3_600)
                shop.network.heal()
                assert await read(orders, 400) == ORDERS

    play(story)


def test_a_publisher_that_stops_during_a_backfill_still_tells_what_had_no_copy(play):
    async def story(shop):
        async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
            await stack.enter_async_context(shop.serving())
            orders = await nursery.start(subscribe_for_ever, shop)
            await shop.cut(shop.node)
            await shop.publish([b"brief"], ttl_s=1)
            await shop.publish([b"kept"], ttl_s=3_600)
            await trio.sleep(5)
            with slow_backfill():
                await until_backfill(shop)
                await stack.aclose()
            async with shop.serving():
                got = await read(orders, 100)
            assert bodies(got) == [b"kept"] and told(got) >= 1
            nursery.cancel_scope.cancel()

    play(story)


def test_a_vanished_reader_is_nobody_to_acknowledge(play):
    async def story(shop):
        async with shop.serving() as server, shop.subscribed("prices") as (node, _prices):
            await shop.cut(node)
            with pytest.raises(NoPeersSubscribedError):
                await server.publish_reliably("prices", b"1")

    play(story)


def test_a_reader_that_has_left_the_realm_gets_nothing_from_before_its_return(play):
    async def story(shop):
        async with shop.serving(), shop.running() as node:
            async with node.subscribe("orders.*"):
                await trio.sleep(5)
                await node.leave_realm(shop.realm.name)
            await trio.sleep(5)
            await shop.publish()
            assert not shop.server.delivery().topics.readers.vanished.absences

    play(story)


def test_dropping_the_outbox_drops_the_spare_copies_too(play):
    async def story(shop):
        async with shop.serving() as server, shop.subscribed() as (node, orders):
            await shop.cut(node)
            await shop.publish()
            server.delivery().drop()
            shop.network.heal()
            assert await read(orders, 100) == [Lagged(5)]

    play(story)


# The warning


def warnings_in(caplog):
    return [each for each in caplog.records if each.levelno == logging.WARNING and "data_dir" in each.getMessage()]


@pytest.mark.parametrize(("is_transient", "count"), [(True, 1), (False, 0)])
def test_only_a_transient_subscriber_is_warned_when_it_reconnects(play, caplog, is_transient, count):
    async def story(shop):
        async with shop.serving(), shop.subscribed(is_transient=is_transient) as (node, _orders):
            assert not warnings_in(caplog)
            await shop.cut(node)
            shop.network.heal()
            await trio.sleep(100)
            assert ["'orders.*'" in each.getMessage() for each in warnings_in(caplog)] == [True] * count

    play(story)


def test_a_node_without_a_subscription_is_not_warned(play, caplog):
    async def story(shop):
        async with shop.serving(), shop.running() as node:
            await trio.sleep(5)
            await shop.cut(node)
            shop.network.heal()
            await trio.sleep(100)
            assert [each.state for each in node.members()] == ["up"] and not warnings_in(caplog)

    play(story)


def test_runs_that_come_and_go_are_no_reconnection(play, caplog):
    async def story(shop):
        host = shop.network.host()
        shop.addr = host.addr
        async with Node.open(host=host, identity=host.identity, outbox="memory") as node:
            node._is_transient = True
            await node.join_realm(shop.realm)
            async with node.subscribe("orders.*"):
                for _ in range(3):
                    async with shop.running():
                        await trio.sleep(5)
                    await trio.sleep(5)
        assert not warnings_in(caplog)

    play(story)


# Ended runs


@pytest.mark.parametrize("is_transient", [True, False])
def test_only_an_ended_run_leaves_nothing_in_the_outbox(play, is_transient):
    async def story(shop):
        async with shop.serving():
            async with shop.subscribed(is_transient=is_transient) as (node, orders):
                await shop.server.publish_reliably("orders.new", b"1")
                assert await read(orders, 5) == [b"1"]
            assert await shop.stored_about(node.peer_id)
            await shop.until_swept()
            assert bool(await shop.stored_about(node.peer_id)) != is_transient
            assert bool(shop.log.lanes_of(node.peer_id)) != is_transient

    play(story)


def test_a_run_that_is_killed_with_a_message_under_way_is_forgotten_with_that_loss(play):
    async def story(shop):
        async with shop.serving() as server:
            async with shop.subscribed() as (node, _orders):
                await server.publish_reliably("orders.new", b"unread", ttl_s=300)
                await trio.sleep(1)
                await shop.cut(node)
                shop.hosts[node.peer_id].kill()
            await shop.publish()
            await shop.until_swept()
            assert len(server.delivery().lost()) == 1 and shop.log.lanes_of(node.peer_id)
            server.delivery().forget_lost()
            await shop.pass_time(2_400)
            assert await shop.stored_about(node.peer_id) == []
            assert not [key for key in shop.log.context.notes if key.startswith("vanished")]

    play(story)


@pytest.mark.parametrize("count", [5, 50])
def test_the_rows_that_earlier_releases_have_left_are_deleted(play, count):
    ended = [Identity.generate().peer_id for _ in range(count)]

    async def story(shop):
        async with shop.serving():
            journal, realm = shop.log.context.journal, shop.realm.realm_id
            await journal.flush()
            journal.store.commit(
                DeliveryBatch(epochs={(realm, f"{each}/4"): SendWindowRow(bytes(8), 2) for each in ended})
            )
        async with shop.serving(peers_known_max=20):
            assert sum(bool(shop.log.lanes_of(each)) for each in ended) == (count if count < 20 else 0)
            if count < 20:
                await shop.pass_time(2_400)
            assert [key for each in ended for key in await shop.stored_about(each)] == []

    play(story)
