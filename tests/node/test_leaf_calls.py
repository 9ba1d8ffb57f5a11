"""A leaf finds services, queues and all members through its hub."""

from dataclasses import replace

import trio

from dep2p import InviteTerms, Node, Realm
from dep2p.host.interface import CircuitUse
from dep2p.identity import Identity
from dep2p.node.realm import idle_connections
from dep2p.node.realm.links import link
from dep2p.testing import MemoryNetwork


async def name(request):
    return b"here"


async def run(host, realm, options, task_status):
    async with Node.open(realm, host=host, identity=host.identity, **options) as node:
        node.on_request("name")(name)
        task_status.started(node)
        await trio.sleep_forever()


async def start_fleet(nursery, leaves):
    network = MemoryNetwork()
    host = network.host()
    realm = Realm.governed("fleet", admin=host.peer_id, authority=Identity.generate())
    hub = await nursery.start(run, host, realm, {})
    invite = Realm.from_invite(await hub.governance().invite(InviteTerms(uses=20)))
    invited = invite.realm.with_bootstrap(invite.addrs)
    server = await nursery.start(run, network.host(), invited, {"intermittent": True})
    started = [await nursery.start(run, network.host(), replace(invited, is_leaf=True), {}) for _ in range(leaves)]
    await trio.sleep(60)
    return hub, server, started


async def test_a_leaf_reaches_members_that_it_has_never_heard_of(autojump_clock):
    async with trio.open_nursery() as nursery:
        hub, server, (first, second, third) = await start_fleet(nursery, 3)
        assert {each.peer: each.is_intermittent for each in first.members()} == {
            hub.peer_id: False,
            server.peer_id: True,
        }
        assert await third.ping(first.peer_id) > 0
        assert (await third.connect(second.peer_id)).realms == ("fleet",)
        second.on_request("resize", group="workers")(name)
        assert await first.request_any("resize", b"") == b"here"
        await third.queues.of().create("jobs")
        await trio.sleep(1)
        await (await first.queues.find("jobs")).publish("jobs", b"job")
        assert [each.body for each in await third.queues.of().peek("jobs")] == [b"job"]
        others = [each.peer_id for each in (hub, server, first, second)]
        assert await third.broadcast_request("name", b"") == dict.fromkeys(others, b"here")
        await trio.sleep(700)
        assert [len(each.peers()) for each in (first, second, third)] == [1, 1, 1]
        await hub.governance().remove(second.peer_id)
        await trio.sleep(5)
        assert second.peer_id not in [each.peer for each in first.members()]
        nursery.cancel_scope.cancel()


async def test_a_request_to_all_leaves_few_circuits_open(autojump_clock, monkeypatch):
    monkeypatch.setattr(idle_connections, "CIRCUITS_KEPT_MAX", 2)
    monkeypatch.setattr(link, "CIRCUITS_KEPT_MAX", 2)
    async with trio.open_nursery() as nursery:
        hub, _, (caller, *_) = await start_fleet(nursery, 6)
        caller.host.subscribe(lambda event: setattr(event.connection, "circuit", CircuitUse(hub.peer_id, False)))
        assert list((await caller.broadcast_request("name", b"", concurrency=1)).values()) == [b"here"] * 7
        await trio.sleep(10)
        assert sum(each.circuit is not None for each in caller.host.connections()) == 2
        nursery.cancel_scope.cancel()
