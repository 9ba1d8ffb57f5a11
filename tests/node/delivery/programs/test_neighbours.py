"""Readers of one node whose filters overlap share a link, but a slow one does not delay the others."""

import pytest
import trio

from tests.node.history.capture.capture_setup import fleet

DAY_S = 86_400


async def fill(site, topic, count, size=2):
    for number in range(count):
        last = await site.publish_reliably(topic, number.to_bytes(size), ttl_s=DAY_S)
    return last


async def numbers(messages, count):
    with trio.fail_after(60):
        return [int.from_bytes((await anext(messages)).body) for _ in range(count)]


@pytest.mark.parametrize(("count", "buffer"), [(40, {"buffer_items": 8}), (40, {"buffer_bytes": 400}), (1_300, {})])
@pytest.mark.parametrize("pause_s", [0.5, DAY_S], ids=["slow", "stuck"])
async def test_an_alarm_passes_a_logger_that_reads_it_too(autojump_clock, count, buffer, pause_s):
    logged = []

    async def log(messages):
        async for message in messages:
            logged.append(int.from_bytes(message.body))
            await trio.sleep(pause_s)

    async with (
        fleet(2) as (hub, site),
        hub.subscribe("plant.>", **buffer) as logs,
        hub.subscribe("plant.alarm") as alarms,
    ):
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(log, logs)
            await fill(site, "plant.log", count)
            with trio.fail_after(2):
                await site.publish_reliably("plant.alarm", count.to_bytes(2), ttl_s=DAY_S)
                await anext(alarms)
            await site.publish_reliably("plant.log", (count + 1).to_bytes(2), ttl_s=DAY_S)
            nursery.cancel_scope.cancel()
        assert logged + await numbers(logs, count + 2 - len(logged)) == list(range(count + 2))


async def test_a_capture_passes_a_stuck_program_whose_successor_gets_the_rest_in_order(autojump_clock):
    async with fleet(2) as (hub, site), site.subscribe("sensors.>", durable="database") as history:
        async with hub.subscribe("sensors.>", buffer_items=8):
            await trio.sleep(2)
            last = await fill(site, "sensors.temp", 40)
            with trio.fail_after(2):
                assert await numbers(history, 40) == list(range(40))
            assert not any(each.has_ended for each in last.receipts)
        async with hub.subscribe("sensors.>") as successor:
            assert await numbers(successor, 40) == list(range(40))


async def test_an_alarm_passes_two_stuck_loggers(autojump_clock):
    async with (
        fleet(2) as (hub, site),
        hub.subscribe("plant.>", buffer_items=8) as first,
        hub.subscribe("plant.>", buffer_items=8) as second,
        hub.subscribe("plant.alarm") as alarms,
    ):
        await trio.sleep(2)
        await fill(site, "plant.log", 40)
        await site.publish_reliably("plant.alarm", b"fire", ttl_s=DAY_S)
        with trio.fail_after(2):
            await anext(alarms)
        assert await numbers(first, 40) == await numbers(second, 40) == list(range(40))
