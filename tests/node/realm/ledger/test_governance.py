"""Removal, rotation, invites and the authority, between memberships on the memory network."""

from dataclasses import replace
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from dep2p.base.limits import Limits
from dep2p.errors import GovernanceError, NotMemberError, RealmFileError
from dep2p.identity import Identity
from dep2p.node.realm.ledger import service
from dep2p.protocols.realm.ledger.messages import ledger_protocol
from dep2p.protocols.realm.ledger.proposal import AuthorityProposal
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.rights.roles import Role
from tests.node.realm.ledger.governance_setup import (
    ADMIN,
    AUTHORITY,
    governed_realm,
    invite,
    meshed,
    problems,
    refused,
    talks,
)
from tests.node.realm.realm_nodes import TEAM, Node, Nodes, realm_nodes, until, wall_clock_s

pytestmark = pytest.mark.usefixtures("disk_takes_virtual_time")


async def open_realm(nodes: Nodes, count: int) -> list[Node]:
    first = await nodes.add()
    made = [first, *[await nodes.add(TEAM.with_bootstrap([first.host.addr])) for _ in range(count - 1)]]
    await meshed(*made)
    return made


@pytest.mark.parametrize("is_governed", [False, True])
async def test_a_removed_member_is_cut_off_everywhere_and_gets_no_new_key(
    autojump_clock: MockClock, is_governed: bool
) -> None:
    async with realm_nodes() as nodes:
        ann, bob, eve = await (governed_realm if is_governed else open_realm)(nodes, 3)
        old, used = eve.membership.sealing_key(Role.READER), bob.membership.verified_connection(eve.host.peer_id)
        await ann.membership.governance.remove(eve.host.peer_id, reason="stolen")
        assert not talks(ann, eve)
        await until(lambda: "stolen" in problems(eve) and not talks(bob, eve))
        await trio.sleep(120)
        assert used is not None and used.is_closed
        assert bob.kinds(eve)[-1] == "removed" and bob.state(eve) is None
        assert bob.kinds(ann) == ["joined", "up"] and bob.counts["unverified_live"] == 1
        key = bob.membership.sealing_key(Role.READER)
        assert key and old and key != old and key == ann.membership.sealing_key(Role.READER)
        assert eve.membership.opening_key(key.id, Role.READER) is None
        assert bob.membership.opening_key(old.id, Role.READER) == old
        assert not problems(ann) and not problems(bob)
        with pytest.raises(NotMemberError, match="removed"):
            await eve.connect(bob)
        await refused(nodes, replace(eve.membership.realm, ticket=None), "no certificate")
        ann.membership.set_fields({"status": "under the new key"})
        await until(lambda: bob.kinds(ann)[-1] == "changed", timeout_s=1)


async def test_a_member_knows_a_removal_as_final_that_only_the_removed_one_has_told_it(autojump_clock):
    async with realm_nodes() as nodes:
        admin, ann, bob = await governed_realm(nodes, 3)
        for other in (admin, bob):
            nodes.network.partition(ann.host.peer_id, other.host.peer_id)
            for connection in ann.host.connections(other.host.peer_id):
                for end in (connection, connection.twin):
                    end.end("reset")
        await admin.membership.governance.remove(bob.host.peer_id)
        await until(lambda: "removed" in problems(bob))
        admin.host.kill()
        nodes.network.heal()
        with pytest.raises(NotMemberError, match="the node that it contacted was removed") as raised:
            await ann.connect(bob)
        assert raised.value.is_removal


async def test_rights_that_return_with_the_removal_of_an_admin_are_logged_once(autojump_clock, caplog):
    async with realm_nodes() as nodes:
        ann, bob, eve = await governed_realm(nodes, 3)
        await ann.membership.governance.admit(eve.host.peer_id, ADMIN, authority=AUTHORITY)
        await meshed(ann, bob, eve)
        for other in (bob, eve):
            nodes.network.partition(ann.host.peer_id, other.host.peer_id)
        await eve.membership.governance.admit(bob.host.peer_id, MemberTerms(role=Role.READER))
        await meshed(bob, eve)
        await ann.membership.governance.remove(eve.host.peer_id, authority=AUTHORITY)
        nodes.network.heal()
        await bob.connect(ann)
        await until(lambda: "has its earlier rights again (role member)" in problems(bob))
        await until(lambda: "has removed this node" in problems(eve))
        await ann.membership.governance.rotate()
        await meshed(ann, bob)
        assert caplog.text.count("earlier rights again") == 2, "Bob and Eve had the change, and Ann never did"


