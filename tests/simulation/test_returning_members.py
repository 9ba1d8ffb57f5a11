"""What has expired or was deleted stays gone when a member returns, and nothing else goes with it."""

import math

import pytest
import trio

from dep2p import CaughtUp, TopicMessage
from tests.daemon.mqtt.world import RawClient, connect_packet
from tests.simulation.fleet import Fleet
from tests.simulation.scripted import play


async def capture(stage, machine):
    async with stage.program(machine, "admin") as client:
        await client.queues.of().create("events", {"capture": "events.>"})
    await trio.sleep(10)


async def publish(stage, machine, body, **options):
    async with stage.program(machine, "author") as client:
        await (await client.publish_reliably("events.a", body, **options)).wait()


async def history(stage, machine):
    got = []
    async with (
        stage.program(machine, "reader") as client,
        client.subscribe("events.>", since_s=math.inf, caught_up=True) as items,
    ):
        async for item in items:
            if isinstance(item, CaughtUp):
                break
            got.append(item.body if isinstance(item, TopicMessage) else "gap")
    return got


@pytest.mark.parametrize("options", [(), ("governed",)], ids=["open", "governed"])
def test_a_copy_that_was_off_for_longer_than_the_retention_brings_nothing_back(options):
    async def script(stage):
        for machine in 0, 1:
            await capture(stage, machine)
        for _ in range(2):  # the first message is dated at once, and the second is not
            await publish(stage, 2, b"old")
            await trio.sleep(10)
        await stage.stop(1)
        await stage.pass_days(15, 3)
        await publish(stage, 2, b"new", wait_for="any")
        await stage.start(1)
        await stage.pass_days(1.5, 0.25)
        assert (await history(stage, 2), await stage.findings(2)) == ([b"new"], [])

    play(script, 3, options=options)


def test_a_returning_laptop_does_not_bring_back_the_deleted_capture_of_a_forgotten_hub():
    hub, old_hub, laptop, newcomer = range(4)

    async def script(stage):
        await stage.stop(newcomer)
        await capture(stage, old_hub)
        await stage.stop(laptop)
        await capture(stage, hub)
        async with stage.program(old_hub, "admin") as client:
            await client.queues.of().delete("events", force=True)
        await trio.sleep(30)
        await stage.stop(old_hub)
        await trio.sleep(30)
        async with stage.program(hub, "admin") as client:
            await client.forget_member(stage.peers[old_hub])
        await stage.pass_days(3)
        await stage.stop(hub)
        await stage.start(hub, newcomer, laptop)
        await trio.sleep(90)
        for machine in laptop, newcomer:
            with trio.fail_after(30):
                await publish(stage, machine, b"x")

    play(script, 4)


def test_a_cut_off_site_keeps_the_status_that_its_device_has_set_meanwhile(monkeypatch):
    usual = Fleet.settings
    monkeypatch.setattr(Fleet, "settings", lambda *each: usual(*each) + '\nmqtt.listen = "127.0.0.1:1883"')

    async def script(stage):
        devices = {name: RawClient(await stage.world.mqtt_stream(1), 5) for name in ("mower", "pump", "scrapped")}
        for name, device in devices.items():
            await device.send(connect_packet(name, will=(f"status/{name}", b"offline"), will_flags=0x28))
            assert await device.read(2, wait_s=10)
            await device.publish(f"status/{name}", b"online", 1, retain=True)
        await trio.sleep(60)
        with stage.world.network.cut([1]):
            await stage.world.stop_node(0, kill=True)
            await stage.start(0)
            await stage.pass_days(2, 2)
            for name, status in ("mower", b"stored"), ("scrapped", b""):
                await devices[name].publish(f"status/{name}", status, 1, retain=True)
                await devices[name].send(b"\xe0\x00")
            await stage.pass_days(34, 4)
        await trio.sleep(600)
        for machine in 0, 1:
            async with stage.program(machine, "reader") as client:
                values = {each.topic: each.body for each in await client.retained("status.*")}
            assert values == {"status.mower": b"stored", "status.pump": b"online"}

    play(script, 2, options=("governed",))
