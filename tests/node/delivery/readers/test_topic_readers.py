"""A reliable publish is acknowledged when a reader has handled it, and comes again when that reader dies first."""

import tempfile
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
import trio

from dep2p import Node, Realm
from dep2p.base.limits import Limits
from dep2p.client import Client
from dep2p.config.loader import load_config
from dep2p.daemon.api.app import ControlApp
from dep2p.daemon.api.context import open_control
from dep2p.daemon.http.listeners import open_unix
from dep2p.daemon.http.server import HttpServer
from dep2p.errors import DeliveryFailedError
from dep2p.node.delivery.base import journal
from dep2p.testing import MemoryNetwork
from tests.node.pubsub.nodes import pubsub_nodes, take, take_items, until

LIMITS = Limits(delivery_ack_timeout_s=0.1, delivery_retries=100, drain_timeout_s=0.05)


class CrashError(Exception):
    pass


@asynccontextmanager
async def _pair(is_behind_daemon):
    """A publisher, the peer id of another node, and that node or a client of it."""
    network, realm = MemoryNetwork(), Realm.generate("team")
    first, second = network.host(), network.host()
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder, trio.fail_after(60):
        config = load_config(flags={"node.data_dir": folder})
        async with (
            Node.open(realm, host=first, identity=first.identity, limits=LIMITS, outbox="memory") as ann,
            Node.open(realm, host=second, identity=second.identity, limits=LIMITS, outbox="memory") as bob,
            open_control(bob, config) as control,
            trio.open_nursery() as nursery,
        ):
            await ann.connect(bob.listen_addrs()[0])
            nursery.start_soon(HttpServer(control.bounds).serve, ControlApp(control), [open_unix(config.socket_path)])
            async with Client.open(config.socket_path) as client:
                yield ann, bob.peer_id, client if is_behind_daemon else bob
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("pattern", ["orders.new", "orders.*"])
@pytest.mark.parametrize("is_behind_daemon", [True, False])
async def test_the_next_reader_gets_what_a_dead_reader_held(is_behind_daemon, pattern):
    async with _pair(is_behind_daemon) as (ann, bob, reader), await ann.join("orders.new") as topic:
        held = []

        async def publish():
            await (await topic.publish(b"1", reliable=True, critical_peers=[bob])).wait()
            held.extend([await topic.publish(body, reliable=True, critical_peers=[bob]) for body in (b"2", b"3")])

        with suppress(CrashError):
            async with reader.subscribe(pattern) as messages:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(publish)
                    assert (await anext(messages)).body == b"1"
                    await anext(messages)
                assert not any(each.acknowledged_by for each in held)
                raise CrashError
        async with reader.subscribe(pattern) as messages:
            assert {(await anext(messages)).body for _ in held} == {b"2", b"3"}
        for each in held:  # the last one by leaving the block
            await each.wait()


async def test_a_reader_that_came_meanwhile_gets_it_too():
    async with _pair(True) as (ann, bob, client), await ann.join("orders") as topic, AsyncExitStack() as later:
        with suppress(CrashError):
            async with client.subscribe("orders") as messages:
                held = await topic.publish(b"1", reliable=True, critical_peers=[bob])
                await anext(messages)
                second = await later.enter_async_context(client.subscribe("orders"))
                raise CrashError
        assert (await anext(second)).body == b"1"
        await later.aclose()
        await held.wait()


async def test_a_message_that_was_being_validated_when_its_reader_left_reaches_the_next_one(autojump_clock):
    async with pubsub_nodes(2) as (ann, bob):
        validating, left = trio.Event(), trio.Event()

        async def slowly(_message):
            validating.set()
            await left.wait()
            return True

        async with await bob.join("orders") as topic, topic.subscribe():
            topic.add_validator(slowly)
            await until(lambda: ann.pubsub().peers("orders"))
            held = await ann.publish_reliably("orders", b"1")
            await validating.wait()
        left.set()
        await trio.sleep(1)
        async with bob.subscribe("orders") as messages:
            assert await take(messages, 1) == [b"1"]
        await held.wait()


async def test_a_message_that_a_full_buffer_drops_is_not_acknowledged(autojump_clock):
    async with pubsub_nodes(2) as (ann, bob), bob.subscribe("orders", buffer_items=1) as messages:
        await until(lambda: ann.pubsub().peers("orders"))
        dropped = await ann.publish_reliably("orders", b"1")
        await trio.sleep(1)
        await ann.publish("orders", b"2")
        await trio.sleep(1)
        assert await take_items(messages, 2) == [1, b"2"]
        with pytest.raises(DeliveryFailedError, match="full buffer"):
            await dropped.wait()


async def test_a_publish_to_several_receivers_costs_one_commit(tmp_path, monkeypatch):
    sizes, take_changes = [], journal._Changes.take_changes

    def counting(changes, **options):
        batch = take_changes(changes, **options)
        sizes.append(len(batch.added))
        return batch

    monkeypatch.setattr(journal._Changes, "take_changes", counting)
    async with pubsub_nodes(1, data_dir=tmp_path) as (ann,), await ann.join("orders") as topic:
        receivers = [MemoryNetwork().host().identity.peer_id for _ in range(3)]
        await topic.publish(b"1", reliable=True, critical_peers=receivers)
        assert [size for size in sizes if size] == [3]
        ann.delivery().drop()


async def test_a_publisher_waits_for_a_slow_subscriber_but_not_for_one_that_has_exited(autojump_clock):
    async with pubsub_nodes(2, limits=Limits(delivery_queue_items_max=4)) as (ann, bob), trio.open_nursery() as nursery:
        topic, accepted = await ann.join("t"), []

        async def publish():
            for _ in range(5):
                accepted.append(await topic.publish(b"", reliable=True))

        async with bob.subscribe("t"):
            await trio.sleep(1)
            nursery.start_soon(publish)
            await trio.sleep(60)
            assert len(accepted) == 4
        await trio.sleep(60)
        assert len(accepted) == 5
        with pytest.raises(DeliveryFailedError):
            await accepted[-1].wait()
