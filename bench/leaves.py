"""What a join, a removal and a day cost a realm of two hubs and many leaves, in virtual time.

Each member is a node's membership (handshake, ledger, records and presence) on the network in memory. Bytes are those
of streams, without the transport's. ``python -m bench.leaves 10000`` runs one size.
"""

import argparse
import gc
import logging
import sys
import time
from collections import Counter
from collections.abc import Callable
from statistics import median
from typing import Final

import trio

from bench.harness.virtual_time import run_in_folder
from dep2p import Identity, InviteTerms, Limits, PeerId, Realm
from dep2p.node.realm.membership import Membership, MembershipOptions
from dep2p.protocols.realm.ledger.terms import USES_MAX
from dep2p.protocols.rights.roles import Role
from dep2p.testing import MemoryNetwork
from dep2p.testing.virtual_time import VirtualClocks

_STORM: Final = 500
"""Leaves that start in the same instant."""
_SETTLE_S: Final = 8.0
_STEPS_PER_DAY: Final = 4


class _CountingNetwork(MemoryNetwork):
    def __init__(self) -> None:
        super().__init__(latency_s=0.02)
        self.moved: Counter[PeerId] = Counter()

    def post(self, sender: PeerId, receiver: PeerId, deliver: Callable[[], None], size_bytes: int = 0) -> None:
        self.moved[sender] += size_bytes
        self.moved[receiver] += size_bytes
        super().post(sender, receiver, deliver, size_bytes)


class _LeafFleet:
    def __init__(self, size: int, nursery: trio.Nursery, clocks: VirtualClocks) -> None:
        self._size, self._nursery, self._clocks = size, nursery, clocks
        self._network = _CountingNetwork()
        self._limits = Limits(connections_max=2 * size + 512, members_per_realm_max=size + 512)
        self._leaves: list[Membership] = []
        self._costs: dict[str, float] = {}

    async def _start(self, realm: Realm, identity: Identity | None = None) -> Membership:
        host = self._network.host(identity)
        options = MembershipOptions(wall_clock_s=self._clocks.time)
        member = Membership(realm, host, host.identity, self._limits, options)
        await self._nursery.start(member.run)
        return member

    async def _enrol(self, realm: Realm, count: int) -> None:
        names = (f"device-{len(self._leaves) + number}" for number in range(count))
        started = [await self._start(realm.with_member_name(name)) for name in names]
        self._leaves += started
        for _ in range(120):
            await trio.sleep(1)
            if all(each.topology.hubs() for each in started):
                return
        raise AssertionError("some leaves have no hub after two minutes")

    async def _measure(self, work: str, admin: Membership) -> None:
        await trio.sleep(_SETTLE_S)
        key, moved = admin.sealing_key(Role.MEMBER), self._network.moved
        assert key is not None and all(each.sealing_key(Role.MEMBER) == key for each in self._leaves), work
        self._costs[f"{work}: bytes in the realm"] = moved.total() // 2
        self._costs[f"{work}: bytes of a leaf"] = median(moved[each.rights.own] for each in self._leaves)
        moved.clear()

    async def run(self) -> dict[str, float]:
        founder = Identity.generate()
        admin = await self._start(
            Realm.governed("fleet", admin=founder.peer_id, authority=Identity.generate()), founder
        )
        await self._start(Realm.from_invite(await admin.governance.invite()).realm)
        await trio.sleep(_SETTLE_S)
        realm = Realm.from_invite(await admin.governance.invite(InviteTerms(uses=self._size, is_leaf=True))).realm
        began_s = time.process_time()
        while left := self._size - 1 - len(self._leaves):
            await self._enrol(realm, min(left, _STORM))
            if self._size > _STORM:
                gc.freeze()  # collections of all nodes' objects would be most of the time
        self._costs["enrolment: CPU ms a leaf, all nodes"] = round(
            (time.process_time() - began_s) / self._size * 1e3, 1
        )
        await trio.sleep(60)
        await self._measure("enrolment", admin)
        await self._enrol(realm, 1)
        await self._measure("join", admin)
        await admin.governance.remove(self._leaves.pop().rights.own)
        await self._measure("removal", admin)
        epoch = admin.governance.ledger().epoch
        # The day passes in jumps, so this has its key and renewals. What recurs more often is in the idle minute.
        for _ in range(_STEPS_PER_DAY):
            self._clocks.loop.jump(86_400 / _STEPS_PER_DAY)
            await trio.sleep(_SETTLE_S)
        await self._measure("day", admin)
        assert admin.governance.ledger().epoch != epoch, "the day has brought no key"
        await trio.sleep(60 - _SETTLE_S)
        await self._measure("idle minute", admin)
        self._costs["entries of a leaf"] = max(len(each.admission.core.ledger.entries) for each in self._leaves)
        return self._costs


def leaf_costs(size: int) -> dict[str, float]:
    """Run a realm with 2 to 10,000 leaves. No other thread may use trio meanwhile."""
    clocks, costs = VirtualClocks(), dict[str, float]()

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            costs.update(await _LeafFleet(size, nursery, clocks).run())
            nursery.cancel_scope.cancel()

    run_in_folder(lambda _root: run(), size, clocks)
    if size > _STORM:
        gc.unfreeze()  # this also thaws what the caller has frozen
    return costs


def main(arguments: list[str]) -> None:
    """Print the costs at each size."""
    parser = argparse.ArgumentParser(prog="python -m bench.leaves", description=__doc__)
    parser.add_argument("sizes", type=int, nargs="*", default=[10, 100, 1_000], metavar="LEAVES")
    sizes: list[int] = parser.parse_args(arguments).sizes
    if not all(2 <= size <= USES_MAX for size in sizes):
        parser.error(f"a size is 2 to {USES_MAX}")
    logging.disable(logging.WARNING)
    gc.set_threshold(50_000)
    costs = [{"leaves": size} | leaf_costs(size) for size in sizes]
    for name in costs[0]:
        print(f"{name:<38}", *(f"{each[name]:>12,.9g}" for each in costs))


if __name__ == "__main__":
    main(sys.argv[1:])
