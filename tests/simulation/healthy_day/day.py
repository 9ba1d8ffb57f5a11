"""Two hubs and a leaf do ordinary work, with deploys of all programs and a clean restart of each daemon.

Nothing fails, so each warning of `check` is a false alarm unless `HealthyDay.reason_for` says why it is right.
"""

from functools import partial
from math import inf
from random import Random
from typing import NamedTuple

import trio

from dep2p import Dep2pError, Timing
from dep2p.testing.virtual_time import on_machine
from tests.simulation.fleet import Fleet
from tests.simulation.healthy_day.programs import HUB, LEAF, LOCAL_QUEUES, QUEUES, SERVER, WORK, DayPrograms
from tests.simulation.history import History
from tests.simulation.plan import Plan
from tests.simulation.programs import REALM
from tests.simulation.virtual import run_in_world

_MACHINES = (HUB, SERVER, LEAF)
_CRON_S = 60
_CALM_S = 130
_BETWEEN_RESTARTS_S = 45
_RETURN_S = 25
"""Less than the time between two readings for the metrics, of which an alert needs two."""


class SeenWarning(NamedTuple):
    machine: int
    at_s: float
    finding: object
    reason: str
    """Why it is right; empty for a false alarm."""


class HealthyDay:
    def __init__(self, seed):
        options = ("governed", "hub-listeners")
        plan = Plan(seed=seed, topology="leaves", machines=3, hubs=2, latency_s=0.01, options=options)
        self.history = History(plan, None)
        self.warnings = []
        self._rng = Random(seed)
        self._stopped_s = {}
        self._checked = set()

    def reason_for(self, machine, finding):
        is_restarting = any(trio.current_time() - at_s < _RETURN_S for at_s in self._stopped_s.values())
        if is_restarting and finding.kind in ("draining", "members_down", "cut_off", "no_consumer"):
            return "a daemon and its programs are restarting just now"
        if finding.cause == "pubsub_hubs_lost_in_use" and machine == LEAF and self._stopped_s.keys() - {LEAF}:
            return "the leaf's hub has stopped, and nobody can count the plain publishes that were on their way"
        return ""

    async def play(self, world):
        self._world = world
        programs = DayPrograms(world, await self._install(), self._rng)
        async with trio.open_nursery() as nursery:

            def start(machine, name, program, *, pause_s, life_s=inf):
                nursery.start_soon(self._keep_running, machine, name, program, pause_s, life_s)

            # Until its second run, nothing tells a cron job from a worker that has died.
            start(LEAF, "batch", partial(programs.work, "cron-consume"), pause_s=_CRON_S, life_s=5)
            await trio.sleep(_CRON_S)
            start(SERVER, "serve", programs.serve, pause_s=5, life_s=110)
            start(LEAF, "audit", programs.audit, pause_s=5, life_s=110)
            for name in ("pushed", "spread"):
                for machine in (HUB, LEAF):
                    start(machine, name, partial(programs.work, name), pause_s=5, life_s=110)
            start(SERVER, "worker", partial(programs.work, "deployed"), pause_s=5, life_s=40)
            start(SERVER, "long-poll", partial(programs.poll, "long-polled", 20), pause_s=2)
            start(SERVER, "poll-a", partial(programs.poll, "polled-a", 0), pause_s=30)
            start(HUB, "poll-b", partial(programs.poll, "polled-b", 0), pause_s=45)
            start(LEAF, "cron", partial(programs.poll, "cron-receive", 1), pause_s=120)
            await trio.sleep(15)
            start(HUB, "sense", programs.sense, pause_s=30)
            start(LEAF, "sense", programs.sense, pause_s=40)
            start(LEAF, "shop", programs.shop, pause_s=30)
            start(HUB, "meter", programs.meter, pause_s=60)
            start(LEAF, "prices", programs.watch_prices, pause_s=10, life_s=100)
            for machine in _MACHINES:
                start(machine, "dep2p", partial(self._check, machine), pause_s=18)
            await trio.sleep(_CALM_S)
            await self._restart_all()
            nursery.cancel_scope.cancel()
        assert all(programs.done[each] for each in WORK), f"some work was not done: {programs.done}"
        assert self._checked == set(_MACHINES), "a daemon was not checked after its restart"

    async def _install(self):
        fleet = Fleet(self._world, self.history)
        for machine in _MACHINES:
            await fleet.install(machine)
            async with fleet.client(machine) as client:
                await client.join_realm(*await fleet.invite(machine))
            await trio.sleep(5)
        async with fleet.client(HUB) as client:
            queues = client.queues.of(REALM)
            await queues.create("history", {"capture": "orders.>"})
            await queues.create("spread", {"partitions": 2}, nodes=[fleet.peers[HUB], fleet.peers[SERVER]])
            for name in LOCAL_QUEUES:
                await queues.create(name)
            for name in QUEUES:
                await queues.create_channel(name, "workers")
            await queues.set_schedule("pushed", "report", Timing(every_s=60), b"go")
        return fleet.peers

    async def _restart_all(self):
        for machine in self._rng.sample(_MACHINES, len(_MACHINES)):
            self._stopped_s[machine] = trio.current_time()
            await self._world.stop_node(machine, kill=False)
            await trio.sleep(3)
            await self._world.start_node(machine)
            self._checked.discard(machine)
            await trio.sleep(_BETWEEN_RESTARTS_S)

    async def _keep_running(self, machine, name, program, pause_s, life_s):
        """Run a program again after each end. After about ``life_s`` it is stopped, as by SIGTERM."""
        while True:
            wait_s = pause_s * self._rng.uniform(0.9, 1.1)
            try:
                with on_machine(machine):
                    async with self._world.client(machine, script=name) as client:
                        with trio.move_on_after(life_s * self._rng.uniform(0.8, 1.2)):
                            await program(client)
            except* Dep2pError, ConnectionError, trio.BrokenResourceError:
                pass  # a daemon or another program is restarting
            await trio.sleep(wait_s)

    async def _check(self, machine, client):
        for finding in (await client.admin.monitor()).attention:
            self.warnings.append(SeenWarning(machine, trio.current_time(), finding, self.reason_for(machine, finding)))
        self._checked.add(machine)


def warnings_of(seed):
    """Play the day, and return each warning that a check saw."""
    day = HealthyDay(seed)
    run_in_world(day.play, day.history)
    return day.warnings
