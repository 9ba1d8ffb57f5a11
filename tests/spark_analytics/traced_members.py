"""Whole nodes by name, traced in virtual time, and the report of what a scenario does with them."""

import dataclasses
import re
from collections import defaultdict

import trio

from dep2p import Node, Realm
from dep2p.spark_analytics.api import analyze
from dep2p.testing import MemoryNetwork, run_seeded
from tests.spark_analytics.edited import read_files, write_files

_CRASH = "a crash"


class Members:
    """Nodes that keep their identities and data when they restart. ``got`` has the bodies that each has handled."""

    def __init__(self, folder, nursery):
        self.network, self.nodes, self.got = MemoryNetwork(latency_s=0.01), {}, defaultdict(set)
        self._folder, self._nursery, self._realm = folder, nursery, Realm.generate("farm")
        self._identities, self._ends = {}, {}

    async def start(self, name, *, reads=False):
        """With ``reads``, the member handles the topic `orders`."""
        node = self.nodes[name] = await self._nursery.start(self._run, name)

        async def read(message):
            self.got[name].add(message.body)

        if reads:
            node.on_message("orders")(read)
        return node

    async def _run(self, name, task_status):
        host = self.network.host(self._identities.get(name))
        known = [address for each in self.nodes.values() for address in each.listen_addrs()]
        self._identities[name] = host.identity
        asked, done = self._ends[name] = trio.Event(), trio.Event()
        places = {"data_dir": self._folder / name, "trace_dir": self._folder / "written"}
        realm = dataclasses.replace(self._realm, member_name=name)
        async with Node.open(realm, host=host, identity=host.identity, bootstrap=known[:2], **places) as node:
            task_status.started(node)
            await asked.wait()
        host.kill()
        done.set()

    async def stop(self, *names):
        for name in names:
            del self.nodes[name]
            self._ends[name][0].set()
            await self._ends[name][1].wait()

    async def crash(self, name):
        await self.nodes[name].tracer.stop(_CRASH)
        self.network.find(self.nodes[name].peer_id).kill()
        await self.stop(name)

    async def order(self, count, every_s):
        for number in range(count):
            await self.nodes["shop"].publish_reliably("orders", b"%d" % number)
            await trio.sleep(every_s)


def report_of(folder, scenario):
    """Return how many messages each member has handled, and the report. The traces are in ``folder / "traces"``."""

    async def main():
        async with trio.open_nursery() as nursery, trio.open_nursery() as programs:
            members = Members(folder, nursery)
            await scenario(members, programs)
            for node in members.nodes.values():
                await node.tracer.stop("stopped by the operator")
            handled = {name: len(bodies) for name, bodies in members.got.items()}
            programs.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await members.stop(*members.nodes)
        return handled

    handled = run_seeded(main, seed=1)
    files = read_files(folder / "written")
    kept = {name: [each for each in events if each.get("reason") != _CRASH] for name, events in files.items()}
    return handled, analyze(write_files(folder / "traces", kept))


def warnings_of(report):
    """Return the kind of each finding above a note, and the member that it is about."""
    members = report.tables["members"]
    names = dict(zip(members["node"], members["member"], strict=True))
    return [(each.kind, names.get(each.subject)) for each in report.findings if each.level != "note"]


def says(report, pattern):
    return any(re.search(pattern, each.text) for each in report.findings)
