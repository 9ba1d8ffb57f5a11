"""Queues capture topics, and subscribers catch up from them."""

import pytest
import trio

from dep2p import (
    DeliveryFailedError,
    HistoryGap,
    MessageTooLargeError,
    Node,
    NotCapturedError,
    QueueAccessError,
    Realm,
    SealedNames,
    SubscriptionTakenError,
)
from dep2p.node.history.capture.envelope import attributes_of, envelope_in, message_of
from dep2p.node.history.capture.recording.last_value_index import LastValueIndex
from dep2p.node.history.capture.recording.log_pages import LogPages
from dep2p.protocols.queues.message import NewMessage
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.history.capture.capture_setup import all_of, fleet, gaps_marked, isolate, numbered, reliably, take


async def test_a_consumer_reads_captured_messages_with_topic_sender_and_headers(autojump_clock):
    async with fleet(2) as (keeper, device):
        await device.publish("sensors.a.temp", b"21", headers={"unit": "C"})
        await device.publish("other", b"no", on_no_peers="ok")
        await trio.sleep(1)
        await keeper.publish("sensors.own", b"mine")
        await trio.sleep(1)
        info = await keeper.queues.of().info("readings")
        assert (info.messages, info.kept, info.options.retention_s) == (0, 2, 7 * 86_400)
        async with device.queues.at(keeper.peer_id).consume("readings", "app", max_in_flight=2) as messages:
            first, second = await anext(messages), await anext(messages)
        assert (first.key, first.body, first.headers["unit"]) == ("sensors.a.temp", b"21", "C")
        assert (first.headers["$dep2p/sender"], second.body) == (device.peer_id, b"mine")


async def test_history_then_live_without_gap_or_duplicate(autojump_clock):
    async with fleet() as (_, device, reader), trio.open_nursery() as nursery:

        async def publish():
            for body in numbered(0, 3_000):
                await device.publish("sensors.a", body)
                if body.endswith(b"00"):
                    await trio.sleep(0.01)

        nursery.start_soon(publish)
        await trio.sleep(0.15)
        async with reader.subscribe("sensors.*", since_s=3_600, buffer_items=10) as messages:
            assert await all_of(messages) == numbered(0, 3_000)


async def test_last_gives_each_topic_once_and_only_the_wanted_ones(autojump_clock):
    async with fleet() as (_, device, reader):
        for topic, body in [("a.temp", b"1"), ("b.temp", b"2"), ("a.wind", b"3"), ("a.temp", b"4")]:
            await device.publish(f"sensors.{topic}", body, headers={"n": 1})
        await trio.sleep(1)
        async with reader.subscribe("sensors.a.wind", last=True) as messages:
            message = await anext(messages)
            assert (message.body, message.sender, dict(message.headers)) == (b"3", device.peer_id, {"n": 1})
        async with reader.subscribe("sensors.*.temp", last=True) as messages:
            assert await all_of(messages) == [b"2", b"4"]
            await device.publish("sensors.c.wind", b"5")
            await device.publish("sensors.c.temp", b"6")
            with trio.fail_after(1):
                assert await take(messages, 1) == [b"6"]


async def test_a_queue_of_last_values_stays_small_and_live_readers_get_everything(autojump_clock):
    async with fleet(options={"capture_last": True}) as (keeper, device, reader):
        async with reader.subscribe("sensors.>", last=True) as messages:
            for number in range(300):
                await device.publish(f"sensors.{number % 3}", b"%d" % number)
            assert await all_of(messages) == numbered(0, 300)
        assert (await keeper.queues.of().info("readings")).kept == 3
        async with reader.subscribe("sensors.>", last=True) as messages:
            assert await all_of(messages) == numbered(297, 300)


