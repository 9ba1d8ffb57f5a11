"""A reader that moves to another copy fetches only what it may not have had."""

import pytest
import trio
from msgspec.structs import replace

from dep2p.node.history.capture.recording.history import History
from dep2p.node.history.capture.repairing.repair import Repair
from dep2p.protocols.capture.position import OUT_OF_TURN, Position, Step
from tests.node.delivery.log.log_setup import in_a_fleet
from tests.node.history.capture.capture_setup import all_of, fleet, numbered, reliably
from tests.node.history.capture.mixed_site import signed_by
from tests.node.history.capture.repair_setup import add_copy, cut_off, network

__all__ = ["network"]


async def read_after_failover(first, monkeypatch):
    """Return the items that the durable name gets at the other copy, and the bodies that it fetches for them."""
    fetched = []

    async def read(history, request, real=History.read):
        page = await real(history, request)
        fetched.extend(row[3] for row in page.rows)
        return page

    await first.queues.of().delete("readings")
    await trio.sleep(1)
    monkeypatch.setattr(History, "read", read)
    async with first.subscribe("sensors.>", durable="x") as messages:
        return await all_of(messages, 15), fetched


@pytest.mark.parametrize("is_old_copy", [False, True])
async def test_only_new_messages_are_fetched(autojump_clock, network, monkeypatch, is_old_copy):
    async def as_0_7_reads(history, request, real=History.read):
        return replace(await real(history, request), left_out={})

    if is_old_copy:
        monkeypatch.setattr(History, "read", as_0_7_reads)
    async with fleet(2, 2, network=network) as (first, second):
        async with first.subscribe("sensors.>", durable="x") as messages:
            await reliably(second, numbered(0, 20))
            assert await all_of(messages, 20) == numbered(0, 20)
        await reliably(second, [b"20"])
        assert await read_after_failover(first, monkeypatch) == ([b"20"], numbered(0 if is_old_copy else 20, 21))


@pytest.mark.parametrize("why", ["never repaired", "too large", "expired", "below a removed one"])
async def test_what_the_first_copy_has_left_out_is_not_skipped(autojump_clock, network, monkeypatch, why):
    options = {"too large": {"message_bytes_max": 4}, "expired": {"retention_s": 100}}.get(why)
    async with fleet(3, 1, options, network=network) as (first, second, device):
        await add_copy(second)
        async with first.subscribe("sensors.>", durable="x") as messages:
            await device.publish("sensors.a", b"0")
            assert await all_of(messages, 20) == [b"0"]
            await cut_off(network, first, [second, device])
            await device.publish("sensors.a", b"missed")
            await trio.sleep(150)
            if why == "below a removed one":
                network.heal()
                await cut_off(network, first, [second])
                await trio.sleep(40)
                await device.publish("sensors.a", b"1")
                assert await all_of(messages, 5) == [b"1"]
                await first.queues.of().empty_all("readings")
                await trio.sleep(5)
            if why != "never repaired":
                network.heal()
                assert await all_of(messages, 80) == []
        if why == "never repaired":
            network.heal()
            await trio.sleep(60)
        assert (await read_after_failover(first, monkeypatch))[0] == [b"missed"]


@pytest.mark.parametrize("when", ["before the next round", "after the next round", "compared only while empty"])
def test_a_restart_does_not_hide_what_a_removal_has_ruled_out(tmp_path, monkeypatch, when):
    async def story(realm):
        second = realm.hub
        await add_copy(second)
        async with realm.running("device") as device:
            async with realm.running("first") as first:
                await add_copy(first)
                async with first.subscribe("sensors.>", durable="x") as messages:
                    await trio.sleep(10)
                    if when != "compared only while empty":
                        await device.publish("sensors.a", b"0")
                        assert await all_of(messages, 20) == [b"0"]
                    await cut_off(realm.network, first, [second, device])
                    await device.publish("sensors.a", b"missed")
                    await trio.sleep(150)
                    realm.network.heal()
                    await cut_off(realm.network, first, [second])
                    await trio.sleep(60)
                    await device.publish("sensors.a", b"1")
                    assert await all_of(messages, 5) == [b"1"]
                await first.queues.of().empty_all("readings")
                await trio.sleep(5)
                if when == "after the next round":
                    realm.network.heal()
                    await trio.sleep(80)
            realm.network.heal()
            async with realm.running("first") as first:
                async with first.subscribe("sensors.>", durable="x") as messages:
                    assert await all_of(messages, 80) == []
                assert (await read_after_failover(first, monkeypatch))[0] == [b"missed"]

    in_a_fleet(story)(tmp_path)


