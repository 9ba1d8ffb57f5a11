"""Whole nodes as leaves, and hubs with many of them."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import GovernanceError, Identity, InviteTerms, Node, PeerNotFoundError, Realm, SealedNames
from dep2p.node.realm.ledger import service
from dep2p.node.realm.ledger.file import read_ledger
from dep2p.protocols.realm.ledger import admission
from dep2p.testing import MemoryNetwork
from tests.node.realm.realm_nodes import until
from tests.outboxes import with_outbox


@asynccontextmanager
async def fleet(*, is_governed=True, **hub_options):
    """Yield a hub, and a function that starts a node."""
    network, founder = MemoryNetwork(), Identity.generate()

    async def run(realm, identity, options, task_status):
        host, sealed = network.host(identity), SealedNames(topics=[">"])
        async with Node.open(realm, host=host, identity=host.identity, sealed=sealed, **with_outbox(options)) as node:
            task_status.started(node)
            await trio.sleep_forever()

    async def start(invite, name="", **options):
        return await nursery.start(run, Realm.from_invite(invite).realm.with_member_name(name), None, options)

    governed = Realm.governed("farm", admin=founder.peer_id, authority=Identity.generate())
    async with trio.open_nursery() as nursery:
        yield await nursery.start(run, governed if is_governed else Realm.generate("farm"), founder, hub_options), start
        nursery.cancel_scope.cancel()


async def leaves(hub, start, *names):
    invite = await hub.governance().invite(InviteTerms(uses=len(names), is_leaf=True))
    started = [await start(invite, name) for name in names]
    await until(lambda: all(each.membership().verified_connection(hub.peer_id) for each in started))
    await trio.sleep(5)
    return started


def listed(node):
    return {each.name for each in node.governance().ledger().members}


async def test_a_leaf_reaches_another_by_a_name_that_it_has_never_seen(autojump_clock):
    async def echo(request):
        return request.body

    async with fleet() as (hub, start):
        pump, valve, _ = await leaves(hub, start, "pump", "valve", "other")
        valve.on_request("echo")(echo)
        assert listed(pump) == {"", "pump"}
        assert await pump.request("valve", "echo", b"open") == b"open"
        assert listed(pump) == listed(valve) == {"", "pump", "valve"}
        with pytest.raises(PeerNotFoundError, match="no member has the name"):
            await pump.request("nobody", "echo", b"")
        await hub.governance().remove("valve")
        await until(lambda: pump.membership().is_removed(valve.peer_id))
        with pytest.raises(PeerNotFoundError, match="was removed"):
            await pump.request("valve", "echo", b"")
        with pytest.raises(GovernanceError, match="is a leaf"):
            await pump.governance().rotate()


async def test_a_leaf_takes_a_new_name_for_a_critical_peer(autojump_clock):
    async with fleet() as (hub, start):
        pump, valve = await leaves(hub, start, "pump", "valve")
        async with valve.subscribe("flow") as messages:
            await pump.publish_reliably("flow", b"7", critical_peers=["valve"])
            assert (await anext(messages)).body == b"7"


async def test_sealed_messages_of_an_unknown_leaf_arrive_across_a_change_of_keys(autojump_clock, monkeypatch):
    monkeypatch.setattr(admission, "SEALED_INLINE_MAX", 1)
    async with fleet() as (hub, start):
        pump, valve = await leaves(hub, start, "pump", "valve")
        async with valve.subscribe("flow") as messages:
            await trio.sleep(3)
            for body in (b"before", b"after"):
                await pump.publish("flow", body)
                with trio.fail_after(30):
                    assert (await anext(aiter(messages))).body == body
                await hub.governance().rotate()
                ledger = hub.membership().admission.core.ledger
                assert ledger.current_epoch() in ledger.envelopes
                await trio.sleep(1)


async def test_a_storm_of_leaves_is_not_evicted_and_is_appended_to_the_ledger(autojump_clock, monkeypatch, tmp_path):
    monkeypatch.setattr(service, "UNLISTED_LINKS_MAX", 1)
    monkeypatch.setattr(service, "LARGE_LEDGER_ENTRIES", 1)
    async with fleet(data_dir=tmp_path) as (hub, start):
        started = await leaves(hub, start, *"abcdef")
        core, (path,) = hub.membership().admission.core, tmp_path.glob("members/*.ledger")
        joins = path.with_suffix(".joins")
        assert not core.counts["ledger_link_surplus"] and joins.stat().st_mode & 0o777 == 0o600
        assert not any(each.identity.public_key in path.read_bytes() for each in started)
        entries = list(core.ledger.entries.values())
        assert read_ledger(path).entries == entries
        joins.write_bytes(joins.read_bytes()[:-1])
        assert read_ledger(path).entries == entries[:-1]
    assert read_ledger(path).entries == entries and not joins.exists()


async def test_the_first_rotation_of_an_open_realm_makes_no_leaf_an_admin(autojump_clock):
    async with fleet(is_governed=False) as (hub, start):
        leaf, full = await start(hub.invite(shared_secret=True), leaf=True), await start(hub.invite(shared_secret=True))
        await trio.sleep(10)
        roles = {each.peer: each.role for each in (await hub.governance().rotate()).members}
        assert (roles[leaf.peer_id], roles[full.peer_id]) == ("member", "admin")
        await until(lambda: leaf.governance().ledger().epoch == 1)


async def test_an_invite_for_leaves_also_works_at_a_hub_that_is_no_admin(autojump_clock):
    async with fleet() as (admin, start):
        hub = await start(await admin.governance().invite())
        await trio.sleep(10)
        invite = Realm.from_invite(await admin.governance().invite(InviteTerms(is_leaf=True)))
        addrs = [each for each in invite.addrs if each.endswith(hub.peer_id)]
        assert addrs
        leaf = await start(invite.realm.invite(addrs, leaf=True), "pump")
        await until(lambda: "pump" in listed(leaf))


async def test_the_replacement_of_a_leaf_is_a_leaf(autojump_clock):
    async with fleet() as (hub, start):
        await start(await hub.governance().invite(), "server")
        await leaves(hub, start, "pump")
        invites = [await hub.governance().invite(InviteTerms(replaces=name)) for name in ("pump", "server")]
        assert [Realm.from_invite(each).realm.is_leaf for each in invites] == [True, False]


async def test_an_invite_for_leaves_names_no_member_that_comes_and_goes(autojump_clock):
    async with fleet() as (admin, start):
        hub = await start(await admin.governance().invite())
        await start(await admin.governance().invite(), intermittent=True)
        await trio.sleep(10)
        invite = Realm.from_invite(await admin.governance().invite(InviteTerms(is_leaf=True)))
        assert {each.rpartition("/")[2] for each in invite.addrs} == {admin.peer_id, hub.peer_id}
