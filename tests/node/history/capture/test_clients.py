"""History through the control API: an embedded client."""

import time
from contextlib import suppress

import pytest
import trio

from dep2p import HandlerError, Identity, Realm, TopicMessage, sync
from dep2p.client import Client, FeedEndedError, HistoryGap, NotCapturedError
from dep2p.testing import MemoryNetwork
from tests.node.history.capture.capture_setup import all_of
from tests.node.history.capture.clients_setup import capturing_client, two_clients


async def test_a_client_goes_on_behind_what_it_has_handled(autojump_clock):
    host = MemoryNetwork().host()
    async with Client.embedded(Realm.generate("team"), host=host, identity=host.identity, outbox="memory") as client:
        with pytest.raises(NotCapturedError, match=r"--realm team --capture 'sensors\.>'"):
            async with client.subscribe("sensors.>", since_s=60):
                pass
        await client.queues.of("team").create("readings", {"capture": "sensors.>", "retention_items": 3})
        for number in range(3):
            await client.publish("sensors.a", b"%d" % number)
        await trio.sleep(1)
        async with client.subscribe("sensors.>", durable="x") as messages:
            assert (await anext(messages)).body == b"0"
        async with client.subscribe("sensors.>", durable="x") as messages:
            assert (await anext(messages)).body == b"1"
        await trio.sleep(1)
        for number in range(3, 6):
            await client.publish("sensors.a", b"%d" % number)
        await trio.sleep(3)
        async with client.subscribe("sensors.>", durable="new") as messages:
            assert (await anext(messages)).body == b"3"
        assert not (await client.status()).losses
        await trio.sleep(1)
        names = await client.queues.of("team").durables("readings")
        assert {each.name: each.is_overtaken for each in names} == {"x": True, "new": False}
        async with client.subscribe("sensors.>", durable="x") as first:
            gap, *rest = [await anext(first) for _ in range(4)]
            assert (type(gap), [each.body for each in rest]) == (HistoryGap, [b"3", b"4", b"5"])
            (loss,) = (await client.status()).losses
            assert "retention removed them before a durable subscription" in loss.text
            findings = [each.text for each in (await client.admin.monitor()).attention if each.kind == "drops"]
            assert ["retention removed them" in each for each in findings] == [True], "one that can be acknowledged"
            async with client.subscribe("sensors.>", durable="x"):
                with pytest.raises(FeedEndedError, match="taken the durable name"):
                    await anext(first)


async def test_progress_within_a_backlog_is_saved_as_it_goes_and_after_an_error(autojump_clock):
    async with capturing_client(50) as client:
        with suppress(KeyError):
            async with client.subscribe("sensors.>", durable="x") as messages:
                for _ in range(10):
                    await anext(messages)
                    await trio.sleep(1)
                assert [each.lag for each in await client.queues.of("team").durables("readings")] == [41]
                for _ in range(5):
                    await anext(messages)
                raise KeyError
        async with client.subscribe("sensors.>", durable="x") as messages:
            assert (await anext(messages)).body == b"14"


async def test_a_handler_with_a_backlog_stops_between_two_messages_and_goes_on_there(autojump_clock, tmp_path):
    realm, identity, steps = Realm.generate("team"), Identity.generate(), []
    for run in range(3):
        host = MemoryNetwork().host(identity)
        async with Client.embedded(realm, host=host, identity=identity, data_dir=tmp_path) as client:
            if not run:
                await client.queues.of("team").create("readings", {"capture": "a"})
                for number in range(200):
                    await client.publish("a", b"%d" % number)

            @client.on_message("a", durable="x")
            async def handle(message):
                steps.append(int(message.body))
                await trio.sleep(0.3)

            await trio.sleep(3)
    assert len(steps) > 20
    assert steps == list(range(len(steps)))


async def test_a_handler_with_a_retry_delay_gets_its_message_until_it_returns_or_gives_it_up(autojump_clock):
    async with capturing_client(4) as client:
        calls = []

        @client.on_message("sensors.>", durable="x", retry_delay_s=5)
        async def handle(message):
            calls.append(number := int(message.body))
            if number == 1:
                raise HandlerError("never")
            if number == 2 and calls.count(2) < 3:
                raise ConnectionError

        await trio.sleep(30)
        assert calls == [0, 1, 2, 2, 2, 3]
        for options in ({"retry_delay_s": 1}, {"retry_delay_s": 0, "durable": "y"}):
            with pytest.raises(ValueError, match="retry_delay_s"):
                client.on_message("sensors.>", **options)


