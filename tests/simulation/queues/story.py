"""Plays a plan in the virtual world: the set-up, five busy minutes with faults, and the time until all jobs end."""

import contextlib
from collections import Counter
from unittest.mock import patch

import trio

from dep2p import Dep2pError
from dep2p.protocols.queues.flow.schedule import Timing
from tests.simulation.groups import GroupFleet
from tests.simulation.history import History
from tests.simulation.plan import DAY_S, Plan
from tests.simulation.programs import REALM
from tests.simulation.queues.faults import Faults
from tests.simulation.queues.history import Finding, Job, QueueHistory, Worker
from tests.simulation.queues.plan import (
    ATTEMPTS,
    BUSY_S,
    FIRST_LIMIT_S,
    MACHINES,
    ROOMY,
    STANDBY,
    THIN_BYTES_PER_S,
    TICK_S,
)
from tests.simulation.queues.producers import Producers
from tests.simulation.queues.programs import CHANNEL, QUEUE, Supervisor
from tests.simulation.queues.special_jobs import SpecialJobs
from tests.simulation.queues.workers import WorkerProgram
from tests.simulation.virtual import run_in_world

_QUIET_S = 400
"""A story ends when all jobs have ended, or none has run for so long."""
_CHECK_EVERY_S = 30
_STORY_MAX_S = 10_000
"""Programs retry for ever, so a daemon that stays broken would otherwise hang the run."""


def simulate_queue(plan, echo=None):
    """Run a plan, and return its history. ``echo``: prints each event."""
    history = QueueHistory(plan, echo)
    group = (0, STANDBY) if plan.has_standby else ()
    of_world = History(
        Plan(seed=plan.seed, machines=MACHINES + plan.has_standby, latency_s=0.002, old_machines=plan.old_machines)
    )
    with contextlib.ExitStack() as patches:
        patches.enter_context(patch("dep2p.calls.queues.relay.BaseOutboxRelay._call", _without_thread))
        if "priorities" in plan.extras:
            patches.enter_context(patch("dep2p.protocols.queues.channel._WINDOW_ITEMS", 2))
            patches.enter_context(patch("dep2p.protocols.queues.priorities.BLOCK_ITEMS", 8))
        run_in_world(lambda world: _Story(world, GroupFleet(world, of_world, group), history).play(), of_world)
    history.daemon_errors = [each.detail for each in of_world.events if each.what == "failed"]
    return history


async def _without_thread(_relay, function, *arguments):
    """Virtual time would leap while the relay waits for its database's thread."""
    await trio.lowlevel.checkpoint()
    return function(*arguments)


def _workers_of(plan):
    slots = 1 if plan.kind in ("loop", "poll") else plan.slots
    return [Worker("fast", 3, slots, slowness=0.5), Worker("slow", plan.slow_machine, slots, slowness=1.0)]


class _Story:
    def __init__(self, world, fleet, history):
        self._world, self._fleet, self._history, self._plan = world, fleet, history, history.plan
        self._supervisor = Supervisor(world, fleet, history)

    async def play(self):
        with trio.fail_after(_STORY_MAX_S * (3 if self._plan.is_patient else 1)), self._fleet.serving():
            await self._play()

    async def _play(self):
        history, supervisor = self._history, self._supervisor
        await self._set_up()
        history.workers = _workers_of(self._plan)
        if self._plan.is_thin:
            self._world.network.thin.append((history.workers[0].machine, THIN_BYTES_PER_S))
        programs = [WorkerProgram(each, history) for each in history.workers]
        faults = Faults(self._world, self._fleet, history, supervisor, programs)
        async with trio.open_nursery() as nursery:
            for program in programs:
                nursery.start_soon(program.run, supervisor)
            await trio.sleep(5)
            history.began_s = trio.current_time()
            Producers(history, self._world.root / "app.db").start(nursery, supervisor)
            async with trio.open_nursery() as busy:
                SpecialJobs(history, supervisor).start(busy)
                for number in range(len(self._plan.faults)):
                    busy.start_soon(faults.inject, number)
                await trio.sleep(BUSY_S)
            await supervisor.operate(lambda queues: queues.delete_schedule(QUEUE, "tick"))
            await self._wait_for_last_job()
            history.ended_s = trio.current_time()
            nursery.cancel_scope.cancel()

    async def _set_up(self):
        fleet = self._fleet
        for machine in range(MACHINES + self._plan.has_standby):
            await fleet.install(machine)
            async with fleet.client(machine) as client:
                await client.join_realm(*await fleet.invite(machine))
        await trio.sleep(15 if fleet.group else 5)  # a group's nodes first announce each other
        async with fleet.client(0) as client:
            await self._create(client.queues.of(REALM))
        await self._supervisor.operate(lambda queues: queues.info(QUEUE))

    async def _create(self, queues):
        plan, extras = self._plan, self._plan.extras
        options = {
            "order": "strict",
            "partitions": plan.partitions,
            "max_attempts": ATTEMPTS,
            "dedup_window_s": 3_600.0,
            "msg_timeout_s": float(plan.timeout_s),
            "items_max": ROOMY if "unread" in extras else plan.items_max,
        }
        if plan.has_default_order:
            del options["order"]
        if plan.is_patient:
            del options["max_attempts"]
        if plan.has_long_job:
            options["msg_timeout_max_s"] = float(FIRST_LIMIT_S)
        first = 0 if plan.has_standby else 1
        await queues.create(QUEUE, options, nodes=[self._fleet.peers[first + each] for each in range(plan.shards)])
        wanted = "tag != other" if "filter" in extras else ""
        await queues.create_channel(QUEUE, CHANNEL, exclusive=plan.is_fifo, filter=wanted)
        if "unread" in extras:
            await queues.create_channel(QUEUE, "unread")
        if "reminder" in extras:
            self._history.jobs["reminder"] = Job("reminder", is_wanted=False)
            await queues.publish(QUEUE, b"reminder", delay_s=7 * DAY_S)
        await queues.set_schedule(QUEUE, "tick", Timing(every_s=TICK_S, missed="all"), b"tick")

    async def _wait_for_last_job(self):
        history = self._history
        while True:
            await self._run_check()
            await self._supervisor.operate(self._read_dead_letters)
            now_s = trio.current_time()
            last_s = max((min(run.ended_s, now_s) for job in history.jobs.values() for run in job.runs), default=0)
            if (
                not history.unfinished_jobs()
                or now_s > last_s + _QUIET_S + self._plan.retry_s(ATTEMPTS) * self._plan.is_patient
            ):
                return
            await trio.sleep(_CHECK_EVERY_S)

    async def _run_check(self):
        for machine in sorted(set().union(*self._history.brokers.values(), [0])):
            with contextlib.suppress(Dep2pError):
                async with self._fleet.client(machine) as client:
                    for each in (await client.admin.monitor()).attention:
                        self._history.findings.append(Finding(trio.current_time(), each.kind, each.text))
                        self._history.note("check on", machine, "says:", each.kind, each.text)

    async def _read_dead_letters(self, queues):
        letters = await queues.dead_letters(QUEUE, CHANNEL)
        self._history.dead_letters = Counter(each.body.decode() for each in letters)
