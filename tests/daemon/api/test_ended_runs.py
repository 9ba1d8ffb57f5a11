"""A short run without a lasting identity is not missed once it has ended."""

import trio

from dep2p import Node, Realm
from dep2p.control.monitor import MonitorQuery
from dep2p.daemon.api.monitor.member_health import health_rows
from dep2p.daemon.api.monitor.service import NodeMonitor
from dep2p.testing import MemoryNetwork
from tests.daemon.api.member_health_setup import disks, reporting  # noqa: F401  (a fixture)


async def test_check_and_netcheck_name_a_machine_that_is_off_and_no_ended_run(autojump_clock):
    network, realm = MemoryNetwork(), Realm.generate("team")
    home, away, short = network.host(), network.host(), network.host()
    async with Node.open(realm, host=home, identity=home.identity) as server, reporting(server, "server") as control:

        async def findings():
            view = await NodeMonitor(control).view(MonitorQuery(table="health"))
            return [each.text for each in view.attention]

        invited = realm.with_bootstrap(server.listen_addrs())
        async with Node.open(host=short, identity=short.identity) as run:
            run._is_transient = True  # a node without an identity cannot be given a host
            await run.join_realm(invited)
            await trio.sleep(5)
            assert [each.peer for each in (await server.netcheck()).realms[0].members] == [run.peer_id]
        await trio.sleep(120)
        assert [(each.state, each.is_transient) for each in server.members()] == [("down", True)]
        assert await findings() == []

        async with Node.open(invited, host=away, identity=away.identity):
            await trio.sleep(5)
        await trio.sleep(120)
        (finding,) = await findings()
        assert away.peer_id[-4:] in finding and run.peer_id[-4:] not in finding
        assert [row.peer for row in health_rows(server) if row.health == "down"] == [away.peer_id]
        assert [each.peer for each in (await server.netcheck(timeout_s=2)).realms[0].members] == [away.peer_id]