@pytest.mark.long_except("start0-sensors.a", "start0-sensors.>", "start1-sensors.*", "start2-sensors.a")
@pytest.mark.parametrize("topic", ["sensors.a", "sensors.>", "sensors.*"])
@pytest.mark.parametrize("start", [{"durable": "x"}, {"durable": "x", "last": True}, {"since_s": 3_600}])
async def test_values_that_were_replaced_unread_are_reported(autojump_clock, topic, start):
    async with fleet(options={"capture_last": True}) as (keeper, device, reader):
        await (await reliably(device, [b"0"]))[0].wait()
        async with reader.subscribe(topic, **start) as messages:
            assert await all_of(messages) == [b"0"]
        await device.publish("sensors.a", b"plain, and of another author")
        await trio.sleep(1)
        await keeper.publish("sensors.a", b"last")
        await trio.sleep(10)
        async with reader.subscribe(topic, **start) as messages:
            assert gaps_marked(await all_of(messages)) == ["gap", b"last"]


@pytest.mark.long_except("sensors.a.temp")
@pytest.mark.parametrize("topic", ["sensors.a.temp", "sensors.*.temp"])
async def test_replaced_values_that_were_read_or_are_of_other_topics_are_no_gap(autojump_clock, topic):
    async with fleet(4, 2, options={"capture_last": True}) as (_, _, device, reader):
        async with reader.subscribe(topic, durable="x") as messages:
            for body in numbered(0, 6):  # the idle subscription changes logs in between
                await reliably(device, [body], "sensors.a.temp")
                assert await all_of(messages, 7 + 4 * int(body)) == [body]
        await reliably(device, numbered(0, 5), "sensors.a.wind")
        await reliably(device, [b"new"], "sensors.a.temp")
        await trio.sleep(10)
        async with reader.subscribe(topic, durable="x") as messages:
            assert await all_of(messages) == [b"new"]


async def test_a_replaced_reliable_publish_is_reported_even_if_the_member_does_not_say_so(autojump_clock, monkeypatch):
    async def never(*_arguments):
        return False

    monkeypatch.setattr(LastValueIndex, "has_removed", never)
    async with fleet(options={"capture_last": True}) as (_, device, reader):
        for bodies, wanted in [(numbered(0, 1), [b"0"]), (numbered(1, 4), ["gap", b"3"])]:
            await reliably(device, bodies)
            await trio.sleep(10)
            async with reader.subscribe("sensors.a", durable="x") as messages:
                assert gaps_marked(await all_of(messages)) == wanted


async def test_a_durable_name_goes_on_at_another_member_behind_what_was_handled(autojump_clock):
    async with fleet() as (keeper, device, reader):
        await reliably(device, numbered(0, 6))
        async with reader.subscribe("sensors.>", durable="archive") as messages:
            assert await take(messages, 2) == numbered(0, 2)
        with pytest.raises(ZeroDivisionError):
            async with keeper.subscribe("sensors.>", durable="archive") as messages:
                assert await take(messages, 2) == numbered(2, 4)
                raise ZeroDivisionError
        async with device.subscribe("sensors.>", durable="archive") as messages:
            assert await all_of(messages) == numbered(3, 6)


@pytest.mark.parametrize("is_same_node", [True, False])
async def test_a_later_subscription_takes_the_durable_name(autojump_clock, is_same_node):
    async with (
        fleet() as (_, device, reader),
        reader.subscribe("sensors.>", durable="x") as first,
        (reader if is_same_node else device).subscribe("sensors.>", durable="x") as second,
    ):
        await reliably(device, [b"0"])
        with pytest.raises(SubscriptionTakenError, match="'x'"):
            await all_of(first)
        assert await all_of(second) == [b"0"]


async def test_the_error_gives_the_command_where_nobody_captures(autojump_clock):
    async with fleet(2) as (_, reader):
        with pytest.raises(NotCapturedError, match="dep2p queue create history --realm test --capture '>'"):
            async with reader.subscribe(">", last=True):
                pass


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"last": True, "since_s": 1}, "but not both"),
        ({"durable": ""}, "1 to 64"),
        ({"since_s": -1}, "seconds"),
        ({"last": True, "group": "g"}, "consume a channel"),
        ({"last": True, "public": True}, "needs a realm"),
    ],
)
async def test_options_that_do_not_go_together_are_refused(autojump_clock, options, words):
    async with open_nodes(1) as (node,):
        with pytest.raises(ValueError, match=words):
            async with node.subscribe("a", **options):
                pass


