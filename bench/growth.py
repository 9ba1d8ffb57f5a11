"""growth/<work>/<size>: what one more member or topic costs a node that has many, beside the same at the least size."""

import time
from collections import defaultdict
from collections.abc import Sequence
from random import Random

import trio

from bench.harness.compare import FULL, TINY, Run
from bench.harness.report import Result, Sample
from bench.live_realm import hub_costs
from dep2p import Node, Realm
from dep2p.base.limits import Limits
from dep2p.identity import Identity
from dep2p.node.realm.membership import TICK_S
from dep2p.protocols.realm import member_table as core
from dep2p.protocols.realm import table_events
from dep2p.protocols.realm.keys import derive_keys
from dep2p.protocols.realm.member_record import LIFE_MS, SKEW_MS, MemberRecord, seal_record
from dep2p.protocols.realm.messages import Records
from dep2p.protocols.realm.own_record import OwnRecord
from dep2p.protocols.realm.peer_selection import KEPT_MAX
from dep2p.protocols.realm.record_store import RecordStore
from dep2p.testing import MemoryNetwork

Costs = defaultdict[tuple[str, str], dict[int, float]]
"""By work and unit, then by size."""
_MEASURED = 10
"""Joins or expiries whose mean counts, at least; of many, the last tenth."""
_WALL_S = 1_700_000_000
_HOUR_S = 3_600


async def growth(run: Run) -> list[Result]:
    """The member table in simulated time, a node with live members, and a node with topics."""
    steps = 1 if run.effort == TINY else 4
    costs: Costs = defaultdict(dict)
    for size in (10, 100, 1_000, 10_000)[:steps]:
        _simulate(size, costs)
    for size in (10, 100)[:steps]:
        for work, cost in (await trio.to_thread.run_sync(hub_costs, size)).items():
            costs[work][size] = cost
    await _topics((10, 100, 1_000)[:steps], costs)
    await _live(run, (10, 100, 200)[: 3 if run.effort == FULL else min(2, steps)], costs)
    return [
        Result(f"growth/{work}/{size}", unit, f"with {min(by_size)}", [Sample(cost)], [Sample(by_size[min(by_size)])])
        for (work, unit), by_size in costs.items()
        for size, cost in by_size.items()
    ]


def _simulate(size: int, costs: Costs) -> None:
    """A member joins each second. The table's dials succeed, and up to 64 neighbours bring the records."""
    keys, rng, measured = derive_keys(bytes(32)), Random(size), max(_MEASURED, size // 10)
    own, *members = [Identity(rng.randbytes(32)) for _ in range(size + 1)]
    store = RecordStore(own.peer_id, keys, records_max=size)
    table = core.MemberTable(OwnRecord(own.peer_id, keys, own.sign), store, members_max=size, rng=rng)
    table.handle(table_events.ClockObserved(_WALL_S), 0.0)
    table.handle(table_events.AddrsChanged(("/ip4/192.0.2.1/tcp/4001",)), 0.0)

    def step_us(now: float, event: table_events.TableEvent | None = None) -> float:
        began_s = time.thread_time()
        for effect in [*([] if event is None else table.handle(event, now)), *table.on_deadline(now)]:
            if isinstance(effect, table_events.ProbePeer):
                table.handle(table_events.PeerVerified(0, effect.peer), now)
        table.next_deadline()
        return (time.thread_time() - began_s) * 1e6

    joins: list[float] = []
    for number, member in enumerate(members):
        if number < KEPT_MAX:
            table.handle(table_events.LinkOpened(number, member.peer_id), number)
        addrs, at_ms = (f"/ip4/11.0.{number >> 8}.{number & 255}/tcp/4001",), (_WALL_S + number) * 1_000
        sealed = seal_record(
            MemberRecord(member.peer_id, addrs, 1, at_ms, at_ms + LIFE_MS, "active"), keys, member.sign
        )
        joins.append(step_us(number, table_events.MessageReceived(number % KEPT_MAX, Records((sealed.envelope,)))))
    assert len(table.members()) == size
    costs["table/join", "us"][size] = sum(joins[-measured:]) / measured
    costs["table/idle-hour", "us"][size] = sum(step_us(size + at_s) for at_s in range(0, _HOUR_S, int(TICK_S)))
    expires_s = (LIFE_MS + SKEW_MS) / 1_000
    step_us(expires_s - 1)
    costs["table/expiry", "us"][size] = sum(step_us(expires_s + number) for number in range(measured)) / measured
    assert len(store) == size + 1 - measured


async def _topics(sizes: Sequence[int], costs: Costs) -> None:
    host, limits = MemoryNetwork().host(), Limits(pubsub_topics_max=max(sizes))
    async with Node.open(Realm.generate("bench"), identity=host.identity, host=host, limits=limits) as node:
        times_s = [time.thread_time()]
        for number in range(max(sizes)):
            await node.join(f"topic-{number}")
            times_s.append(time.thread_time())
    for size in sizes:
        costs["topic", "us"][size] = (times_s[size] - times_s[size - _MEASURED]) / _MEASURED * 1e6


async def _live(run: Run, sizes: Sequence[int], costs: Costs) -> None:
    """All members are connected to one node, over loopback, and learn the whole realm from it."""
    idle_s, held = 10 * run.effort.seconds, 0
    async with run.crew() as crew:
        hub, holder = await crew.start("dep2p", "server"), await crew.start("dep2p", "holder")
        address = await hub.call_text("serve", secret=run.secret)

        async def join_ms(count: int) -> float:
            before_s = hub.cpu_s()
            for _ in range(count):  # singly: all members share one process, and each checks every record
                await holder.call("hold", secret=run.secret, address=address, count=1)
            await trio.sleep(run.effort.seconds)
            return (hub.cpu_s() - before_s) * 1e3

        for size in sizes:
            await join_ms(size - held - _MEASURED)
            costs["hub/join", "ms"][size], held = await join_ms(_MEASURED) / _MEASURED, size
            before_s = hub.cpu_s()
            run.load.begin()
            await trio.sleep(idle_s)
            run.load.end()
            costs["hub/idle", "%"][size] = (hub.cpu_s() - before_s) / idle_s * 100
