"""The events of a realm's life, one after the other in virtual time, and what each costs."""

import gc
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

import trio

from bench.harness.processes import WorkerError
from bench.harness.virtual_time import run_in_folder, signature_checks
from bench.realm.members import TOPIC, WholeNodes
from dep2p.base.system.process import raise_descriptors_max
from dep2p.protocols.realm.member_table import RealmMember
from dep2p.testing.virtual_time import VirtualClocks

_BODY_BYTES: Final = 200
_FILES_PER_MEMBER: Final = 16
_START_TAIL_S: Final = 90.0
"""Each member compares its records with its hubs' within 75 s, which belongs to the cost of a start."""
_EVENT_TAIL_S: Final = 20.0
_PUBLISH_TAIL_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class WorkCost:
    """What one event costs all members together, from its beginning until the realm is quiet again."""

    sent_bytes: int
    busiest_bytes: int
    """Of the member that sends most, which is usually a hub."""
    writes: int
    connections: int
    signature_checks: int
    cpu_s: float
    """Of the simulation. Unlike the counts, it depends on the machine."""


class _Life:
    def __init__(self, members: WholeNodes, size: int) -> None:
        self._members, self._size = members, size
        self.costs: dict[str, WorkCost] = {}

    async def run(self, idle_s: float) -> None:
        plain, reliable = self._publish, partial(self._publish, is_reliable=True)
        await self._measure("start", partial(self._start, range(self._size)), _START_TAIL_S)
        await self._measure("leave", self._leave, _EVENT_TAIL_S)
        await self._measure("join", partial(self._start, [self._size]), _EVENT_TAIL_S)
        await self._measure("idle-hour", partial(trio.sleep, idle_s), 0.0)
        await self._measure("first-publish", plain, _EVENT_TAIL_S)
        await self._measure("mesh", plain, _EVENT_TAIL_S)  # at a topic's second message, its readers dial each other
        await self._measure("publish", plain, _PUBLISH_TAIL_S)
        await self._measure("first-reliable-publish", reliable, _PUBLISH_TAIL_S)
        await self._measure("reliable-publish", reliable, _PUBLISH_TAIL_S)

    async def _measure(self, name: str, work: Callable[[], Awaitable[None]], tail_s: float) -> None:
        network = self._members.network
        network.reset()
        began_cpu_s, checks = time.process_time(), signature_checks()
        await work()
        await trio.sleep(tail_s)
        self.costs[name] = WorkCost(
            network.sent_bytes.total(),
            max(network.sent_bytes.values(), default=0),
            network.writes,
            network.connections,
            signature_checks() - checks,
            time.process_time() - began_cpu_s,
        )
        if repeated := [each for each in self._members.readers.values() if len(set(each)) < len(each)]:
            raise WorkerError(f"{len(repeated)} messages have reached a member twice, with {self._size} members")

    async def _start(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._members.start(number)
        await self._members.until(lambda: self._members.all_are_up(self._size), "all list all others as up")

    async def _publish(self, *, is_reliable: bool = False) -> None:
        members = self._members
        node, body = members.nodes[members.last_plain_member()], Random(len(self.costs)).randbytes(_BODY_BYTES)
        if is_reliable:
            await (await node.publish_reliably(TOPIC, body)).wait()
        else:
            await node.publish(TOPIC, body)
        others = {number for number, each in members.nodes.items() if each is not node}
        await members.until(lambda: others.issubset(members.readers[body]), "all have read a publish")

    async def _leave(self) -> None:
        members = self._members
        number = members.last_plain_member()
        leaver = members.nodes[number]
        await leaver.leave_realm(None)
        members.stop(number)
        await members.until(
            lambda: all(_has_left(node.membership().member(leaver.peer_id)) for node in members.nodes.values()),
            "all know of a leave",
        )


def _has_left(member: RealmMember | None) -> bool:
    return member is None or member.state == "left"


def realm_costs(size: int, idle_s: float) -> dict[str, WorkCost]:
    """Return the costs by event. Raises WorkerError. No other thread may use trio meanwhile."""

    async def run(folder: Path) -> dict[str, WorkCost]:
        async with trio.open_nursery() as nursery:
            life = _Life(WholeNodes(folder, nursery), size)
            await life.run(idle_s)
            nursery.cancel_scope.cancel()
        return life.costs

    raise_descriptors_max(_FILES_PER_MEMBER * size + 256)
    thresholds = gc.get_threshold()
    gc.set_threshold(100_000)  # collections of all nodes' objects would be much of the time
    try:
        return run_in_folder(run, size, VirtualClocks())
    finally:
        gc.set_threshold(*thresholds)
        gc.collect()