async def test_queues_that_cannot_capture_are_refused(autojump_clock):
    async with open_nodes(1) as (node,):
        team = node.queues.of()
        for queues, name, options, words in [
            (node.queues, "q", {"capture": "a"}, "name the realm"),
            (team, "q#ephemeral", {"capture": "a"}, "non-ephemeral"),
            (team, "q", {"capture": "a.>.b"}, "last token"),
            (team, "q", {"capture": "a", "partitions": 2}, "one partition"),
            (team, "q", {"capture_last": True}, "needs the option capture"),
        ]:
            with pytest.raises(ValueError, match=words):
                await queues.create(name, options)
        await team.create("q", {"capture": "a"})
        await team.create("q", {"capture": "a"})
        with pytest.raises(ValueError, match="one partition"):
            await team.expand("q", 2)


async def test_a_deleted_queue_is_no_longer_waited_for(autojump_clock):
    async with fleet(capturing=2) as (first, second, device):
        await second.queues.of().delete("readings")
        await trio.sleep(3)
        (sent,) = await reliably(device, [b"x"])
        await sent.wait()
        assert sent.acknowledged_by == (first.peer_id,)


async def test_the_owner_decides_who_reads_the_history(autojump_clock):
    async with fleet(2) as (keeper, reader):
        await keeper.queues.of().create("readings", {"capture": "sensors.>"}, access={"consume": "owner"})
        with pytest.raises(QueueAccessError, match="does not let"):
            async with reader.subscribe("sensors.>", last=True):
                pass


@pytest.mark.parametrize("count", [1, 20])  # many signatures are checked in two threads
async def test_a_capturing_member_cannot_forge_history(autojump_clock, count):
    async with fleet() as (keeper, device, reader):
        for _ in range(count):
            await device.publish("sensors.a", b"true")
            await trio.sleep(1)
        engine, realm_id = keeper.queue_store.engine, keeper.membership().realm_id
        (stored,) = await engine.inspector.read_log(realm_id, "readings", after=None, items_max=1)
        moved = message_of(envelope_in(stored.attributes), b"true")
        moved.topic = "sensors.b"
        forged = [NewMessage(b"false", stored.attributes), NewMessage(b"true", attributes_of(moved))]
        await engine.publish(realm_id, "readings", forged)
        async with reader.subscribe("sensors.>", since_s=60) as messages:
            assert await all_of(messages) == [
                *[b"true"] * count,
                HistoryGap(2, "a stored message does not have its author's signature"),
            ]


async def test_sealed_topics_stay_sealed_in_the_store(autojump_clock):
    async with fleet(sealed=SealedNames(topics=["sensors.>"])) as (keeper, device, reader):
        await device.publish("sensors.a", b"secret 1")
        await trio.sleep(1)
        await reliably(device, [b"secret 2"])
        async with reader.subscribe("sensors.>", since_s=60) as messages:
            assert await take(messages, 2) == [b"secret 1", b"secret 2"]
        engine, realm_id = keeper.queue_store.engine, keeper.membership().realm_id
        stored = await engine.inspector.read_log(realm_id, "readings", after=None, items_max=9)
        assert [b"secret" in each.body + each.attributes for each in stored] == [False, False]
        async with reader.queues.at(keeper.peer_id).consume("readings", "app") as messages:
            assert await take(messages, 1) == [b"secret 1"]