async def test_a_node_that_was_away_admits_no_removed_member_that_reaches_it_first(
    autojump_clock: MockClock, caplog, tmp_path: Path
) -> None:
    async with realm_nodes() as nodes:
        ann, eve = await governed_realm(nodes, 2)
        bob = await nodes.add(await invite(ann), records_path=tmp_path / "bob")
        await meshed(ann, bob, eve)
        await trio.sleep(10)
        bob.host.kill()
        nodes.network.partition(ann.host.peer_id, eve.host.peer_id)
        await ann.membership.governance.remove(eve.host.peer_id)
        (tmp_path / "bob").unlink()
        (tmp_path / "bob.book").unlink()
        realm = bob.membership.realm.with_bootstrap([eve.host.addr])
        nodes.network.partition(ann.host.peer_id, bob.host.peer_id)
        limits = Limits(realm_witnesses_timeout_s=600.0)
        bob = await nodes.add(realm, identity=bob.host.identity, records_path=tmp_path / "bob", limits=limits)
        await until(lambda: bool(bob.counts.get("handshake_ok")))
        await trio.sleep(4)
        assert "realm_witnesses_timeout_s (600 s)" in caplog.text
        await trio.sleep(500)
        assert "has heard from another member" in problems(bob)
        nodes.network.heal()
        await bob.connect(ann)
        await until(lambda: "removed" in problems(eve))
        assert bob.kinds(eve) == []
        assert bob.membership.sealing_key(Role.MEMBER) == ann.membership.sealing_key(Role.MEMBER)


