"""All members read eight topics and publish in turn, while some restart. The rules are:

1. No member scores another below 0 unless one of its validators has rejected something.
2. No member scores another below -10 unless that one is the author of such a message.
3. A plain publish reaches every member, if both have run for some seconds before and after it. A member's own validator
   or block may refuse an author.
"""

import contextlib
import math
from collections import defaultdict
from itertools import count
from random import Random

import trio

from dep2p.testing.virtual_time import on_machine
from tests.simulation.contract import Breach
from tests.simulation.fleet import Fleet
from tests.simulation.full_meshes.plan import CHECKED_TOPIC, TOPICS
from tests.simulation.history import History
from tests.simulation.virtual import run_in_world

STEADY_S = 5.0
"""The time that a member needs to connect, and that gossip needs to bring what a mesh has missed."""
_TURN_S = 0.5
_LONG = b"too long"


def simulate_meshes(plan):
    """Play a plan in virtual time, and return the play."""
    play = MeshPlay(plan)
    run_in_world(play.run, play.history)
    return play


class MeshPlay:
    def __init__(self, plan):
        self.plan, self.history = plan, History(plan.world)
        self.owed = 0
        """The deliveries that the third rule has asked for."""
        self._rng = Random(plan.world.seed)
        self._running = {}
        """By machine: its node or client, the scope of its program, and an event for the end of that."""
        self._runs = defaultdict(list)
        """When each run of a machine's program has subscribed, and when it has ended."""
        self._published, self._got = {}, set()
        self._rejected = defaultdict(set)
        self._bad_scores = {}

    async def run(self, world):
        self._world, self._fleet = world, Fleet(world, self.history)
        async with trio.open_nursery() as self._nursery:
            for machine in range(self.plan.world.machines):
                await self._fleet.install(machine)
                async with self._fleet.client(machine) as client:
                    await client.join_realm(*await self._fleet.invite(machine))
                    while machine and not any(each.state == "up" for each in await client.members()):  # noqa: ASYNC110
                        await trio.sleep(0.1)
            for machine in range(self.plan.world.machines):
                await self._start_program(machine)
            await trio.sleep(STEADY_S)
            self._nursery.start_soon(self._publish_in_turns)
            for step in self.plan.world.steps:
                await trio.sleep(step.at_s)
                await self._restart(await self.target_of(step), step)
            await trio.sleep(3 * STEADY_S)
            self._ended_s = trio.current_time()
            self._nursery.cancel_scope.cancel()

    async def target_of(self, step):
        return step.machine

    async def _restart(self, machine, step):
        _, scope, has_ended = self._running.pop(machine)
        self._runs[machine][-1][1] = trio.current_time()
        silently = {"is_silent": True} if step.kind == "power-cut" else {}
        if not self._world.is_virtual:  # a client would wait for its daemon
            scope.cancel()
            await has_ended.wait()
        await self._world.stop_node(machine, kill=step.kind != "stop", **silently)
        scope.cancel()
        await trio.sleep(step.lasts_s)
        await self._world.start_node(machine)
        await self._start_program(machine)

    async def _start_program(self, machine):
        with on_machine(machine):
            await self._nursery.start(self._program, machine)

    def _opened(self, machine):
        """Validators and scores need the node itself."""
        if self._world.is_virtual:
            return contextlib.nullcontext(self._world.node(machine))
        return self._world.client(machine)

    async def _program(self, machine, task_status):
        has_ended = trio.Event()
        async with self._opened(machine) as member, trio.open_nursery() as nursery:
            if machine in self.plan.validators:
                (await member.join(CHECKED_TOPIC)).add_validator(lambda message: self._validate(machine, message))
            for blocked in (other for one, other in self.plan.blocks if one == machine):
                await member.blocks.add(self._fleet.peers[blocked])
            for topic in TOPICS:
                await nursery.start(self._read, member, machine, topic)
            self._running[machine] = member, nursery.cancel_scope, has_ended
            self._runs[machine].append([trio.current_time(), math.inf])
            task_status.started()
        has_ended.set()

    def _validate(self, machine, message):
        if message.body == _LONG:
            self._rejected[machine].add(self._fleet.peers.machine_of[message.sender])
        return message.body != _LONG

    async def _read(self, member, machine, topic, task_status):
        async with member.subscribe(topic) as messages:
            task_status.started()
            async for message in messages:
                self._got.add((machine, getattr(message, "body", None)))

    async def _publish_in_turns(self):
        for number in count():
            # Those that have restarted are the likeliest to be shut out.
            restarted = [each for each in self._running if len(self._runs[each]) > 1]
            author = self._rng.choice(restarted if number % 2 and restarted else list(self._running))
            self._published[body := b"%d" % number] = author, trio.current_time()
            await self._publish(author, self._rng.choice(TOPICS), body)
            if self.plan.wordy in self._running and number % 4 == 0:
                await self._publish(self.plan.wordy, CHECKED_TOPIC, _LONG)
            await trio.sleep(_TURN_S)
            if self._world.is_virtual:
                self._check_scores()

    async def _publish(self, author, topic, body):
        if self._has_run(author, trio.current_time() - STEADY_S, trio.current_time()):
            with on_machine(author):
                await self._running[author][0].publish(topic, body)

    def _check_scores(self):
        for machine, (node, _, _) in self._running.items():
            rejected = self._rejected[machine]
            for peer, score in node.pubsub().scores().items():
                other = self._fleet.peers.machine_of[peer]
                if score < (-10 if rejected else 0) and other not in rejected:
                    self._bad_scores[machine, other] = min(score, self._bad_scores.get((machine, other), 0))

    def _has_run(self, machine, from_s, to_s):
        return any(began_s <= from_s and to_s <= ended_s for began_s, ended_s in self._runs[machine])

    def _may_refuse(self, reader, author):
        return author in self._rejected[reader] or (reader, author) in self.plan.blocks

    def breaches(self):
        """Return the breaches of the rules, and the errors of the daemons."""
        found = [Breach("error", str(each)) for each in self.history.events if each.what == "failed"]
        found += [
            Breach("bad score", f"machine {machine} scores machine {other} at {score:.1f}")
            for (machine, other), score in self._bad_scores.items()
        ]
        self.owed = 0
        for body, (author, at_s) in self._published.items():
            steady = [each for each in self._runs if self._has_run(each, at_s - STEADY_S, at_s + STEADY_S)]
            if author not in steady or at_s + STEADY_S > self._ended_s:
                continue
            readers = [each for each in steady if each != author and not self._may_refuse(each, author)]
            self.owed += len(readers)
            if missed := [each for each in readers if (each, body) not in self._got]:
                found.append(Breach("loss", f"what machine {author} published at {at_s:.1f} s missed {missed}"))
        return found
