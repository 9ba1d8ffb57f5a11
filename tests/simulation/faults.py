"""Carries out the faults of a plan. Each heals by itself, except an unplugged device and an ended subscriber."""

import contextlib
import math
import shutil
from collections import defaultdict
from functools import partial

import trio

from tests.simulation.backups import backup_of, restore
from tests.simulation.changes import Changes
from tests.simulation.history import Fault
from tests.simulation.plan import ACTOR_FAULTS, DAEMON_STEPS, HOUR_S, NETWORK_FAULTS, ROLLBACKS
from tests.simulation.scripts import run_script

_USER_FAULTS = (*ACTOR_FAULTS, "unplug", "deploy", "unsubscribe", "late")


@contextlib.contextmanager
def _listed(items, item, on_change):
    items.append(item)
    on_change()
    yield
    items.remove(item)
    on_change()


class Faults:
    def __init__(self, world, history, fleet):
        self._world, self._history, self._users = world, history, fleet.users
        self._changes = Changes(world, history, fleet).by_kind
        self._turns = defaultdict(trio.Lock)

    async def cause(self, step):
        """Return when the fault has healed. Those that stop the same daemon take turns."""
        if step.kind in _USER_FAULTS and step.actor not in self._history.plan.actors:
            raise ValueError(f"the step {step.kind!r} names {step.actor!r}, which is no actor of the plan")
        async with self._turns[step.actor or step.machine, step.kind in DAEMON_STEPS or step.kind]:
            self._history.faults.append(fault := Fault(step, trio.current_time()))
            self._history.note(step.actor or step.machine, "fault", detail=step.kind)
            if step.kind in self._changes:
                fault.took_effect = await self._changes[step.kind](step) is not False
            elif step.kind == "script":
                await run_script(self._world, self._history, step)
            elif step.kind in DAEMON_STEPS:
                await self._interrupt(step)
            else:
                fault.took_effect = step.kind not in _USER_FAULTS or step.actor in self._users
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
        if step.kind in ROLLBACKS:
            directory = world.root / str(number)
            with world.frozen(number):
                copy = shutil.copytree(directory, world.root / f"{number}.old", ignore=shutil.ignore_patterns("*.sock"))
            await trio.sleep(step.lasts_s)
            await world.stop_node(number, kill=step.kind == "snapshot")
            if step.kind == "snapshot":
                shutil.rmtree(directory)
                copy.rename(directory)
            else:
                restore(backup_of(copy), directory)
                shutil.rmtree(copy)
        else:
            silently = {"is_silent": True} if step.kind == "power-cut" else {}
            await world.stop_node(number, kill=step.kind not in ("stop", "upgrade"), **silently)
            await trio.sleep(step.lasts_s)
        if step.kind == "absence":
            await world.skip(step.amount, 2 + math.ceil(step.amount / (8 * HOUR_S)))
        if step.kind == "upgrade":
            world.old_machines.discard(number)
        await world.start_node(number)

    def _impaired(self, step):
        world, number = self._world, step.machine
        if step.kind == "thin-link":
            return _listed(world.network.thin, (number, step.amount), world.network.changed)
        if step.kind in NETWORK_FAULTS:
            side = range(self._history.plan.hubs) if step.kind == "uplink" else [number]
            return world.network.cut(side, is_one_way=step.kind == "one-way")
        if step.kind in ("full-disk", "small-disk"):
            return _listed(world.disks.sizes[number], step.amount, lambda: world.disks.apply(number))
        undo = contextlib.ExitStack()
        if step.kind == "clock":
            world.set_clock(number, step.amount)
            undo.callback(world.set_clock, number, 0)
        elif step.kind not in _USER_FAULTS:
            raise ValueError(f"no step has the kind {step.kind!r}: see faults.py and changes.py")
        elif user := self._users.get(step.actor):
            match step.kind:
                case "crash":
                    user.crash(step.lasts_s)
                case "unplug":
                    user.crash(math.inf)
                case "deploy":
                    user.exit(step.lasts_s)
                    for sender in self._history.plan.senders if step.amount else ():
                        if sender.channel == user.actor.channel:
                            user.on_subscribed.append(partial(self._users[sender.name].send, step.amount, 0))
                case "unsubscribe":
                    user.exit(math.inf)
                case "stuck":
                    user.stick(step.lasts_s)
                case "late":
                    undo.callback(user.may_start.set)
        return undo