@pytest.mark.real
def test_a_blocking_reader_saves_its_progress_within_a_backlog():
    host = MemoryNetwork().host()
    with sync.Client.embedded(Realm.generate("team"), host=host, identity=host.identity, outbox="memory") as client:
        queues = client.queues.of("team")
        queues.create("readings", {"capture": "a"})
        for number in range(500):
            client.publish("a", b"%d" % number)
        with client.subscribe("a", durable="x") as messages:
            for number in range(400):
                assert next(messages).body == b"%d" % number
                if number > 3 and any(each.lag < 500 for each in queues.durables("readings")):
                    return
                time.sleep(0.05)
        pytest.fail("the position has not moved")


@pytest.mark.long_except("raises")
@pytest.mark.parametrize("fault", ["hangs", "raises", "is slow"])
async def test_a_durable_handler_needs_attention_only_while_it_is_stuck(autojump_clock, fault):
    async with capturing_client(8) as client:
        repaired = trio.Event()

        @client.on_message("sensors.>", durable="database", retry_delay_s=60)
        async def handle(message):
            if fault == "raises" and not repaired.is_set():
                raise ConnectionError
            with trio.move_on_after(100 if fault == "is slow" else 1_000):
                await repaired.wait()

        async def findings():
            await trio.sleep(400)
            return [each.text for each in (await client.admin.monitor()).attention if "durable" in each.text]

        stuck = ["A durable subscription is stuck at one message: 'database' (7 min)"]
        assert await findings() == ([] if fault == "is slow" else stuck)
        repaired.set()
        assert await findings() == []


async def test_messages_on_which_a_durable_handler_keeps_failing_are_set_aside_and_reported(autojump_clock):
    async with capturing_client(6) as client:

        async def handle(message):
            if int(message.body) % 2:
                raise ConnectionError

        client.on_message("sensors.>", durable="x")(handle)
        client.on_message("sensors.>", since_s=60)(handle)
        await trio.sleep(400)
        assert [each.excerpt for each in await client.queues.of("team").set_aside("readings", "x")] == ["1", "3", "5"]
        assert not (await client.status()).losses
        assert any("3 failed messages" in each.text for each in (await client.admin.monitor()).attention)


@pytest.mark.parametrize("unread", [0, 3])
async def test_what_ended_unread_with_its_only_capture_is_a_loss_of_the_durable_reader(autojump_clock, unread):
    realm, network = Realm.generate("team"), MemoryNetwork()
    hub_host, desk_host = network.host(), network.host()
    async with (
        Client.embedded(realm, host=hub_host, identity=hub_host.identity, outbox="memory") as hub,
        Client.embedded(
            realm, host=desk_host, identity=desk_host.identity, bootstrap=await hub.listen_addrs(), outbox="memory"
        ) as desk,
    ):

        async def publish(body):
            await hub.publish_reliably("sensors.a", body)
            await trio.sleep(1)

        await hub.queues.of("team").create("readings", {"capture": "sensors.>"})
        await trio.sleep(5)
        async with desk.subscribe("sensors.>", durable="x") as messages:
            await publish(b"first")
            assert await all_of(messages) == [b"first"]
            network.partition(await hub.peer_id(), await desk.peer_id())
            for _ in range(unread):
                await publish(b"lost")
            await hub.queues.of("team").delete("readings")
            await hub.queues.of("team").create("readings", {"capture": "sensors.>"})
            network.heal()
            await publish(b"last")
            assert (await all_of(messages, 100))[-1] == b"last"
        losses = (await desk.status()).losses
        assert ["no capturing member had them" in each.text for each in losses] == ([True] if unread else [])


@pytest.mark.parametrize("failure", ["its own", "of a request", "of the body"])
async def test_only_a_handlers_own_handler_error_gives_its_message_up(autojump_clock, failure):
    async with two_clients() as (client, other):
        await client.queues.of("team").create("readings", {"capture": "sensors.>"})

        @other.on_request("store")
        async def refuse(request):
            raise HandlerError("the database is down")

        @client.on_message("sensors.>", durable="x", retry_delay_s=5)
        async def handle(message: TopicMessage[int]):
            if failure == "of a request":
                await client.request(await other.peer_id(), "store", b"")
            raise HandlerError("no reading")

        await other.handlers_ready()
        await client.publish_reliably("sensors.a", b"x" if failure == "of the body" else b"1")
        await trio.sleep(70)
        assert [(each.lag, each.set_aside) for each in await client.queues.of("team").durables("readings")] == [
            (0, failure != "its own")
        ]
        assert not (await client.status()).losses
