"""Restarts, failovers and upgrades that skip nothing report no gap."""

from random import Random

import pytest
import trio
from msgspec.structs import replace

from bench.history.virtual import simulate, start_with_key
from dep2p import Realm
from dep2p.node.history.capture.recording.history import History
from dep2p.protocols.capture.position import Position
from tests.node.history.capture.capture_setup import all_of, fleet, gaps_marked, numbered, take
from tests.node.history.capture.repair_setup import add_copy, cut_off, network

__all__ = ["network"]


@pytest.fixture(autouse=True)
def short_memory(monkeypatch):
    """A position remembers 50 messages, so that these short logs are longer."""
    monkeypatch.setattr("dep2p.protocols.capture.position._RECENT_BYTES", 200)


async def publish_with_holes(device, bodies):
    for body in bodies:
        await device.publish("sensors.a", body)
        for _ in range(2):
            await device.publish("other", b"", on_no_peers="ok")
        await trio.sleep(0.01)


def as_0_3_saves(position):
    return {name: getattr(position, name) for name in ("since_s", "wants_last", "log", "cursors", "marks")}


@pytest.mark.long_except("False-True")
@pytest.mark.parametrize(("kill", "is_away"), [(False, False), (True, False), (False, True)])
def test_a_restart_of_copies_with_different_starts_is_no_gap_beyond_their_outage(kill, is_away):
    async def run(driver):
        realm = Realm.generate("test")
        for node in range(3):
            await start_with_key(driver, node, Random(node))
        async with driver.client(2) as device:
            await device.join_realm(realm)
            for node in range(2):
                async with driver.client(node) as client:
                    await client.join_realm(realm, addrs=await device.listen_addrs())
                    await add_copy(client)
                    if node:
                        await client.queues.of().empty_all("readings")
                    else:
                        await device.publish("sensors.a", b"0")
                        await trio.sleep(70)  # subscribers prefer the older log

            async def restart_one_and_stop_the_other(node):
                await driver.stop_node(node, kill=kill)
                await driver.stop_node(1 - node, kill=kill)
                await driver.start_node(node)
                await trio.sleep(20)

            async with device.subscribe("sensors.>", durable="x") as messages:
                await publish_with_holes(device, numbered(1, 40))
                await trio.sleep(6)
                await publish_with_holes(device, numbered(40, 80))
                assert await all_of(messages, 0.5) == numbered(0, 80)
                if not is_away:
                    await restart_one_and_stop_the_other(1)
                    await publish_with_holes(device, numbered(80, 85))
                    await driver.start_node(0)
                    outage, *later = await all_of(messages, 20)  # for a moment, both copies were down
                    assert "all capturing members were down" in outage.reason and later == numbered(80, 85)
            await restart_one_and_stop_the_other(int(is_away))
            await device.publish("sensors.a", b"next")
            async with device.subscribe("sensors.>", durable="x") as messages:
                assert await all_of(messages, 15) == [b"next"]

    simulate(0, run)


@pytest.mark.parametrize("has_answer_waited", [False, True])
def test_a_reader_whose_machine_slept_through_an_outage_gets_a_gap(monkeypatch, has_answer_waited):
    slept_s = 0

    async def open_much_later(*arguments, real=History.open):
        opened = await real(*arguments)
        return opened if opened.restarted_s_ago is None else replace(opened, restarted_s_ago=500.0)

    monkeypatch.setattr(History, "open", open_much_later)
    for module in ("downtime", "follower"):
        monkeypatch.setattr(f"dep2p.node.history.capture.reading.{module}.asleep_s", lambda: slept_s)

    async def run(driver):
        nonlocal slept_s
        realm = Realm.generate("test")
        for node in range(2):
            await start_with_key(driver, node, Random(node))
        async with driver.client(1) as laptop:
            await laptop.join_realm(realm)
            async with driver.client(0) as hub:
                await hub.join_realm(realm, addrs=await laptop.listen_addrs())
                await add_copy(hub)
            await trio.sleep(10)
            async with laptop.subscribe("sensors.>", durable="x") as messages:
                await laptop.publish("sensors.a", b"0")
                assert await all_of(messages, 1) == [b"0"]
                slept_s = 1_000
                if has_answer_waited:
                    await laptop.publish("sensors.a", b"1")
                    assert await take(messages, 1) == [b"1"]
                await driver.stop_node(0, kill=True)
                await driver.start_node(0)
                (outage,) = await all_of(messages, 30)
                assert "all capturing members were down" in outage.reason

    simulate(0, run)


async def test_a_position_of_0_3_moves_to_another_copy_without_a_gap(autojump_clock, network, monkeypatch):
    async with fleet(3, 2, network=network) as (first, _, device):
        await publish_with_holes(device, numbered(0, 3))
        with monkeypatch.context() as old:
            old.setattr(Position, "for_saving", as_0_3_saves)
            async with first.subscribe("sensors.>", durable="x") as messages:
                assert await all_of(messages, 1) == numbered(0, 3)
        await first.queues.of().delete("readings")
        await device.publish("sensors.a", b"next")
        async with first.subscribe("sensors.>", durable="x") as messages:
            assert await all_of(messages, 15) == [b"next"]


async def test_a_position_of_0_3_reports_skips_after_the_upgrade(autojump_clock, network, monkeypatch):
    async with fleet(3, 2, network=network) as (first, second, device):
        await device.publish("sensors.a", b"0")
        with monkeypatch.context() as old:
            old.setattr(Position, "for_saving", as_0_3_saves)
            async with first.subscribe("sensors.>", durable="x") as messages:
                assert await all_of(messages, 1) == [b"0"]
        async with first.subscribe("sensors.>", durable="x") as messages:
            await trio.sleep(25)
            await cut_off(network, first, [second, device])
            await device.publish("sensors.a", b"missed")
            await trio.sleep(150)
            network.heal()
            await cut_off(network, first, [second])
            await trio.sleep(40)
            await publish_with_holes(device, numbered(1, 45))
            assert await all_of(messages, 1) == numbered(1, 45)
            await first.queues.of().delete("readings")
            network.heal()
            assert gaps_marked(await all_of(messages, 50)) == ["gap"]


@pytest.mark.parametrize("durable", [None, "x"])
async def test_a_reader_does_not_spin_on_a_copy_that_is_stopping(autojump_clock, monkeypatch, durable):
    read, asked_at_s = History.read, []

    async def noting(history, request):
        asked_at_s.append(trio.current_time())
        assert len(asked_at_s) < 200, "the reader asks without a pause"
        return await read(history, request)

    async with fleet(1) as (keeper,), keeper.subscribe("sensors.>", since_s=60, durable=durable) as messages:
        await trio.sleep(1)
        with monkeypatch.context() as patched:
            patched.setattr(History, "read", noting)
            await keeper.services().captures.drain()
            await trio.sleep(1)
        assert 0 < len(asked_at_s) < 100
        await keeper.publish("sensors.a", b"last")
        assert await take(messages, 1) == [b"last"]
