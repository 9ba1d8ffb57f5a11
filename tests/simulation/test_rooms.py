"""A member that is gone takes no room from the others, on small disks and in small outboxes."""

import contextlib
from random import Random

import pytest
import trio

from dep2p import DeliveryQueueFullError, TopicMessage
from tests.simulation.fleet import Fleet
from tests.simulation.rooms import RoomPlan, play_rooms, room_plan_of
from tests.simulation.scripted import DAY_S, play

DEVICE, LEAVES = 2, {"hubs": 2, "topology": "leaves", "options": ("governed",)}


def picture(number, size_bytes=300_000):
    return b"%08d" % number + Random(number).randbytes(size_bytes)


def limit_outboxes(monkeypatch, size_bytes):
    usual, limit = Fleet.settings, f"\nlimits.delivery_disk_bytes_max = {size_bytes}"
    monkeypatch.setattr(Fleet, "settings", lambda fleet, number: usual(fleet, number) + limit)


async def capture_twice(stage, disk_bytes):
    stage.world.disks.sizes[DEVICE].append(disk_bytes)
    stage.world.disks.apply(DEVICE)
    for hub in (0, 1):
        async with stage.program(hub, "admin") as client:
            await client.queues.of().create("archive", {"capture": "pictures.>"})
    await trio.sleep(10)
    async with stage.program(DEVICE, "camera") as camera:
        await (await camera.publish_reliably("pictures.door", picture(0, 10))).wait()


async def captured_at(stage, hub):
    stored = set()
    async with stage.program(hub, "look") as client, client.subscribe("pictures.>", since_s=30 * DAY_S) as items:
        with trio.move_on_after(60):
            async for item in items:
                stored |= {int(item.body[:8])} if isinstance(item, TopicMessage) else set()
    return sorted(stored)


def test_a_dead_copy_of_a_capture_gives_way_and_fetches_the_rest_from_the_other():
    async def script(stage):
        await capture_twice(stage, 24 << 20)
        await stage.world.stop_node(1, kill=True)
        await trio.sleep(120)
        async with stage.program(DEVICE, "camera") as camera:
            for number in range(1, 90):
                await camera.publish_reliably("pictures.door", picture(number))
                await trio.sleep(5)
            assert not (await camera.outbox.listing(failed=True)).items
        assert await captured_at(stage, 0) == list(range(90))
        await stage.start(1)
        await trio.sleep(600)
        await stage.stop(0)
        assert await captured_at(stage, 1) == list(range(90))

    play(script, 3, **LEAVES)


def test_a_device_may_fill_most_of_its_disk_while_all_captures_are_down_and_drops_nothing():
    async def script(stage):
        await capture_twice(stage, 32 << 20)
        await stage.stop(0, 1)
        await trio.sleep(60)
        accepted = [0]
        async with stage.program(DEVICE, "camera") as camera:
            with pytest.raises(DeliveryQueueFullError):
                for number in range(1, 120):
                    await camera.publish_reliably("pictures.door", picture(number))
                    accepted.append(number)
        assert len(accepted) > 60
        await stage.start(1)
        await trio.sleep(300)
        assert await captured_at(stage, 1) == accepted

    play(script, 3, **LEAVES)


@pytest.mark.parametrize("is_named", [False, True], ids=["subscriber", "critical peer"])
def test_only_a_gone_members_subscription_gives_way_to_sends_although_it_also_captures(monkeypatch, is_named):
    limit_outboxes(monkeypatch, 8 << 20)

    async def script(stage):
        async with stage.program(1, "admin") as client, client.subscribe("pictures", keep_seat=True):
            await client.queues.of().create("archive", {"capture": "other"})
            await trio.sleep(10)
            await stage.stop(1, 2)
        await trio.sleep(60)
        async with stage.program(0, "camera") as camera:
            for number in range(15):
                await camera.publish_reliably("pictures", picture(number), [stage.peers[1]] if is_named else None)
            await trio.sleep(10)
            with pytest.raises(DeliveryQueueFullError) if is_named else contextlib.nullcontext():
                for number in range(18):
                    await camera.send(stage.peers[2], "pictures", picture(number), reliable=True)
            assert bool((await camera.outbox.listing(failed=True)).items) != is_named

    play(script, 3)


async def fill_with_sends(client, peer, name="pictures"):
    for size_bytes in (500_000, 20_000, 500, 0):
        with contextlib.suppress(DeliveryQueueFullError):
            for number in range(300):
                await client.send(peer, name, picture(number, size_bytes), reliable=True, wait=False)


