"""Reliable calls without options lose nothing, and readers that never return cost their publishers little."""

import os

import pytest
import trio

from dep2p import DeliveryExpiredError, DeliveryQueueFullError, DeliveryUnknownError
from tests.simulation.fleet import Fleet
from tests.simulation.scripted import DAY_S, play


def keeping(got):
    async def keep(message):
        got.append(int(message.body))

    return keep


async def ignore(_message):
    pass


async def outboxes(client):
    return [len((await client.outbox.listing(failed=failed)).items) for failed in (False, True)]


async def tick(shop, published, every_s=1):
    """Publish for ever, and check that no receipt waits."""
    while True:
        published.append(len(published))
        with trio.fail_after(2):
            await (await shop.publish_reliably("prices", b"%d" % published[-1])).wait()
        await trio.sleep(every_s)


@pytest.mark.parametrize("group", [None, "crew"])
def test_a_service_that_restarts_gets_what_was_published_meanwhile(group):
    got, published = [], []

    async def script(stage):
        async with stage.program(0, "shop") as shop, trio.open_nursery() as ticker:
            shop.on_message("prices")(ignore)
            for run in range(2):
                async with stage.program(1, "service") as service:
                    service.on_message("prices", group=group)(keeping(got))
                    await service.handlers_ready()
                    if not run:
                        ticker.start_soon(tick, shop, published)
                    await trio.sleep(10.5)
                    if run:
                        ticker.cancel_scope.cancel()
                        await trio.sleep(1)
                await trio.sleep(30)

    play(script)
    assert got == published


@pytest.mark.long_except("same-None", "older-crew")
@pytest.mark.parametrize("group", [None, "crew"])
@pytest.mark.parametrize("old", [(), pytest.param((1,), marks=pytest.mark.real)], ids=["same", "older"])
def test_a_reader_that_ends_for_good_delays_no_receipt_and_leaves_nothing(group, old):
    async def script(stage):
        async with stage.program(0, "shop") as shop:
            shop.on_message("prices")(ignore)
            async with stage.program(1, "service") as service:
                service.on_message("prices", group=group)(ignore)
                await trio.sleep(3)
            await trio.sleep(1)
            with trio.move_on_after(90.5):
                await tick(shop, [])
            await trio.sleep(240)
            assert await outboxes(shop) == [0, 0] and await stage.findings(0) == []

    play(script, old_machines=old)


@pytest.mark.parametrize(("neighbour", "is_killed"), [(0, False), (0, True), (1, False)])
def test_each_run_of_a_script_begins_with_a_current_value(neighbour, is_killed):
    published = []

    async def script(stage):
        async with (
            stage.program(0, "shop") as shop,
            stage.program(neighbour, "office") as office,
            trio.open_nursery() as ticker,
        ):
            office.on_message("prices")(ignore)
            await office.handlers_ready()
            ticker.start_soon(tick, shop, published)
            for _run in range(3):
                await trio.sleep(65.3 if is_killed else 10.3)  # sooner, it would count as a service that has died early
                count, got = len(published), []
                with trio.move_on_after(3) as life:
                    async with stage.world.client(1, life, "cron.py") as client, client.subscribe("prices") as prices:
                        async for price in prices:
                            got.append(int(price.body))
                            if not is_killed:
                                break
                assert got[0] >= count
            ticker.cancel_scope.cancel()

    play(script)


def test_a_subscriber_that_is_off_for_a_night_holds_up_no_receipt_and_misses_nothing():
    got = []

    async def script(stage):
        async with stage.program(0, "shop") as shop, stage.program(1, "laptop") as laptop:
            shop.on_message("prices")(ignore)
            laptop.on_message("prices")(keeping(got))
            await trio.sleep(5)
            await stage.world.stop_node(1, kill=True)
            first = await shop.publish_reliably("prices", b"0")
            with trio.fail_after(305), pytest.raises(DeliveryUnknownError):
                await first.wait()
            await stage.pass_days(0.5)
            with trio.fail_after(30):
                for number in range(1, 30):
                    await (await shop.publish_reliably("prices", b"%d" % number)).wait()
        await stage.stop(0)
        await stage.start(0, 1)
        async with stage.program(1, "laptop") as laptop:
            laptop.on_message("prices")(keeping(got))
            await trio.sleep(60)

    play(script)
    assert got == list(range(30))


def test_a_dead_subscriber_costs_a_leaf_and_its_hub_one_copy_and_no_finding():
    async def script(stage):
        async with stage.program(1, "leaf") as leaf, stage.program(2, "dead") as dead:
            for client in (leaf, dead):
                client.on_message("prices")(ignore)
            await trio.sleep(10)
            await leaf.publish_reliably("prices", b"first")
            await trio.sleep(5)
            await stage.world.stop_node(2, kill=True)
            await stage.pass_days(0.1, 0.02)
            before = stage.world.disks.store_bytes(0)
            for _ in range(30):
                await leaf.publish_reliably("prices", os.urandom(20_000))
                await trio.sleep(1)
            await stage.pass_days(0.1)
            assert stage.world.disks.store_bytes(0) - before < 1.2 * 30 * 20_000
            assert {each.kind for machine in (0, 1) for each in await stage.findings(machine)} <= {"members_down"}

    play(script, 3, hubs=1, topology="leaves")


