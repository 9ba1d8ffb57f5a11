"""Scores the report on days of the simulation: ``python -m tests.spark_analytics.planted_days FIRST COUNT``.

Each seed takes the topology and the reliable traffic of a plan, without its faults. It adds a steady workload and
routine events: deploys, time off, scripts and bursts. An odd seed also gets one fault on one member, which lasts to the
end. The report is right if a warning of a fitting kind is about that member, or if a healthy day has no warning.
"""

import argparse
import contextlib
import logging
import math
import tempfile
from collections import Counter
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import trio
from msgspec.structs import replace

from dep2p.host.libp2p_import import import_libp2p

import_libp2p()  # as a daemon does: a plain import needs libraries that an installation leaves out

# ruff: noqa: E402
from dep2p.node.tracing.event_log import TraceLog
from dep2p.spark_analytics.api import analyze
from tests.simulation.draft import Draft
from tests.simulation.faults import Faults
from tests.simulation.fleet import Peers
from tests.simulation.history import DatabaseDownError, History
from tests.simulation.operator import Operator
from tests.simulation.plan import Actor, Plan, basic_plan_of
from tests.simulation.programs import REALM, ReadingProgram
from tests.simulation.virtual import run_in_world

KINDS = {
    "slow": ("slow-worker", "slow-reader", "unacknowledged"),
    "failing": ("stuck-reader", "lost-messages"),
    "hung": ("stuck-reader", "unacknowledged"),
    "crashing": ("stuck-reader", "crash-loop", "killed"),
    "absent": ("waiting", "down", "killed"),
    "bad link": ("slow-link", "slow-receiver", "slow", "slow-publisher", "lossy", "lossy-publisher", "cut-off"),
}
"""The kinds of findings that fit each fault."""
_END_S, _EVERY_S, _WORK_S = 560, 4, 0.1
_NIGHT_S = 36_000
_RELIABLE = ("publish", "send", "put", "outbox", "mqtt1", "mqtt2")
_POOL = "pool"


class Day(NamedTuple):
    """``victim`` is the reader that has the ``fault`` from ``from_s`` on, or whose machine has."""

    plan: Plan
    fault: str
    victim: Actor
    from_s: float
    is_of_program: bool
    has_night: bool


