"""A named reader that gets nowhere, or starts over, does not go unnoticed."""

import logging
from contextlib import suppress

import pytest
import trio

from tests.node.history.capture.capture_setup import all_of, fleet
from tests.node.history.capture.hand_over_setup import members
from tests.node.realm.rights.certificates import certify


async def findings(clients):
    await trio.sleep(12)
    return [
        each.text for one in clients for each in (await one.admin.monitor()).attention if "same message" in each.text
    ]


async def crash_after(client, count):
    with suppress(ZeroDivisionError):
        async with client.subscribe("sensors.>", durable="audit") as messages:
            for _ in range(count + 1):
                await anext(messages)
            raise ZeroDivisionError
    await trio.sleep(1)


async def test_check_warns_at_both_nodes_until_a_crashing_reader_gets_past_its_message(autojump_clock):
    async with members("clients") as clients:
        hub, site = clients
        for _ in range(5):
            async with site.subscribe("sensors.>", durable="audit"):
                await trio.sleep(1)
        for _ in range(10):
            await hub.publish_reliably("sensors.a", b"")
        assert not await findings(clients), "it had nothing to read"
        for _ in range(5):
            await crash_after(site, 1)
        assert not await findings(clients), "each run got further"
        for _ in range(4):
            await crash_after(site, 0)
        assert ["'audit' (4 runs)" in each for each in await findings(clients)] == [True, True]
        async with site.subscribe("sensors.>", durable="audit") as messages:
            await all_of(messages, 1)
            assert not await findings(clients)


async def test_check_warns_of_workers_that_retry_one_message_for_long(autojump_clock):
    async def bill(message):
        if message.attempts < 12:
            raise OSError("the database is down")

    async with members("clients") as (hub, _):
        orders = await hub.queues.of("team").create("orders", {"capture": "shop.>", "max_attempts": 0})
        async with orders.consumer("billing", bill):
            await hub.publish_reliably("shop.placed", b"17")
            with trio.fail_after(400):
                while not (found := await findings([hub])):
                    pass
                assert "billing on orders (10 attempts)" in found[0]
                while await findings([hub]):
                    pass


def warnings_in(caplog):
    return [each for each in caplog.records if each.levelno == logging.WARNING and "starts over" in each.message]


@pytest.mark.parametrize(("kind", "logger"), [("nodes", "dep2p.pubsub"), ("clients", "dep2p.client")])
async def test_a_program_is_warned_once_when_its_filter_has_changed(autojump_clock, caplog, kind, logger):
    async with members(kind) as realm:
        for topic, name in [("sensors.a", "x"), ("sensors.*", "y"), ("sensors.>", "x"), ("sensors.>", "x")]:
            async with realm[1].subscribe(topic, durable=name) as messages:
                await all_of(messages, 1)
    (warning,) = warnings_in(caplog)
    assert warning.name == logger
    assert "'x' starts over on 'sensors.>'" in warning.message and "'sensors.a'" in warning.message


async def test_a_member_does_not_learn_the_filters_of_another_owner(autojump_clock, caplog):
    async with fleet() as nodes:
        certify(nodes[2], "subscribe,queue-consume", at=nodes)
        for node, topic in (nodes[1], "sensors.secret"), (nodes[2], "sensors.>"):
            async with node.subscribe(topic, durable="x"):
                await trio.sleep(1)
    assert not warnings_in(caplog)


async def test_a_reader_that_is_killed_by_a_message_deep_in_its_backlog_is_soon_reported(autojump_clock):
    async def run_until_killed(client):
        handled = []
        async with client.subscribe("sensors.>", durable="audit") as messages:
            while (number := int((await anext(messages)).body)) != 100:
                handled.append(number)
            messages._inbox.confirmer.close()  # a killed program sends no last confirmation
        await trio.sleep(1)
        return handled

    async with members("clients") as (hub, site):
        for number in range(110):
            await hub.publish_reliably("sensors.a", str(number))
        await trio.sleep(1)
        runs = [await run_until_killed(site) for _ in range(6)]
        assert sum(map(len, runs)) < 135, "each run repeated the whole backlog"
        assert await findings([site])

        (finding,) = (await site.admin.monitor()).attention
        assert "`dep2p subscribe 'sensors.>' --durable audit -n 1 --realm " in finding.todo
        async with site.subscribe("sensors.>", durable="audit") as messages:
            assert (await anext(messages)).body == b"100"
        assert not await findings([site])
