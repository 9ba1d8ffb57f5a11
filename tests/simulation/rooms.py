"""Plays days on small disks, in which one member leaves for good and another keeps returning.

The author sends the gone member more than its disk or outbox can hold. The rules:

1. The reader that keeps returning gets every message, once and in order, on the evening of its day.
2. No call for that reader waits or fails.
3. `check` names the backlog at the author before the days end.
"""

import contextlib
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import trio

from dep2p import DeliveryQueueFullError, TopicMessage
from tests.simulation.fleet import Fleet
from tests.simulation.scripted import DAY_S, play

_HUB, _SLEEPER, _GONE, _LEAF = range(4)
_DAYS = 5


class RoomPlan(NamedTuple):
    seed: int
    gone: str
    """What the member that leaves is: a subscriber, a second copy of a capture, or a receiver of sends."""
    is_author_leaf: bool
    """A leaf sleeps while the returning reader is awake, so that its hub must hold their messages."""
    ttl_s: float | None = None
    has_small_disk: bool = True
    """Otherwise the outboxes have a small limit."""
    gone_reads_all: bool = False
    restarts: bool = False


def room_plan_of(seed):
    rng = Random(seed)
    gone, ttl_s = rng.choice(["subscriber", "subscriber", "capture", "sends"]), rng.choice([None, None, 20 * DAY_S])
    is_author_leaf, has_small_disk, reads_all, restarts = (rng.random() < 0.5 for _ in range(4))
    return RoomPlan(seed, gone, is_author_leaf, ttl_s, has_small_disk, reads_all and gone == "subscriber", restarts)


async def _read(stage, machine, topic):
    got = []
    async with stage.program(machine, "display") as client, client.subscribe(topic, keep_seat=True) as items:
        with trio.move_on_after(40):
            async for item in items:
                got.append(int(item.body[:8]) if isinstance(item, TopicMessage) else item)
    await stage.stop(machine)
    return got


async def _work_a_day(stage, plan, author, day):
    """Send the day's pictures, with readings in between, and return the numbers of the readings."""
    rng, numbers = Random(f"{plan.seed} {day}"), []
    async with stage.program(author, "camera") as client:
        for at in range(16):
            with contextlib.suppress(DeliveryQueueFullError):
                picture = rng.randbytes(rng.randint(300_000, 500_000))
                if plan.gone == "sends":
                    await client.send(stage.peers[_GONE], "pictures", picture, reliable=True, wait=False)
                else:
                    await client.publish_reliably("site.pictures", picture, ttl_s=plan.ttl_s)
            await trio.sleep(rng.choice([0, 0, 2]))
            if at % 4 == 3:
                numbers.append(100 * day + at)
                with trio.fail_after(10):
                    await client.publish_reliably("site.readings", b"%08d" % numbers[-1] + rng.randbytes(20_000))
    await trio.sleep(20)
    return numbers


async def _play_days(stage, plan):
    author = _LEAF if plan.is_author_leaf else _HUB
    for machine in (_HUB, _LEAF) if plan.has_small_disk else ():
        stage.world.disks.sizes[machine].append((28 << 20) * (1 if machine == author else 3))
        stage.world.disks.apply(machine)
    for machine in (_HUB, _GONE) if plan.gone == "capture" else (_HUB,):
        async with stage.program(machine, "admin") as client:
            await client.queues.of().create("archive", {"capture": "site.>", "bytes_max": 2 << 20})
    await _read(stage, _SLEEPER, "site.readings")
    if plan.gone == "subscriber":
        await _read(stage, _GONE, "site.>" if plan.gone_reads_all else "site.pictures")
    else:
        await trio.sleep(10)
        await stage.stop(_GONE)
    warned = []
    await stage.stop(_LEAF)
    for day in range(_DAYS):
        await stage.pass_days(0.5)
        if plan.is_author_leaf:
            await stage.start(_LEAF)
        published = await _work_a_day(stage, plan, author, day)
        warned += [each for each in await stage.findings(author) if "% full" in each.text]
        if plan.is_author_leaf:
            await stage.stop(_LEAF)
        if plan.restarts:
            await stage.world.stop_node(_HUB, kill=True)
            await stage.start(_HUB)
        await stage.pass_days(0.5)
        await stage.start(_SLEEPER)
        assert await _read(stage, _SLEEPER, "site.readings") == published, f"on day {day} of {plan}"
    assert warned and all(stage.peers[_GONE] in each.todo for each in warned), plan


def play_rooms(plan):
    """Play a plan, and raise ``AssertionError`` or ``trio.TooSlowError`` if it breaks a rule."""
    usual, limit = Fleet.settings, "" if plan.has_small_disk else f"\nlimits.delivery_disk_bytes_max = {20 << 20}"
    with patch.object(Fleet, "settings", lambda fleet, number: usual(fleet, number) + limit):
        play(lambda stage: _play_days(stage, plan), 4, hubs=1, topology="leaves", options=("governed",))