async def test_the_largest_message_is_captured_and_read_in_parts(autojump_clock):
    async with fleet() as (_, device, reader):
        large = bytes(range(256)) * (device.limits.message_bytes_max // 256)
        for body in (b"before", large, b"behind"):
            await device.publish("sensors.a", body)
        async with reader.subscribe("sensors.>", since_s=60) as messages:
            assert await take(messages, 3) == [b"before", large, b"behind"]
        with pytest.raises(MessageTooLargeError, match="captured topic"):
            await reliably(device, [large])


async def test_an_export_seeds_another_capturing_queue(autojump_clock):
    async with fleet() as (keeper, device, reader):
        await device.publish("sensors.a", b"old", headers={"a": 1})
        await trio.sleep(1)
        await reader.queues.of().create("copy", {"capture": "sensors.>"})
        async with keeper.queues.of().export("readings") as exported:
            await reader.queues.of().import_messages("copy", [each async for each in exported], finished=True)
        await keeper.queues.of().delete("readings")
        await trio.sleep(3)
        async with device.subscribe("sensors.>", last=True) as messages:
            assert await all_of(messages) == [b"old"]


async def test_retention_that_overtakes_a_durable_subscriber_is_reported(autojump_clock):
    async with fleet(options={"retention_items": 2}) as (_, device, reader):
        await device.publish("sensors.a", b"0")
        async with reader.subscribe("sensors.>", durable="x") as messages:
            assert await take(messages, 1) == [b"0"]
        for body in numbered(1, 6):
            await device.publish("sensors.a", body)
        await trio.sleep(3)
        async with reader.subscribe("sensors.>", durable="x") as messages:
            gap, *rest = await all_of(messages)
        assert ("retention" in gap.reason, rest) == (True, numbered(4, 6))


# Reliable publishes


async def test_a_reliable_publish_is_acknowledged_only_when_it_is_committed(autojump_clock):
    async with fleet(2, options={"items_max": 1}) as (keeper, device):
        await keeper.queues.of().create_channel("readings", "idle")
        first, second = await reliably(device, [b"fits", b"does not fit"])
        await first.wait()
        with pytest.raises(DeliveryFailedError, match=r"not captured.*is full"):
            await second.wait()
        assert [each.body for each in await keeper.queues.of().peek("readings")] == [b"fits"]


async def test_a_program_at_the_capturing_member_must_handle_it_too(autojump_clock):
    async with fleet(2) as (keeper, device), keeper.subscribe("sensors.a") as messages:
        (sent,) = await reliably(device, [b"x"])
        await trio.sleep(3)
        assert sent.acknowledged_by == ()
        assert await all_of(messages, 1) == [b"x"]
        assert sent.acknowledged_by == (keeper.peer_id,)


async def test_an_author_that_knows_of_no_capture_gets_its_acknowledgement(autojump_clock, monkeypatch):
    async with fleet(2) as (keeper, device):
        monkeypatch.setattr(device.services().captures, "of_topic", lambda topic: ([], []))
        (sent,) = await reliably(device, [b"x"])
        await sent.wait()
        assert (await keeper.queues.of().info("readings")).kept == 1


async def test_the_headers_of_a_captured_message_can_be_published_again(autojump_clock):
    async with fleet() as (_, device, reader), reader.subscribe("sensors.>", since_s=60) as messages:
        await device.publish_reliably("sensors.a", b"x", headers={"a": 1})
        await reader.publish("sensors.b", b"again", headers=(await anext(messages)).headers)
        assert await take(messages, 1) == [b"again"]


async def test_a_member_that_was_away_gets_all_in_order_and_a_subscriber_moves_to_it(autojump_clock):
    network = MemoryNetwork()
    async with fleet(4, 2, network=network) as (first, second, device, reader):
        isolate(network, second, [first, device, reader])
        async with reader.subscribe("sensors.>", durable="x") as messages:
            await trio.sleep(60)
            await reliably(device, numbered(0, 20))
            assert await take(messages, 20) == numbered(0, 20)
            network.heal()
            isolate(network, first, [second, device, reader])
            for body in numbered(20, 60):
                await reliably(device, [body])
                await trio.sleep(1)
            assert await all_of(messages) == numbered(20, 60)


@pytest.mark.long_except("True-sensors.>")
@pytest.mark.parametrize("topic", ["sensors.>", "sensors.a"])
@pytest.mark.parametrize("other_returns", [True, False])
async def test_a_hole_in_one_log_is_filled_from_the_other_or_reported(autojump_clock, topic, other_returns):
    network = MemoryNetwork()
    async with fleet(4, 2, network=network) as (first, second, device, reader):
        await reliably(device, [b"0"])
        async with reader.subscribe(topic, durable="x") as messages:
            assert await take(messages, 1) == [b"0"]
        isolate(network, second, [device, first])
        await first.host.disconnect(second.peer_id)
        await device.host.disconnect(second.peer_id)  # or the network would bring the message after the partition
        await reliably(device, [b"1"], ttl_s=5)
        await trio.sleep(10)
        network.heal()
        isolate(network, second, [first])
        await (await reliably(device, [b"2"]))[0].wait()
        assert (await second.queues.of().info("readings")).kept == 2
        isolate(network, reader, [first])
        async with reader.subscribe(topic, durable="x", include_expired=True) as messages:
            await trio.sleep(15)
            if other_returns:
                network.heal()
                assert await all_of(messages) == [b"1", b"2"]
            else:
                gap, last = await take(messages, 2)
                assert ("earlier message" in gap.reason, last) == (True, b"2")


async def test_history_positions_and_absent_members_outlive_restarts(autojump_clock, tmp_path):
    network, realm = MemoryNetwork(), Realm.generate("test")
    hosts = {name: network.host() for name in ("keeper", "device")}

    def start(name, other=None):
        network.remove(hosts[name].peer_id)
        host = hosts[name] = network.host(hosts[name].identity)
        bootstrap = [] if other is None else other.listen_addrs()
        return Node.open(realm, host=host, identity=host.identity, data_dir=tmp_path / name, bootstrap=bootstrap)

    async with start("keeper") as keeper, start("device", keeper) as device:
        await keeper.queues.of().create("readings", {"capture": "sensors.>"})
        async with device.subscribe("sensors.>", durable="x") as messages:
            await reliably(device, numbered(0, 2))
            assert await take(messages, 1) == [b"0"]
    network.remove(hosts["keeper"].peer_id)
    async with start("device") as device:
        await reliably(device, [b"2"], ttl_s=86_400)
    async with (
        start("keeper") as keeper,
        start("device", keeper) as device,
        device.subscribe("sensors.>", durable="x") as messages,
    ):
        assert await take(messages, 2) == [b"1", b"2"]


async def test_a_gather_waits_for_a_capturing_member_only_while_a_program_there_subscribes(autojump_clock):
    async with fleet(2) as (keeper, device):
        captures = device.services().captures
        assert captures.without_programs("sensors.a") == [keeper.peer_id]
        async with keeper.subscribe("sensors.a"):
            await trio.sleep(5)
            assert (captures.without_programs("sensors.a"), captures.without_programs("sensors.b")) == (
                [],
                [keeper.peer_id],
            )


@pytest.mark.parametrize("topics_max", [3, 32_767])
async def test_a_rare_topic_is_read_without_the_messages_of_others(autojump_clock, monkeypatch, topics_max):
    monkeypatch.setattr("dep2p.protocols.capture.log_index._TOPICS_MAX", topics_max)
    monkeypatch.setattr("dep2p.node.history.capture.recording.log_loader._PAGE_ITEMS", 4)
    async with fleet(1) as (node,):
        for number, body in enumerate(numbered(0, 10)):
            await node.publish(f"sensors.rare.{number % 5}", body)
            for _ in range(20):
                await node.publish("sensors.busy", b"")
        await trio.sleep(2)
        page, read = LogPages._page, []
        monkeypatch.setattr(LogPages, "_page", lambda *given: read.extend(given[2]) or page(*given))
        for topic, bodies in [("sensors.rare.*", numbered(0, 10)), ("sensors.rare.4", [b"4", b"9"]), ("sensors.x", [])]:
            async with node.subscribe(topic, since_s=3_600) as messages:
                assert await all_of(messages, 1) == bodies
        assert len(read) <= 22


async def test_a_capture_can_be_read_while_its_members_record_is_held_back(autojump_clock):
    async with open_nodes(2) as (keeper, reader):
        for number in range(5):
            await keeper.queues.of().create(f"room{number}", {"capture": f"room{number}.>"})
            await trio.sleep(0.1)
        await keeper.publish_reliably("room4.said", b"hello")
        async with reader.subscribe("room4.>", since_s=60) as messages:
            assert await take(messages, 1) == [b"hello"]