def test_check_names_a_backlog_at_half_of_the_outbox_and_its_advice_works(monkeypatch):
    limit_outboxes(monkeypatch, 16 << 20)

    async def script(stage):
        async with stage.program(0, "camera") as camera:
            for count, is_green in (12, True), (6, False):
                for number in range(count):
                    await camera.send(stage.peers[1], "pictures", picture(number, 500_000), reliable=True)
                await trio.sleep(400)
                assert (await stage.findings(0) == []) == is_green
            (finding,) = await stage.findings(0)
            assert "The outbox is 54% full" in finding.text and "(8.6 MiB)" in finding.text
            assert f"dep2p outbox drop --peer {stage.peers[1]}" in finding.todo
            await camera.outbox.drop(peer=stage.peers[1])
            await trio.sleep(10)
            assert await stage.findings(0) == []

    play(script)


@pytest.mark.parametrize("is_publish", [True, False], ids=["publish", "send"])
def test_each_call_that_waits_for_an_absent_reader_ends_at_its_own_time(monkeypatch, is_publish):
    limit_outboxes(monkeypatch, 8 << 20)
    took_s = {}

    async def script(stage):
        async def command(client, ttl_s):
            if is_publish:
                await client.publish_reliably("open", b"x" * 9_000, [stage.peers[1]], ttl_s=ttl_s)
            else:
                await client.send(stage.peers[1], "open", b"x" * 9_000, reliable=True, ttl_s=ttl_s)

        async def timed(client, ttl_s):
            began_s = trio.current_time()
            with pytest.raises(DeliveryQueueFullError):
                await command(client, ttl_s)
            took_s[ttl_s] = round(trio.current_time() - began_s, -1)

        await stage.stop(1)
        await trio.sleep(60)
        async with stage.program(0, "server") as server, trio.open_nursery() as nursery:
            await fill_with_sends(server, stage.peers[1])
            with contextlib.suppress(DeliveryQueueFullError):
                while True:
                    await command(server, 1_000)
            for ttl_s in (DAY_S, None, 60):
                nursery.start_soon(timed, server, ttl_s)
                await trio.sleep(1)

    play(script)
    assert took_s == {DAY_S: 300, None: 300, 60: 60}


@pytest.mark.parametrize("is_publish", [True, False], ids=["publish", "send"])
@pytest.mark.parametrize("restarts", [False, True])
def test_the_wait_for_room_counts_towards_the_time_to_live(monkeypatch, is_publish, restarts):
    usual = Fleet.settings
    monkeypatch.setattr(Fleet, "settings", lambda fleet, at: f"{usual(fleet, at)}\nlimits.delivery_queue_items_max = 1")

    async def script(stage):
        await stage.stop(1)
        async with stage.program(0, "server") as server:
            for ttl_s in (100, 200):  # the second waits until the first has expired
                if is_publish:
                    await server.publish_reliably("open", b"", [stage.peers[1]], ttl_s=ttl_s)
                else:
                    await server.send(stage.peers[1], "open", b"", reliable=True, ttl_s=ttl_s)
        if restarts:
            await stage.stop(0)
            await stage.start(0)
        await trio.sleep(110)
        async with stage.program(0, "look") as client:
            assert len((await client.outbox.listing(failed=True)).items) == 2

    play(script)


@pytest.mark.parametrize("is_burst", [True, False], ids=["filled before the receiver has answered", "filled later"])
def test_a_call_that_waits_for_a_missing_program_holds_up_no_other(monkeypatch, is_burst):
    limit_outboxes(monkeypatch, 8 << 20)

    async def ignore(_message):
        pass

    async def script(stage):
        await stage.stop(2)
        async with stage.program(0, "camera") as camera, stage.program(1, "door") as door:
            door.on_notify("open")(ignore)
            await trio.sleep(5)
            if not is_burst:
                await camera.send(stage.peers[1], "pictures", b"", reliable=True)
                await trio.sleep(30)
            await fill_with_sends(camera, stage.peers[1])
            await trio.sleep(30)
            with trio.move_on_after(200):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(lambda: camera.send(stage.peers[1], "pictures", picture(0), reliable=True))
                    await trio.sleep(5)
                    with trio.fail_after(10):
                        await (await camera.send(stage.peers[1], "open", b"", reliable=True)).wait()
                        if not is_burst:
                            await camera.send(stage.peers[2], "later", b"x" * 9_000, reliable=True)

    play(script, 3)


@pytest.mark.parametrize(
    "plan",
    [
        RoomPlan(0, "subscriber", is_author_leaf=False),
        pytest.param(RoomPlan(1, "subscriber", is_author_leaf=True), marks=pytest.mark.long),
        pytest.param(RoomPlan(2, "capture", is_author_leaf=True), marks=pytest.mark.long),
        RoomPlan(3, "sends", is_author_leaf=False),
        pytest.param(RoomPlan(4, "subscriber", is_author_leaf=False, ttl_s=20 * DAY_S), marks=pytest.mark.long),
    ],
    ids=str,
)
def test_a_reader_that_keeps_returning_loses_nothing_while_a_gone_one_holds_more(plan):
    play_rooms(plan)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(30))
def test_no_seed_lets_a_gone_member_take_the_room_of_a_returning_one(seed):
    play_rooms(room_plan_of(seed))
