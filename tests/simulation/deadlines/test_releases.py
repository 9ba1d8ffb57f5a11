"""Deadlines beside the last release, whose daemons know only the time in the outbox."""

import pytest
import trio

from tests.simulation.deadlines.door import TTL_S, play_door
from tests.simulation.deadlines.places import notified, subscribed


@pytest.mark.parametrize("old", [0, 1], ids=["sender", "receiver"])
def test_punctual_commands_run_by_every_way(old):
    async def day(run, office, door):
        await notified(run, office, door)
        await subscribed(run, office)
        await office.queues.of().create("jobs")
        await run.send(office)
        await run.publish(office)
        await office.queues.of().send("jobs", b"open", host=run.peers[0], ttl_s=TTL_S)
        async with door.queues.of().consumer("jobs", "doors", run.obey):
            await trio.sleep(5)

    run = play_door(day, old_machines=(old,))
    assert len(run.ages_s) == 3 and run.receipt == "good"


def test_stored_messages_keep_their_time_through_an_upgrade():
    async def day(run, office, door):
        await notified(run, office, door)
        await run.stage.stop(1)
        for ttl_s in (50, 200, None):
            await office.send(run.peers[1], "door", str(ttl_s).encode(), reliable=True, ttl_s=ttl_s)
        await trio.sleep(30)
        await run.stage.stop(0)
        run.world.old_machines.clear()
        await run.stage.start(0)
        await trio.sleep(30)
        await run.stage.start(1)

    assert play_door(day, old_machines=(0,)).others == ["warm", "200", "None"]
