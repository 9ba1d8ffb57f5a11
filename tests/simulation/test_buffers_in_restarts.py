"""The messages in a slow subscriber's buffer keep their deadlines through restarts of the daemon."""

import pytest
import trio

from dep2p import Lagged
from tests.simulation.scripted import play

COUNT = 80


def ages_of_commands(outage, *, up_s, ttl_s):
    """Return how old each command is when a slow subscriber gets it, if its daemon has ``outage`` meanwhile."""
    handled_s, sent_s = [], []

    async def read(stage, name, work_s):
        async with stage.program(1, name) as client, client.subscribe("commands") as items:
            async for item in items:
                if work_s and not isinstance(item, Lagged):
                    handled_s.append(trio.current_time())
                    await trio.sleep(work_s)

    async def script(stage):
        stage.start_soon(read, stage, "slow", 1.0)
        stage.start_soon(read, stage, "quick", 0)
        await trio.sleep(up_s)
        async with stage.program(0, "sender") as client:
            for _ in range(COUNT):
                await client.publish_reliably("commands", bytes(10_000), ttl_s=ttl_s)
        sent_s.append(trio.current_time())
        await trio.sleep(12)
        await outage(stage.world)
        await trio.sleep(120)

    play(script)
    return [each - sent_s[0] for each in handled_s]


def test_a_quick_start_after_a_kill_does_not_count_the_run_as_downtime():
    async def kill(world):
        await world.stop_node(1, kill=True)
        await trio.sleep(2)
        await world.start_node(1)

    assert len(ages_of_commands(kill, up_s=300, ttl_s=120)) >= COUNT
    assert 25 < max(ages_of_commands(kill, up_s=300, ttl_s=30)) < 30


def test_a_series_of_failed_starts_revives_no_expired_command():
    async def failed_starts(world):
        for _ in range(20):
            await world.stop_node(1, kill=False)
            await trio.sleep(30)
            await world.start_node(1)

    assert max(ages_of_commands(failed_starts, up_s=5, ttl_s=120)) < 120


@pytest.mark.parametrize("kill", [False, True])
def test_three_quick_restarts_keep_an_unexpired_backlog(kill):
    handled = set()

    async def read(stage, seconds):
        async with stage.program(1, "slow") as client:
            with trio.move_on_after(seconds):
                async with client.subscribe("commands", keep_seat=True) as items:
                    async for item in items:
                        assert not isinstance(item, Lagged) or not item.count
                        await trio.sleep(1)
                        handled.add(getattr(item, "body", None))

    async def read_quickly(stage):
        async with stage.program(1, "quick") as client, client.subscribe("commands") as items:
            async for _item in items:
                pass

    async def script(stage):
        stage.start_soon(read, stage, 106)
        stage.start_soon(read_quickly, stage)
        await trio.sleep(100)
        async with stage.program(0, "sender") as client:
            for number in range(40):
                await client.publish_reliably("commands", b"%d" % number)
        await trio.sleep(5)
        for _ in range(3):
            await stage.world.stop_node(1, kill=kill)
            await trio.sleep(2)
            await stage.world.start_node(1)
            await trio.sleep(0.05)
        await read(stage, 100)

    play(script)
    assert handled >= {b"%d" % number for number in range(40)}
