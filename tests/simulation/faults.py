"""Carries out the faults of a plan. Each heals by itself, except a removal and an unplugged device."""

import contextlib
import math
import shutil
from collections import defaultdict

import trio

from dep2p import Dep2pError
from dep2p.testing.virtual_time import on_machine
from tests.simulation.history import Fault
from tests.simulation.plan import HOUR_S, NETWORK_FAULTS, PROCESS_FAULTS


@contextlib.contextmanager
def _listed(items, item, on_change):
    items.append(item)
    on_change()
    yield
    items.remove(item)
    on_change()


class Faults:
    def __init__(self, world, history, users, peers):
        self._world, self._history, self._users, self._peers = world, history, users, peers
        self._turns = defaultdict(trio.Lock)

    async def cause(self, step):
        """Return when the fault has healed. Those that stop the same daemon take turns."""
        async with self._turns[step.actor or step.machine, step.kind in PROCESS_FAULTS or step.kind]:
            self._history.faults.append(fault := Fault(step, trio.current_time()))
            self._history.note(step.actor or step.machine, "fault", detail=step.kind)
            if step.kind in PROCESS_FAULTS:
                await self._interrupt(step)
            elif step.kind == "removal":
                await self._remove(step.machine)
            else:
                with self._impaired(step):
                    await trio.sleep(step.lasts_s)
            fault.ended_s = trio.current_time()
            self._history.note(step.actor or step.machine, "healed", detail=step.kind)

    async def _interrupt(self, step):
        world, number = self._world, step.machine
        if step.kind == "freeze":
            with world.frozen(number):
                await trio.sleep(step.lasts_s)
            return
        if step.kind == "snapshot":
            directory = world.root / str(number)
            with world.frozen(number):
                copy = shutil.copytree(directory, world.root / f"{number}.old", ignore=shutil.ignore_patterns("*.sock"))
            await trio.sleep(step.lasts_s)
            await world.stop_node(number, kill=True)
            shutil.rmtree(directory)
            copy.rename(directory)
        else:
            silently = {"is_silent": True} if step.kind == "power-cut" else {}
            await world.stop_node(number, kill=step.kind != "stop", **silently)
            await trio.sleep(step.lasts_s)
        if step.kind == "absence":
            await world.skip(step.amount, 2 + math.ceil(step.amount / (8 * HOUR_S)))
        await world.start_node(number)

    async def _remove(self, number):
        for _ in range(20):
            with contextlib.suppress(Dep2pError), on_machine(0):
                async with self._world.client(0) as admin:
                    await admin.governance().remove(self._peers[number])
                self._history.note(number, "removed")
                return
            await trio.sleep(5)

    def _impaired(self, step):
        world, number = self._world, step.machine
        if step.kind == "thin-link":
            return _listed(world.network.thin, (number, step.amount), world.network.changed)
        if step.kind in NETWORK_FAULTS:
            return _listed(world.network.cuts, self._cut(step), world.network.changed)
        if step.kind == "full-disk":
            return _listed(world.disks.full, number, lambda: world.disks.apply(number))
        undo = contextlib.ExitStack()
        if step.kind == "clock":
            world.set_clock(number, step.amount)
            undo.callback(world.set_clock, number, 0)
        elif user := self._users.get(step.actor):
            match step.kind:
                case "crash":
                    user.crash(step.lasts_s)
                case "unplug":
                    user.crash(math.inf)
                case "stuck":
                    user.stick(step.lasts_s)
                case "late":
                    undo.callback(user.may_start.set)
        return undo

    def _cut(self, step):
        plan = self._history.plan
        side = range(plan.hubs) if step.kind == "uplink" else [step.machine]
        pairs = [(one, other) for one in side for other in range(plan.machines) if other not in side]
        return pairs if step.kind == "one-way" else pairs + [pair[::-1] for pair in pairs]