def day_of(seed):
    rng = Random(f"day {seed}")
    fault = list(KINDS)[seed // 2 % len(KINDS)] if seed % 2 else ""
    draft = Draft(_without_faults(basic_plan_of(seed)))
    while draft.plan.machines < 4:
        draft.new_machine()
    plan = draft.plan
    place = rng.choice([each for each in range(1, plan.machines) if plan.topology == "equals" or each >= plan.hubs])
    source, *others = rng.sample([each for each in range(plan.machines) if each != place], 3)
    # No message waits for an absent worker of a pool, since the others take its share.
    kind = rng.choice(["program", "listener", "durable", *["worker"] * (fault != "absent")])
    sender, victim, peers = _add_workload(draft, kind, source, place, others)
    moments_s = (each + rng.uniform(0, _EVERY_S) for each in range(0, _END_S - 20, _EVERY_S))
    draft.send(sender, *moments_s, count=3 if kind == "worker" else 1, size=2_000)
    for each in plan.senders:
        draft.send(each, *range(rng.randrange(10), _END_S - 20, 15), count=1)
    _add_routine(draft, rng, sender, [victim, *peers], until_s=120 if fault else _END_S - 200)
    from_s = rng.uniform(130, 170)
    is_of_program = fault in ("slow", "failing", "hung") or (fault == "crashing" and rng.random() < 0.6)
    if fault and not is_of_program:
        _add_machine_fault(draft, rng, fault, place, from_s)
    return Day(draft.plan, fault, victim, from_s, is_of_program, has_night=rng.random() < 0.4)


def _without_faults(plan):
    """Keep the traffic that may lose nothing, so that a warning on a healthy day is wrong."""
    senders = [replace(each, ttl_s=None) for each in plan.senders if each.kind in _RELIABLE]
    readers = [
        each for each in plan.readers if "spy" not in each.kind and each.channel in {one.channel for one in senders}
    ]
    options = tuple(each for each in plan.options if each in ("governed", "sealed"))
    machines = plan.machines - (plan.outsider is not None)
    return replace(plan, machines=machines, options=options, senders=tuple(senders), readers=tuple(readers), steps=())


def _add_workload(draft, kind, source, place, others):
    """Return a sender, the reader at ``place``, and the other readers."""
    how, channel = {"listener": ("send", "direct9"), "worker": ("put", _POOL)}.get(kind, ("publish", "topic9"))
    sender = draft.sender(how, source, channel, peer=place if kind == "listener" else source, awaits_many=True)
    if kind == "durable":
        draft.reader("capture", others[0], sender)
    places = [place] if kind == "listener" else [place, *others]
    readers = [Actor(f"watched{each}", kind, each, channel, sender.peer, work_s=_WORK_S) for each in places]
    draft.change(readers=(*draft.plan.readers, *readers))
    return sender, readers[0], readers[1:]


def _add_routine(draft, rng, sender, readers, until_s):
    for event in rng.sample(["deploy", "deploy", "off", "script", "burst"], rng.randint(2, 4)):
        reader, at_s = rng.choice(readers), rng.uniform(10, until_s - 60)
        if event == "deploy":
            draft.step(at_s, "deploy", reader, rng.choice([2, 10, 40]))
        elif event == "off" and (draft.plan.topology == "equals" or reader.machine >= draft.plan.hubs):
            draft.step(at_s, "stop", reader.machine, rng.choice([5, 50, 50 if until_s < 200 else 200]))
        elif event == "script" and reader.channel.startswith("topic"):
            for run_s in range(0, 60, 20):
                draft.step(at_s + run_s, "script", reader, amount=rng.randrange(2))
        elif event == "burst":
            draft.send(sender, at_s, count=150)


def _add_machine_fault(draft, rng, fault, machine, from_s):
    if fault == "absent":
        draft.step(from_s, rng.choice(["stop", "power-cut"]), machine, 2 * _END_S)
    elif fault == "crashing":
        for at_s in range(round(from_s), _END_S - 30, 60):
            draft.step(at_s, "kill", machine, 5)
    elif rng.random() < 0.5:
        draft.step(from_s, "thin-link", machine, 2 * _END_S, amount=rng.choice([1_000, 2_000]))
    else:
        for at_s in range(round(from_s), _END_S, 7):
            draft.step(at_s + rng.random(), "partition", machine, 4)


class _Reader(ReadingProgram):
    """The workload's readers are handlers, and can be given a fault."""

    fault = ""

    async def _connect(self):
        actor = self.actor
        if not actor.name.startswith("watched"):
            return await super()._connect()
        async with self._new_process() as client, contextlib.AsyncExitStack() as stack:
            if actor.kind == "worker":
                queues = client.queues.at(self._peers[actor.peer])
                await stack.enter_async_context(queues.consumer(_POOL, "workers", self._work, concurrency=1))
            elif actor.kind == "listener":
                client.on_notify(actor.channel)(self._work)
            else:
                client.on_message(self._pattern, durable=actor.name if actor.kind == "durable" else None)(self._work)
            await client.handlers_ready()
            self._subscribed()
            if not self._is_exiting:
                with trio.CancelScope() as self._idle:
                    await trio.sleep_forever()
        return ""

    async def _work(self, _message):
        await trio.sleep(_WORK_S)
        if self.fault == "failing":
            raise DatabaseDownError
        if self.fault == "crashing":
            self.crash(5)
        if self.fault:
            await trio.sleep(2 * _EVERY_S if self.fault == "slow" else math.inf)


class _Operator(Operator):
    """Plays a day, and ends the traces while its fault lasts."""

    def __init__(self, world, history, day):
        super().__init__(world, history)
        self._day = day

    async def _create_queues(self):
        await super()._create_queues()
        for sender in self._plan.senders:
            if sender.channel == _POOL:
                async with self._client(sender.peer) as client:
                    await client.queues.of(REALM).create(_POOL)

    async def _play(self):
        if self._day.has_night:
            await self._night()
        faults, began_s = Faults(self._world, self._history, self._fleet), trio.current_time()
        self._fleet.nursery.start_soon(self._plant)
        for step in self._plan.steps:
            await trio.sleep_until(began_s + step.at_s)
            if step.kind == "send":
                self._users[step.actor].send(step.count, step.amount)
            else:
                self._fleet.nursery.start_soon(faults.cause, step)
        await trio.sleep_until(began_s + _END_S)

    async def _night(self):
        """All machines are shut down, and start again in the morning."""
        machines = range(self._plan.machines)
        for number in reversed(machines):
            await self._world.stop_node(number, kill=False)
            await trio.sleep(3)
        for user in self._users.values():
            user.crash(_NIGHT_S + 20)
        await trio.sleep(_NIGHT_S)
        for number in machines:
            await self._world.start_node(number)
            await trio.sleep(3)
        await trio.sleep(30)

    async def _plant(self):
        await trio.sleep(self._day.from_s)
        self._users[self._day.victim.name].fault = self._day.fault * self._day.is_of_program

    async def _inspect(self):
        for number in range(self._plan.machines):
            with contextlib.suppress(AttributeError):  # it is down
                await self._world.node(number).tracer.stop("stopped by the operator")


def trace_day(day, folder):
    def put_last(log, event, real=TraceLog.put_last):
        """A simulated kill cancels the node, which a real one would not let it record."""
        if getattr(event, "reason", "") != "the node ended":
            real(log, event)

    history = History(day.plan)
    with patch("tests.simulation.fleet.ReadingProgram", _Reader), patch.object(TraceLog, "put_last", put_last):
        run_in_world(lambda world: _Operator(world, history, day).run(), history, folder)
    assert not (failures := [each for each in history.events if each[1:3] == ("operator", "failed")]), failures


class Verdict(NamedTuple):
    is_right: bool
    blamed: set[int]
    """The healthy machines that a warning is about."""
    warnings: list


def judge(day, report):
    machine_of = Peers(day.plan).machine_of
    warnings = [each for each in report.findings if each.level != "note"]
    blamed = {machine_of[each.subject] for each in warnings if each.subject in machine_of}
    if not day.fault:
        return Verdict(not warnings, blamed, warnings)
    kinds = {each.kind for each in warnings if machine_of.get(each.subject) == day.victim.machine}
    return Verdict(not kinds.isdisjoint(KINDS[day.fault]), blamed - {day.victim.machine}, warnings)


def verdict_of(day, folder):
    """Judge a day. Traces that are in the folder are used again."""
    if not (traces := folder / str(day.plan.seed)).exists():
        trace_day(day, unfinished := Path(tempfile.mkdtemp(dir=folder)))
        unfinished.rename(traces)
    return judge(day, analyze(traces))


def score(seeds, folder, say=lambda text: None):
    """Count the ``named`` faults, the healthy days that are ``warned`` of, and the faulty ones with a healthy member
    ``blamed``."""
    counts = Counter(named=0, warned=0, blamed=0)
    for day in map(day_of, seeds):
        is_right, blamed, warnings = verdict_of(day, folder)
        counts.update({"named": is_right, "blamed": bool(blamed)} if day.fault else {"warned": not is_right})
        what = f"{day.fault} {day.victim.kind} on {day.victim.machine}" if day.fault else "healthy"
        say(f"{day.plan.seed} {day.plan.topology} {what}: {'right' if is_right else 'WRONG'}, blamed {sorted(blamed)}")
        for each in warnings[:8] if blamed or not is_right else ():
            say(f"    {each.kind}: {each.text}")
    return counts


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the traces here, and use those that are")
    given = parser.parse_args()
    logging.disable()
    with tempfile.TemporaryDirectory() as scratch:
        seeds = range(given.first, given.first + given.count)
        print(dict(score(seeds, given.keep or Path(scratch), lambda text: print(text, flush=True))))
