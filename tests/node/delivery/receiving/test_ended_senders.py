"""A receiver deletes the windows of senders that have ended, and keeps each one that could still prevent a repeat."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import Identity, Limits, Node, Realm
from dep2p.testing import MemoryNetwork
from dep2p.testing.virtual_time import VirtualClocks, run_with_clocks
from tests.outboxes import with_outbox

DAY_S = 86_400


class Site:
    """A server with a data directory, and senders without one."""

    def __init__(self, folder, clocks):
        self.folder, self.clocks, self.network = folder, clocks, MemoryNetwork(latency_s=0.01)
        self.realm, self.identity, self.handled = Realm.generate("site"), Identity.generate(), []
        self.on_message = lambda: None

    @asynccontextmanager
    async def serving(self, **limits):
        host = self.network.host(self.identity)
        options = {"host": host, "identity": self.identity, "data_dir": self.folder, "limits": Limits(**limits)}
        async with Node.open(self.realm, **with_outbox(options)) as self.server:

            @self.server.on_notify("job")
            async def handle(message):
                self.handled.append(message.body)
                self.on_message()

            yield self.server
        host.kill()

    @asynccontextmanager
    async def sending(self, body, *, is_transient=True):
        host = self.network.host()
        async with Node.open(host=host, identity=host.identity, outbox="memory") as node:
            node._is_transient = is_transient  # a node without an identity cannot be given a host
            await node.join_realm(self.realm)
            await node.connect(self.server.listen_addrs()[0])
            await trio.sleep(1)
            yield node, await node.send(self.identity.peer_id, "job", body, reliable=True, ttl_s=7 * DAY_S)
        await trio.sleep(1)
        host.kill()

    async def run_once(self, body, **options):
        async with self.sending(body, **options) as (node, receipt):
            await receipt.wait()
            return node.peer_id

    async def pass_days(self, days):
        for _ in range(2):  # what a sweep finds depends on the records that have expired before it
            self.clocks.loop.jump(days * DAY_S / 2 + 600)
            await trio.sleep(30)
        self.clocks.loop.jump(600)
        await trio.sleep(30)

    def stored(self):
        """Return the senders that have a row, and the number of notes about them."""
        found = self.server.delivery().context.journal.store.load(self.realm.realm_id)
        return set(found.inboxes), sum(key.startswith("inbox ") for key in found.notes)


def play(story, folder):
    clocks = VirtualClocks()
    run_with_clocks(lambda: story(Site(folder, clocks)), 1, clocks)


@pytest.mark.parametrize("server_restarts", [False, True])
def test_the_row_of_a_short_run_goes_once_the_run_is_unlisted(tmp_path, server_restarts):
    async def check(site, lasting):
        await site.pass_days(1)
        assert site.stored() == ({lasting}, 0)

    async def story(site):
        async with site.serving():
            lasting, short = await site.run_once(b"1", is_transient=False), await site.run_once(b"2")
            await site.pass_days(0.5)
            assert site.stored()[0] == {lasting, short}
            if not server_restarts:
                return await check(site, lasting)
        async with site.serving():
            return await check(site, lasting)

    play(story, tmp_path)


def test_an_unlisted_run_that_has_missed_its_acknowledgement_causes_no_repeat(tmp_path):
    async def story(site):
        async with site.serving() as server, site.sending(b"once") as (node, receipt):
            site.on_message = lambda: site.network.partition(server.peer_id, node.peer_id)
            await trio.sleep(1)
            site.on_message = lambda: None
            for each in (*node.host.connections(), *server.host.connections()):
                each.end("the network has gone")
            await site.pass_days(2)
            assert server.membership().member(node.peer_id) is None
            site.network.heal()
            await node.connect(server.listen_addrs()[0])
            with trio.fail_after(600):
                await receipt.wait()
            assert site.handled == [b"once"]

    play(story, tmp_path)


async def killed_run(site):
    async with site.sending(b"killed") as (node, receipt):
        await receipt.wait()
        node.host.kill()
        return node.peer_id


def test_the_row_of_a_killed_run_goes_when_none_of_its_messages_can_be_alive(tmp_path):
    async def story(site):
        async with site.serving():
            killed = await killed_run(site)
            await site.pass_days(2)
            await site.pass_days(30)
            assert site.stored() == ({killed}, 1)
        async with site.serving():
            await site.pass_days(31)
            assert site.stored() == (set(), 0)

    play(story, tmp_path)


def test_a_full_table_forgets_ended_runs_before_a_lasting_member(tmp_path):
    async def story(site):
        async with site.serving(peers_known_max=3) as server:
            lasting, killed = await site.run_once(b"lasting", is_transient=False), await killed_run(site)
            await site.pass_days(2)
            for _ in range(3):
                last = await site.run_once(b"short")
            await trio.sleep(30)
            assert site.stored()[0] == {lasting, killed, last}
            assert "senders_forgotten" not in server.delivery().counters()
            others = {await site.run_once(b"other", is_transient=False) for _ in range(2)}
            await trio.sleep(30)
            assert site.stored()[0] == {lasting, *others}
            assert server.delivery().counters()["senders_forgotten"] == 1

    play(story, tmp_path)


@pytest.mark.real
async def test_a_default_run_reports_its_end_before_its_sockets_close(tmp_path):
    realm = Realm.generate("site")
    async with Node.open(realm, data_dir=tmp_path) as server:

        @server.on_notify("job")
        async def handle(_message):
            pass

        async with Node.open(realm, outbox="memory") as node:
            await node.connect(server.listen_addrs()[0])
            while server.membership().member(node.peer_id).seq == 0:  # noqa: ASYNC110
                await trio.sleep(0.01)
            await node.send(server.peer_id, "job", b"1", reliable=True)
        with trio.fail_after(30):
            while f"inbox until {node.peer_id}" not in server.delivery().context.notes:  # noqa: ASYNC110
                await trio.sleep(0.01)
