"""What a chat needs of history: its end, the author's time, no repeats, and word of a shared durable name."""

import pytest
import trio

from dep2p import CaughtUp
from dep2p.daemon.api.resources.subscriptions import SubscriptionRegistry
from tests.node.history.capture.capture_setup import all_of, fleet
from tests.node.history.capture.clients_setup import capturing_client
from tests.node.history.capture.repair_setup import network as network
from tests.node.history.capture.resume_setup import STARTS


@pytest.mark.long_except("0-{'durable': 'page'}", "1100-{'since_s': 20}")
@STARTS
@pytest.mark.parametrize("stored", [0, 1_100])
async def test_caught_up_comes_once_and_at_once_between_history_and_live_messages(autojump_clock, start, stored):
    async with capturing_client(stored) as client, client.subscribe("sensors.>", caught_up=True, **start) as messages:
        *history, end = await all_of(messages, 0.5)
        assert end == CaughtUp(0) and len(history) == (min(stored, 1) if "last" in start else stored)
        await client.publish("sensors.a", b"live")
        assert await all_of(messages) == [b"live"]


async def test_since_repeats_nothing_after_its_feed_was_lost(autojump_clock, monkeypatch):
    feeds, open_queue = [], SubscriptionRegistry.open
    monkeypatch.setattr(SubscriptionRegistry, "open", lambda *given: feeds.append(open_queue(*given)) or feeds[-1])
    async with capturing_client(3) as client, client.subscribe("sensors.>", since_s=3_600) as messages:
        assert len(await all_of(messages)) == 3
        feeds[-1].response.cancel()
        await client.publish("sensors.a", b"new")
        assert [each for each in await all_of(messages) if isinstance(each, bytes)] == [b"new"]


async def test_a_message_that_waited_in_an_outbox_has_the_time_of_its_publishing(autojump_clock, network):
    async with fleet(2, 1, network=network) as (capture, author):
        network.partition(capture.peer_id, author.peer_id)
        published = await author.publish_reliably("sensors.a", b"late")
        await trio.sleep(100)
        network.heal()
        await published.wait()
        async with capture.subscribe("sensors.>", durable="x") as messages:
            message = await anext(messages)
        assert 99 < message.received_at_s - message.published_at_s < 200


async def test_a_member_logs_when_it_takes_over_the_durable_name_of_another(autojump_clock, network, caplog):
    async with fleet(2, 1, network=network) as (first, second):
        for node, warnings in ((first, 0), (first, 0), (second, 1), (second, 1)):
            async with node.subscribe("sensors.>", durable="chat"):
                await trio.sleep(1)
            assert caplog.text.count(f"durable name 'chat' of 'sensors.>' from {first.peer_id}") == warnings


async def test_a_newcomer_is_not_caught_up_by_its_own_empty_copy(autojump_clock, network):
    async with fleet(2, 1, network=network) as (first, newcomer):
        await (await first.publish_reliably("sensors.a", b"earlier")).wait()
        await newcomer.queues.of().create("readings", {"capture": "sensors.>"})
        async with newcomer.subscribe("sensors.>", since_s=3_600, caught_up=True) as messages:
            assert await all_of(messages) == [b"earlier", CaughtUp(0)]