async def test_a_node_that_reaches_one_member_is_back_by_the_voucher_of_another(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    async with realm_nodes() as nodes:
        ann, hub = await governed_realm(nodes, 2)
        bob = await nodes.add(await invite(ann), records_path=tmp_path / "bob")
        await meshed(ann, bob, hub)
        await trio.sleep(10)
        bob.host.kill()
        nodes.network.partition(ann.host.peer_id, bob.host.peer_id)
        bob = await nodes.add(bob.membership.realm, identity=bob.host.identity, records_path=tmp_path / "bob")
        await meshed(bob, hub)
        assert not talks(bob, ann) and "witnesses_too_few" not in bob.counts


async def test_an_invite_holds_for_its_uses_its_time_and_until_it_is_withdrawn(autojump_clock: MockClock) -> None:
    async with realm_nodes() as nodes:
        (ann,) = await governed_realm(nodes, 1)
        governance = ann.membership.governance
        once = await invite(ann, InviteTerms(member=MemberTerms(name="laptop", role=Role.READER)))
        short = await invite(ann, InviteTerms(expires_in_s=1))
        ended = await invite(ann, InviteTerms(member=MemberTerms(name="phone")))
        await governance.withdraw("phone")
        bob = await nodes.add(once)
        await bob.connect(ann)
        assert governance.resolve("laptop") == bob.host.peer_id
        assert bob.membership.sealing_key(Role.READER) and not bob.membership.sealing_key(Role.MEMBER)
        await trio.sleep(2)
        await refused(nodes, once, "invite is used")
        await refused(nodes, short, "invite is expired")
        late = await refused(nodes, ended, "invite is withdrawn")
        assert late.membership.is_refused
        assert [each.state for each in governance.ledger().invites] == ["used", "expired", "withdrawn"]
        with pytest.raises(GovernanceError, match="has the name"):
            await invite(ann, InviteTerms(member=MemberTerms(name="laptop")))
        with pytest.raises(GovernanceError, match="not an admin"):
            await invite(bob)
        late.membership.admission.present((await invite(ann)).ticket)
        await meshed(ann, bob, late)


async def test_the_invites_that_a_removed_member_made_or_used_are_dead(autojump_clock: MockClock) -> None:
    async with realm_nodes() as nodes:
        ann = await nodes.add()
        used = await invite(ann, InviteTerms(member=MemberTerms(role=Role.ADMIN), uses=5))
        eve = await nodes.add(used)
        await meshed(ann, eve)
        made = await invite(eve)
        bob = await nodes.add(await invite(eve, InviteTerms(member=MemberTerms(role=Role.ADMIN))))
        await meshed(ann, bob, eve)
        await ann.membership.governance.remove(eve.host.peer_id)
        await refused(nodes, used, "withdrawn")
        await refused(nodes, made, "withdrawn")
        await meshed(ann, bob, await nodes.add(await invite(bob)))


async def test_another_admin_redeems_an_invite_and_any_member_that_of_a_bearer(autojump_clock: MockClock) -> None:
    async with realm_nodes() as nodes:
        ann, bob, cat = await governed_realm(nodes, 3)
        await ann.membership.governance.admit(bob.host.peer_id, ADMIN, authority=AUTHORITY)
        plain, waiting, bearer = await invite(ann), await invite(ann), await invite(ann, InviteTerms(is_bearer=True))
        await meshed(ann, bob, cat)
        ann.host.kill()
        await meshed(bob, cat, await nodes.add(plain))
        bob.host.kill()
        await refused(nodes, waiting.with_bootstrap([cat.host.addr]), "only an admin")
        dan = await nodes.add(bearer)
        await meshed(cat, dan)
        await refused(nodes, bearer, "invite is used")
        assert "start an admin" in problems(dan)
        ann = await nodes.add(ann.membership.realm.with_bootstrap([cat.host.addr]), identity=ann.host.identity)
        await until(lambda: not problems(dan))


async def test_a_limit_on_an_invite_needs_the_first_rotation(autojump_clock: MockClock) -> None:
    async with realm_nodes() as nodes:
        ann, bob = await open_realm(nodes, 2)
        with pytest.raises(GovernanceError, match="realm rotate"):
            await invite(ann)
        with pytest.raises(ValueError, match="256 bytes"):
            await ann.membership.governance.remove(bob.host.peer_id, reason="x" * 300)
        assert not ann.membership.has_ledger
        await bob.membership.governance.rotate()
        await meshed(ann, bob)
        missed = await refused(nodes, bob.membership.realm, "no certificate")
        await ann.membership.governance.admit(missed.host.peer_id)
        await meshed(ann, bob, missed)


async def test_a_node_that_speaks_no_ledger_is_out_after_the_first_rotation(autojump_clock: MockClock) -> None:
    async with realm_nodes() as nodes:
        ann, old = await open_realm(nodes, 2)
        old.host.remove_stream_handler(ledger_protocol(TEAM.realm_id))
        await ann.membership.governance.rotate()
        for _ in range(60):
            await trio.sleep(5)
            assert not talks(ann, old)


async def test_only_the_authority_touches_admins_and_its_threshold_replaces_it(autojump_clock: MockClock) -> None:
    async with realm_nodes() as nodes:
        ann, bob = await governed_realm(nodes, 2)
        governance, keys = ann.membership.governance, [Identity.generate() for _ in range(3)]
        with pytest.raises(GovernanceError, match="only the authority"):
            await governance.admit(bob.host.peer_id, ADMIN)
        draft = governance.propose_authority([key.peer_id for key in keys], threshold=2)
        await governance.replace_authority(AuthorityProposal.parse(str(draft.signed(AUTHORITY))))
        with pytest.raises(GovernanceError, match="not a key of the authority"):
            await governance.admit(bob.host.peer_id, ADMIN, authority=AUTHORITY)
        draft = governance.propose_authority([keys[0].peer_id]).signed(keys[0]).signed(AUTHORITY)
        with pytest.raises(GovernanceError, match="2 must"):
            await governance.replace_authority(draft)
        await governance.replace_authority(draft.signed(keys[2]))
        await meshed(ann, bob)
        # The only admin is lost: the key makes another one.
        await bob.membership.governance.admit(bob.host.peer_id, ADMIN, authority=keys[0])
        with pytest.raises(GovernanceError, match="only the authority"):
            await bob.membership.governance.remove(ann.host.peer_id)
        await bob.membership.governance.remove(ann.host.peer_id, authority=keys[0])
        await meshed(bob, await nodes.add(await invite(bob)))
        assert not talks(bob, ann)


async def test_certificates_end_on_live_connections_without_an_admin_and_come_back_with_one(
    autojump_clock: MockClock,
) -> None:
    days = 0

    def clock() -> float:
        return wall_clock_s() + days * 86_400

    async with realm_nodes() as nodes:
        (ann,) = await governed_realm(nodes, 1)
        bob, cat = [await nodes.add(await invite(ann), clock=clock) for _ in range(2)]
        await meshed(ann, bob, cat)
        ann.host.kill()
        days = 15
        await until(lambda: "not valid now" in problems(bob) and not talks(bob, cat) and not talks(cat, bob))
        realm = ann.membership.realm.with_bootstrap([bob.host.addr, cat.host.addr])
        await meshed(await nodes.add(realm, identity=ann.host.identity, clock=clock), bob, cat)


async def test_a_damaged_ledger_does_not_open_the_realm_again(autojump_clock: MockClock, tmp_path: Path) -> None:
    async with realm_nodes() as nodes:
        ann, bob = await nodes.add(records_path=tmp_path / "ann"), await nodes.add()
        await ann.connect(bob)
        await ann.membership.governance.rotate()
        await meshed(ann, bob)
        assert (tmp_path / "ann.ledger").stat().st_mode & 0o777 == 0o600
        ann.host.kill()
        nodes.network.partition(ann.host.peer_id, bob.host.peer_id)
        (tmp_path / "ann.ledger").write_bytes((tmp_path / "ann.ledger").read_bytes()[:-1])
        ann = await nodes.add(identity=ann.host.identity, records_path=tmp_path / "ann")
        eve = await nodes.add(TEAM.with_bootstrap([ann.host.addr]))
        await trio.sleep(20)
        assert ann.counts["handshake_ok"] and ann.kinds(eve) == []
        nodes.network.heal()
        await ann.connect(bob)
        await ann.membership.leave()
        assert not [*await trio.to_thread.run_sync(tmp_path.glob, "*ledger*")]


async def test_the_use_of_an_invite_is_on_disk_before_the_newcomer_is_in(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    async with realm_nodes() as nodes:
        (ann,) = await governed_realm(nodes, 1, tmp_path / "ann")
        bob = await nodes.add(await invite(ann))
        await until(lambda: bool(bob.membership.governance.ledger().members))
        assert bob.host.identity.public_key in (tmp_path / "ann.ledger").read_bytes()


async def test_a_removal_spreads_though_the_disk_is_full(
    autojump_clock: MockClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    async with realm_nodes() as nodes:
        ann, bob, eve = await governed_realm(nodes, 3, tmp_path / "ann")
        with monkeypatch.context() as patch:
            patch.setattr(service, "save_ledger", full)
            with pytest.raises(RealmFileError, match="in effect"):
                await ann.membership.governance.remove(eve.host.peer_id)
            await until(lambda: not talks(bob, eve))
            assert "No space" in problems(ann)
        await until(lambda: not problems(ann))


async def test_holders_of_the_secret_alone_keep_no_newcomer_out(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "UNLISTED_LINKS_MAX", 2)
    async with realm_nodes() as nodes:
        (ann,) = await governed_realm(nodes, 1)
        realm = await invite(ann)
        for _ in range(4):
            await nodes.add(replace(realm, ticket=None))
        await until(lambda: bool(ann.counts.get("ledger_link_surplus")))
        await meshed(ann, await nodes.add(realm))


@pytest.mark.parametrize("steps", range(8))
async def test_a_removal_may_arrive_in_any_step_of_a_node_that_stops(autojump_clock: MockClock, steps: int) -> None:
    async with realm_nodes() as nodes, trio.open_nursery() as nursery:
        async with trio.open_nursery() as own:
            ann = await Nodes(nodes.network, own).add()
            eve = await nodes.add(await invite(ann))  # Eve dials, so a task of the host serves Ann's link
            await meshed(ann, eve)

            async def hear_of_the_removal() -> None:
                for _ in range(steps):
                    await trio.lowlevel.checkpoint()
                core, time = ann.membership.admission.core, ann.membership.admission.time()
                core.signer(time).remove([eve.host.peer_id], "")
                core.settle(time)
                ann.membership.ledger_changed()

            nursery.start_soon(hear_of_the_removal)
            own.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("rights", "role"),
    [
        ("", "relay"),
        ("subscribe:news", "reader"),
        ("queue-host:jobs,observe", "queue-host"),
        ("publish:sensors.*.temp", "member"),
        ("subscribe,queue-host", "member"),
    ],
)
async def test_listed_rights_give_the_least_role(autojump_clock, rights, role):
    async with realm_nodes() as nodes:
        ann, sensor = await open_realm(nodes, 2)
        governance, terms = ann.membership.governance, MemberTerms(rights=RightSet.parse(rights))
        await governance.rotate()
        await governance.invite(InviteTerms(member=terms))
        assert [each.role for each in governance.ledger().invites] == [role]
        ledger = await governance.admit(sensor.host.peer_id, terms)
        assert {each.peer: each.role for each in ledger.members} == {
            ann.host.peer_id: "admin",
            sensor.host.peer_id: role,
        }
        await meshed(ann, sensor)
        with pytest.raises(GovernanceError, match="not an admin"):
            await sensor.membership.governance.admit(sensor.host.peer_id, ADMIN)
