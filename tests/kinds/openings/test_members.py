"""Realms, members, peers, the ledger, blocks and traces."""

import pytest

from dep2p import (
    GovernanceError,
    Identity,
    InviteTerms,
    MemberTerms,
    Node,
    NotInRealmError,
    PeerNotFoundError,
    Realm,
    TraceRunningError,
    TraceSettings,
)
from tests.kinds.openings.world import covers, is_cancelled

STRANGER = Identity.generate().peer_id


@covers(Node="peer_id listen_addrs peers connect disconnect ping network netcheck")
async def test_peers_are_dialled_listed_and_pinged(program, peer, realm):
    me = await program.peer_id()
    assert all(addr.endswith(f"/p2p/{me}") for addr in await program.listen_addrs())
    async with Node.open(realm, port_mapping="off") as other:
        assert (await program.connect(other.listen_addrs()[0])).realms == ("team",)
        assert other.peer_id in [each.peer for each in await program.peers()]
        assert await program.ping(other.peer_id) >= 0
        assert await program.disconnect(other.peer_id) is True
    assert await program.disconnect(STRANGER) is False
    assert type(await program.network()) is type(peer.network())
    assert (await program.netcheck()).peer_id == me
    with pytest.raises(PeerNotFoundError):
        await program.ping(STRANGER)
    for call in (program.connect("/nonsense"), program.netcheck(timeout_s=-1)):
        with pytest.raises(ValueError):
            await call


@covers(Node="join_realm realms invite leave_realm members")
async def test_a_second_realm_makes_the_realm_argument_necessary(program):
    second = Realm.generate("second")
    assert (await program.join_realm(second)).name == (await program.join_realm(second)).name == "second"
    assert [each.name for each in await program.realms()] == ["team", "second"]
    assert Realm.from_invite(await program.invite("second", shared_secret=True)).realm.realm_id == second.realm_id
    assert await program.members(second) == []
    for call in (program.members(), program.invite(), program.fields(), program.leave_realm("third")):
        with pytest.raises(NotInRealmError):
            await call
    with pytest.raises(TypeError, match="must be a Realm"):
        await program.join_realm("second")
    await program.leave_realm(second)
    assert [each.name for each in await program.realms()] == ["team"]


@covers(Node="fields set_fields watch_members forget_member")
async def test_fields_are_merged_and_changes_of_members_are_watched(program, peer, realm):
    assert await program.set_fields({"a": "1", "b": "2"}) == {"a": "1", "b": "2"}
    assert await program.set_fields({"a": None}) == {"b": "2"}
    with pytest.raises(ValueError, match="256"):
        await program.set_fields({"b": "x" * 257})
    assert await program.fields() == {"b": "2"}
    async with program.watch_members() as updates:
        await is_cancelled(anext(updates))
        async with Node.open(realm, bootstrap=await program.listen_addrs(), port_mapping="off") as other:
            while (await anext(updates)).peer != other.peer_id:
                pass
    with pytest.raises(ValueError, match="connected"):
        await program.forget_member(peer.peer_id)
    with pytest.raises(PeerNotFoundError):
        await program.forget_member(STRANGER)


@covers(BlockList="add remove listing")
async def test_a_peer_is_blocked_and_unblocked(program, me):
    assert (await program.blocks.add(STRANGER)).reason == ""
    assert [each.peer for each in await program.blocks.listing()] == [STRANGER]
    assert (await program.blocks.remove(STRANGER), await program.blocks.remove(STRANGER)) == (True, False)
    for wrong in (me, "0 is no peer id"):
        with pytest.raises(ValueError):
            await program.blocks.add(wrong)


@covers(
    Node="governance",
    Governance="ledger resolve admit invite withdraw remove rotate propose_authority replace_authority",
)
async def test_the_ledger_admits_and_removes_members(program):
    await program.join_realm(Realm.generate("governed"))
    try:
        governance = await program.governance("governed")
        epoch = (await governance.rotate()).epoch
        await governance.admit(STRANGER, MemberTerms(name="laptop"))
        assert await governance.resolve("laptop") == STRANGER
        await governance.invite(InviteTerms(member=MemberTerms(name="phone")))
        await governance.withdraw("phone")
        assert [each.peer for each in (await governance.remove("laptop")).removals] == [STRANGER]
        assert (await governance.ledger()).epoch > epoch
        with pytest.raises(PeerNotFoundError):
            await governance.resolve("nobody")
        with pytest.raises(GovernanceError):
            await governance.withdraw("nobody")
        with pytest.raises(GovernanceError):  # no key has signed it
            await governance.replace_authority(await governance.propose_authority([STRANGER]))
    finally:
        await program.leave_realm("governed")


@covers(Tracer="start status stop start_all status_all stop_all collect")
async def test_a_trace_runs_once_at_a_time(program, opening, folder, me):
    tracer, is_node = program.tracer, opening == "node"
    arguments = (folder / "trace", TraceSettings()) if is_node else (folder / "trace",)
    await tracer.start(*arguments)
    with pytest.raises(TraceRunningError):
        await tracer.start(*arguments)
    assert (await tracer.status()).is_on
    assert not (await (tracer.stop("asked") if is_node else tracer.stop())).is_on
    for call in (tracer.start_all, tracer.status_all, tracer.stop_all):
        assert me in [each.peer for each in await call()]
        with pytest.raises(NotInRealmError):
            await call(realm="elsewhere")
    assert me in [each.member.peer for each in await tracer.collect(folder / "collected", once=True)]