def test_waiting_is_no_finding_until_a_message_is_about_to_expire():
    async def script(stage):
        async with stage.program(0, "shop") as shop:
            await shop.send(stage.peers[1], "nobody", b"", reliable=True)
            await stage.pass_days(23, 8)
            assert await stage.findings(0) == []
            await stage.pass_days(2)
            assert ["will soon expire" in each.text for each in await stage.findings(0)] == [True]

    play(script)


@pytest.mark.parametrize("limit", [f"delivery_disk_bytes_max = {8 << 20}", "delivery_queue_items_max = 5"])
@pytest.mark.parametrize("is_down", [True, False], ids=["no member", "no handler"])
def test_an_absent_readers_full_backlog_holds_up_a_call_for_five_minutes_at_most(monkeypatch, limit, is_down):
    usual = Fleet.settings
    monkeypatch.setattr(Fleet, "settings", lambda fleet, number: f"{usual(fleet, number)}\nlimits.{limit}")
    accepted, got = [], []

    async def script(stage):
        if is_down:
            await stage.stop(1)
        async with stage.program(0, "camera") as camera:
            with trio.fail_after(320), pytest.raises(DeliveryQueueFullError):
                for number in range(30):
                    await camera.send(stage.peers[1], "pictures", b"%500000d" % number, reliable=True)
                    accepted.append(number)
        if is_down:
            await stage.start(1)
        async with stage.program(1, "archive") as archive:
            archive.on_notify("pictures")(keeping(got))
            await trio.sleep(90)

    play(script)
    assert got == accepted != []


def test_only_a_command_with_a_time_to_live_does_not_run_late():
    got = []

    async def script(stage):
        await stage.stop(1)
        async with stage.program(0, "panel") as panel:
            await panel.send(stage.peers[1], "commands", b"0", reliable=True)
            brief = await panel.send(stage.peers[1], "commands", b"1", reliable=True, ttl_s=60)
            with pytest.raises(DeliveryExpiredError):
                await brief.wait()
        await stage.pass_days(3)
        await stage.start(1)
        async with stage.program(1, "door") as door:
            door.on_notify("commands")(keeping(got))
            await trio.sleep(60)

    play(script)
    assert got == [0]


@pytest.mark.real
@pytest.mark.parametrize(("setting", "arriving"), [('limits.delivery_age_max_s = "5m"', [1]), ("", [0, 1])])
def test_a_message_of_the_previous_release_keeps_the_time_to_live_that_it_had(setting, arriving):
    got = []

    async def script(stage):
        await stage.stop(0, 1)
        config = stage.world.root / "0" / "config.toml"
        config.write_text(f"{config.read_text()}\n{setting}")
        await stage.start(0)
        async with stage.program(0, "panel") as panel:
            await panel.send(stage.peers[1], "commands", b"0", reliable=True)
            await panel.send(stage.peers[1], "commands", b"1", reliable=True, ttl_s=7 * DAY_S)
        await stage.stop(0)
        await stage.pass_days(0.1)
        stage.world.old_machines.clear()
        await stage.start(0, 1)
        async with stage.program(1, "door") as door:
            door.on_notify("commands")(keeping(got))
            await trio.sleep(60)

    play(script, old_machines=(0,))
    assert got == arriving


def test_an_authors_own_copy_is_no_reason_to_drop_a_message():
    got = []

    async def script(stage):
        async with stage.program(0, "office") as office, stage.program(1, "laptop") as laptop:
            await office.queues.of().create("survey", {"capture": "entries"})
            await laptop.queues.of().create("survey", {"capture": "entries", "retention_s": 600})
            await trio.sleep(30)
            await stage.stop(0)
            await trio.sleep(60)
            await (await laptop.publish_reliably("entries", b"7", wait_for=1)).wait()
        await stage.pass_days(0.1, 0.02)
        await stage.start(0)
        async with stage.program(0, "office") as office:
            office.on_message("entries", durable="office")(keeping(got))
            await trio.sleep(90)

    play(script)
    assert got == [7]


@pytest.mark.long
def test_what_ended_subscriptions_have_left_unread_does_not_stop_new_ones():
    async def script(stage):
        async with stage.program(0, "worker") as worker, stage.program(1, "web") as web:
            for number in range(38):
                async with web.subscribe(f"progress.{number}") as reports:
                    await trio.sleep(1)
                    with trio.fail_after(20):
                        async with trio.open_nursery() as nursery:
                            for _ in range(900):
                                nursery.start_soon(worker.publish_reliably, f"progress.{number}", b"busy")
                        assert (await anext(reports)).body == b"busy"
                await stage.world.skip(600, 2)
                await trio.sleep(2)

    play(script)