def test_the_numbers_that_a_restored_copy_uses_again_are_not_skipped():
    position = Position()
    position.take(Step(1, OUT_OF_TURN, covered={7: 100}, left_out={7: 0}))
    assert position.skip_from(0, {7: 120, 8: 150}) == 100, "a restart"
    assert position.skip_from(0, {7: 60, 8: 150}) == 60, "a backup from within that run"
    assert position.skip_from(0, {6: 30, 8: 150}) == 0, "an older backup, or a new store"


def test_a_position_remembers_what_a_restarted_copy_had_left_out():
    position = Position()
    position.take(Step(1, OUT_OF_TURN, covered={7: 100}, left_out={7: 40}))
    position.take(Step(1, OUT_OF_TURN, covered={7: 110, 8: 130}, left_out={7: 0, 8: 0}))
    assert [position.skip_from(cursor, {7: 110, 8: 150}) for cursor in (0, 40, 140)] == [0, 130, 140]


@pytest.mark.parametrize("restarts", [False, True])
async def test_skipping_causes_no_gap_where_only_the_fingerprint_proves_repeats(
    autojump_clock, network, monkeypatch, restarts
):
    async def never_answered(*_):
        await trio.sleep_forever()

    monkeypatch.setattr("dep2p.protocols.capture.position._RECENT_BYTES", 64)
    async with fleet(2, 2, network=network) as (first, second):
        async with first.subscribe("sensors.a", durable="x") as messages:
            await second.publish("sensors.a", b"skipped later")
            assert await all_of(messages, 20) == [b"skipped later"]
            for body in numbered(0, 100):  # the other topic leaves more holes than a position lists
                await second.publish("sensors.a", body)
                await second.publish("sensors.b", body)
            assert await all_of(messages, 0.3) == numbered(0, 100)
        await first.queues.of().delete("readings")
        await trio.sleep(1)
        if restarts:
            with monkeypatch.context() as slow_link:
                slow_link.setattr("dep2p.node.history.capture.reading.repeats.read_page", never_answered)
                async with first.subscribe("sensors.a", durable="x") as messages:
                    assert await all_of(messages, 3) == []
        async with first.subscribe("sensors.a", durable="x") as messages:
            assert await all_of(messages, 15) == []


async def test_skipped_messages_that_have_expired_cause_no_gap_at_a_later_change(autojump_clock, network, monkeypatch):
    monkeypatch.setattr("dep2p.protocols.capture.position._RECENT_BYTES", 64)
    async with fleet(3, 2, {"retention_s": 200}, network=network) as (*copies, reader):
        async with reader.subscribe("sensors.a", durable="x") as messages:
            for number in range(6):
                await cut_off(network, reader, [copies[1 - number % 2]])
                assert await all_of(messages, 5) == []
                await copies[number % 2].publish("sensors.a", b"skipped later")
                assert await all_of(messages, 25) == [b"skipped later"]
                network.heal()
                await trio.sleep(35)
            for body in numbered(0, 100):  # the other topic leaves more holes than a position lists
                await copies[1].publish("sensors.a", body)
                await copies[1].publish("sensors.b", body)
            assert await all_of(messages, 0.3) == numbered(0, 100)
        await copies[1].queues.of().delete("readings")
        await trio.sleep(1)
        async with reader.subscribe("sensors.a", durable="x") as messages:
            assert await all_of(messages, 30) == []


def test_skipped_ranges_are_bounded_and_stay_until_their_log_has_all_that_was_read_elsewhere():
    position = Position(cursors={1: 50}, runs={1: 7, 2: 8})
    assert not position.may_forget_skipped(2, {7: 50})
    for after in range(100):
        position.take(position.skipping_step(2, after, after + 1))
    assert position.skipped[2] == [(after, after + 1) for after in range(36, 100)]
    assert [position.may_forget_skipped(2, covered) for covered in ({}, {7: 49}, {7: 50})] == [False, False, True]
    position.doubted.add(2)
    assert not position.may_forget_skipped(2, {7: 50})


@pytest.mark.parametrize("is_announced", [True, False])
async def test_a_missing_message_is_sought_at_a_copy_that_is_newer_than_the_reader(
    autojump_clock, monkeypatch, is_announced
):
    monkeypatch.setattr(Repair, "run", staticmethod(trio.sleep_forever))
    async with fleet(2) as (reader, author), reader.subscribe("sensors.>", durable="x") as messages:
        signed = signed_by(author, [("sensors.a", False)] * 2)
        captures = reader.services().captures
        own_copy = captures.covering("sensors.>")
        await add_copy(author)
        await author.services().captures.store(signed)
        with monkeypatch.context() as meanwhile:
            if not is_announced:
                meanwhile.setattr(captures, "covering", lambda _topic: own_copy)
            await captures.store(signed[1:])
            await trio.sleep(3)
        assert await all_of(messages, 5) == [b"0", b"1"]
