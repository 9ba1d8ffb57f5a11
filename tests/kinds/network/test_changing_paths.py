"""The manual's table of what survives a change of network holds for default daemons behind the kernel's NAT.

A seed chooses the order of the changes, their lengths, and whom they strike. Each takes about seven minutes, mostly
asleep, so several can run side by side. DEP2P_TEST_PATH_SEEDS=10 runs ten.
"""

import os
import random
import shutil
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
import trio

from bench.network.daemons import daemons_on
from bench.upgrade.releases import PREVIOUS_RELEASE, export_commit
from dep2p import Dep2pError, Realm, StreamClosedError
from dep2p.client import Client
from tests.kinds.network.homes import TwoHomes
from tests.kinds.network.running_work import FileByCommand, Flows, Jobs, until
from tests.tools import missing

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(1_800)]

MANUAL = Path(__file__).parents[3] / "docs/howto/which-way.md"
APPEARS, BLINKS, LOST = "A direct path appears", "A link fails for a few seconds", "The connection is lost"
SEED_WITH_PREVIOUS_RELEASE = 0
"""Bob, who serves the jobs and receives the file, then runs the previous release."""


def promised(column):
    """Return each way's first word in a column of the manual's table: ``continues`` or ``ends``."""
    section = MANUAL.read_text().partition("## When the network changes")[2].partition("\n## ")[0]
    head, _, *rows = (line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("|"))
    return {row[0]: row[head.index(column)].split()[0].rstrip(",") for row in rows}


class Changes:
    """Each change returns the column of the table that applies to it."""

    def __init__(self, rng, homes, hub, is_direct, has_old_member):
        self._rng, self._homes, self._hub, self._is_direct = rng, homes, hub, is_direct
        self._has_old_member = has_old_member
        self._punch_s = 500 if has_old_member else 180  # the previous release may pause for five minutes

    def _home(self):
        return self._rng.choice((self._homes.ann, self._homes.bob))

    async def _outage(self, seconds):
        home = self._home()
        home.set_link(is_up=False)
        await trio.sleep(seconds)
        home.set_link(is_up=True)

    async def path_appears(self):
        self._homes.allow_direct_path()
        await until("a direct path", self._is_direct, self._punch_s)
        await trio.sleep(80)  # a relayed connection without jobs is closed by then
        return APPEARS

    async def short_outage(self):
        await self._outage(self._rng.uniform(1, 4))
        return BLINKS

    async def lost_address(self):
        # The previous release ends its own connections when its address goes.
        home = self._homes.ann if self._has_old_member else self._home()
        await trio.to_thread.run_sync(home.reconnect, self._rng.uniform(2, 4))
        return BLINKS

    async def long_outage(self):
        await self._outage(self._rng.uniform(40, 55))
        return LOST

    async def move(self):
        self._home().move()
        return LOST

    async def relay_restart(self):
        self._rng.choice((self._hub.process.kill, self._hub.process.terminate))()
        await trio.to_thread.run_sync(self._hub.process.wait)
        await trio.sleep(self._rng.uniform(0, 30))
        self._hub.start(listen=())
        await trio.to_thread.run_sync(self._hub.wait_started)
        return LOST


async def started_members(stack, daemons):
    """Start the daemons with default settings, in a realm of the first one, and return their clients."""
    clients, realm = [], Realm.generate("team")
    for daemon in daemons:
        daemon.start(listen=())
        await trio.to_thread.run_sync(daemon.wait_started)
        client = await stack.enter_async_context(Client.open(data_dir=daemon.data_dir))
        await client.join_realm(
            realm, Realm.from_invite(await clients[0].invite(shared_secret=True)).addrs if clients else ()
        )
        clients.append(client)
    return clients


@pytest.mark.parametrize("seed", range(int(os.environ.get("DEP2P_TEST_PATH_SEEDS", "2"))))
async def test_work_survives_what_the_manual_says(lab, tmp_path, monkeypatch, seed):
    if not (shutil.which("nft") and shutil.which("tc")):
        missing("nft and tc are not installed: make services")
    for name in [each for each in os.environ if "proxy" in each.lower()]:
        monkeypatch.delenv(name)
    homes, rng, has_old_member = TwoHomes(lab), random.Random(seed), seed == SEED_WITH_PREVIOUS_RELEASE
    async with AsyncExitStack() as stack:
        daemons = stack.enter_context(daemons_on(tmp_path, homes.public, homes.ann.machine, homes.bob.machine))
        if has_old_member:
            daemons[2].use_tree(export_commit(PREVIOUS_RELEASE, tmp_path / "release"))
        _, ann, bob = await started_members(stack, daemons)
        bob_id = await bob.peer_id()

        @bob.on_request("hello")
        async def hello(_request):
            return b"hello"

        async def answers():
            with suppress(Dep2pError):
                return await ann.request(bob_id, "hello", b"", timeout_s=10)

        async def paths():
            found = [one for each in await ann.peers() if each.peer == bob_id for one in each.connections]
            return {"direct" if one.circuit is None else "relayed" for one in found}

        async def is_direct():
            return "direct" in await paths()

        await until("the homes' meeting", answers, 90)
        nursery = await stack.enter_async_context(trio.open_nursery())
        jobs, flows = Jobs(nursery, ann, bob, bob_id), Flows(ann, bob, bob_id)
        file = FileByCommand(tmp_path, *daemons[1:])
        homes.ann.limit_uplink("1500kbit")  # so that the file outlasts all changes
        await flows.start(nursery)
        await file.start(bob_id)
        await file.advance(90)

        changes = Changes(rng, homes, daemons[0], is_direct, has_old_member)
        plan = [
            changes.path_appears,
            changes.short_outage,
            changes.lost_address,
            changes.long_outage,
            changes.move,
            changes.relay_restart,
        ]
        for change in rng.sample(plan, len(plan)):
            was_direct, failures, began_s = await is_direct(), file.failures, trio.current_time()
            await jobs.start()
            is_direct_now = await is_direct()
            column = await change()
            changed_s = trio.current_time()
            await until("an answer", answers, 90)
            await flows.catch_up(90)
            await file.advance(90)
            outcomes = await jobs.finish()
            print(
                f"{change.__name__} from {'direct' if was_direct else 'relayed'}: {changed_s - began_s:.0f} s, all "
                f"caught up {trio.current_time() - changed_s:.0f} s later, on {sorted(await paths())}; {outcomes}"
            )
            expected = promised(column)
            assert {expected[way] for way in (*Flows.WAYS, "file")} == {"continues"}
            if change == changes.relay_restart and is_direct_now:
                if not was_direct:
                    continue  # the path came while the jobs began, so each may be on either one
                expected = dict.fromkeys(expected, "continues")
            if column == APPEARS:
                assert file.failures == failures, "the file's move was reported as a failure"
                if has_old_member:
                    continue  # it ends the jobs on a relayed connection itself
            assert {way: "continues" if end == b"done" else "ends" for way, end in outcomes.items()} == {
                way: expected[way] for way in outcomes
            }, outcomes
            assert outcomes["stream"] == b"done" or isinstance(outcomes["stream"], StreamClosedError)
            if column == APPEARS:

                async def has_left_the_relay():
                    return await paths() == {"direct"}

                # The connection closes once the consumer is quiet, and only if the file has left it.
                flows.is_sending = False
                await until("the end of the relayed connection", has_left_the_relay, 120)
                flows.is_sending = True

        flows.is_sending = False
        await flows.catch_up(90)
        flows.assert_in_order()
        homes.ann.limit_uplink("200mbit")
        await file.finish()
        nursery.cancel_scope.cancel()
