"""Values and versions on whole daemons, while machines are killed, stopped, cut off and frozen.

1. No view loses a key that nobody has deleted, and `current` never shows half a version.
2. After the faults end, all views and all followers have what the office has written last.
"""

import contextlib
from random import Random

import pytest
import trio

from dep2p import Dep2pError
from dep2p.testing.virtual_time import on_machine
from tests.calls.state.folders_setup import contents
from tests.simulation.scripted import play

MACHINES, ROUNDS = 4, 4
LASTING = {f"lasting{number}" for number in range(10)}


async def watch(stage, machine, views):
    async with stage.program(machine, "till") as client, client.values("prices", int).follow() as view:
        views[machine] = view
        async for change in view.changes():
            assert not (change.is_deleted and change.key in LASTING), f"machine {machine} has lost {change.key}"


async def follow(stage, machine, directory, shared):
    async with stage.program(machine, "screen") as client, client.follow_folder("app", directory) as versions:
        async for version in versions:
            assert contents(version.path) in shared, f"machine {machine} has half a version"


async def cause_fault(stage, rng, machine):
    with on_machine(MACHINES):  # or a frozen office would freeze this task
        await fail(stage, rng, machine)


async def fail(stage, rng, machine):
    world, kind, lasts_s = stage.world, rng.choice(["stop", "kill", "cut", "freeze"]), rng.choice([1, 15, 50])
    await trio.sleep(rng.choice([0, 0.02, 0.1, 2]))
    if kind in ("stop", "kill"):
        await world.stop_node(machine, kill=kind == "kill")
        await trio.sleep(lasts_s)
        await world.start_node(machine)
    else:
        with world.network.cut([machine], is_one_way=False) if kind == "cut" else world.frozen(machine):
            await trio.sleep(lasts_s)


async def days(stage, rng):
    root, views, shared = stage.world.root, {}, []
    (dist := root / "dist").mkdir()

    async def write(office):
        await office.values("prices", int).replace(prices)
        await office.share_folder("app", dist)

    async with stage.program(0, "office") as office:
        for number in range(ROUNDS + 1):
            prices = {key: rng.randrange(3) for key in [*sorted(LASTING), *rng.sample("abcdef", 3)]}
            for name in rng.sample("abc", 2):
                (dist / name).write_bytes(rng.randbytes(rng.choice([1, 200_000])))
            shared.append(contents(dist))
            if not number:
                await office.values("prices", int).replace(prices)
                for machine in range(1, MACHINES):
                    stage.start_soon(watch, stage, machine, views)
                    stage.start_soon(follow, stage, machine, root / f"dir{machine}", shared)
                await trio.sleep(10)
            async with trio.open_nursery() as faults:
                for machine in rng.sample(range(MACHINES), 2):
                    faults.start_soon(cause_fault, stage, Random(rng.random()), machine)
                with trio.move_on_after(30), contextlib.suppress(Dep2pError):
                    await write(office)
        await trio.sleep(30)
        with trio.fail_after(180):
            await write(office)  # as an operator repeats a call that has failed
        await trio.sleep(90)
        status = await office.folder_status("app")
    assert [(each.is_behind, each.error) for each in status.followers] == [(False, "")] * (MACHINES - 1)
    for machine in range(1, MACHINES):
        assert (dict(views[machine]), views[machine].is_current) == (prices, True), machine
        assert contents(root / f"dir{machine}/current") == shared[-1]


@pytest.mark.long_except("leaves-0")
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("topology", ["equals", "leaves", "nat"])
def test_all_agree_after_the_faults_and_no_view_loses_a_key(topology, seed):
    hubs = MACHINES if topology == "equals" else 2
    play(
        lambda stage: days(stage, Random(f"{topology} {seed}")), MACHINES, hubs=hubs, topology=topology, latency_s=0.01
    )
