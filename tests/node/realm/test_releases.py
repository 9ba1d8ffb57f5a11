"""Members of an earlier and of a later release in one realm, on the memory network."""

from dataclasses import replace

import cbor2
import pytest
import trio

from dep2p import Node
from dep2p.base.limits import Limits
from dep2p.errors import NotMemberError, ProtocolError
from dep2p.identity import Identity
from dep2p.node.realm.handshake_responder import FEATURES
from dep2p.node.realm.membership import Membership, MembershipOptions
from dep2p.node.realm.membership_problems import RealmProblem
from dep2p.protocols.realm import handshake, own_record
from dep2p.protocols.realm.handshake import too_old_text
from dep2p.protocols.realm.keys import length_prefixed
from dep2p.protocols.realm.ledger.entries import InviteClaim, InviteWithdrawal, decode_entry, key_bytes, sign_entry
from dep2p.protocols.realm.marks import CROWDED_MARK
from dep2p.protocols.realm.member_record import seal_fitting
from dep2p.protocols.wire.headers import HeaderKey, encode_headers
from dep2p.protocols.wire.levels import WIRE_LEVEL
from dep2p.testing import MemoryNetwork
from tests.node.realm.ledger.governance_setup import meshed, problems, talks
from tests.node.realm.realm_nodes import OTHER, TEAM, realm_nodes, until

FEATURES_OF_0_14 = (*FEATURES, "changes")
EXTENSIONS = ((11, {"zone": [1, b"x"]}), (200, "later"))


@pytest.fixture(autouse=True)
def old_nodes_name_no_wire_level(monkeypatch):
    def encode(headers):
        is_old = "changes" in headers[HeaderKey.FEATURES]
        return encode_headers({HeaderKey.FEATURES: headers[HeaderKey.FEATURES]} if is_old else headers)

    monkeypatch.setattr(handshake, "encode_headers", encode)


def extended(content, signer):
    """The encoded entry, with one more field than this release knows."""
    body = cbor2.dumps([*cbor2.loads(sign_entry(content, 0, TEAM.realm_id, [signer]).body), "later"], canonical=True)
    realm_id = TEAM.realm_id.encode()
    signature = signer.sign(b"dep2p-ledger-entry-v2" + length_prefixed(realm_id) + body)
    return cbor2.dumps([body, key_bytes(signer.peer_id) + signature], canonical=True)


def failures_logged(caplog):
    return " ".join(each for each in caplog.messages if each.startswith("realm handshake with"))


def record_at(node, owner):
    return node.membership._table._store.get(owner.host.peer_id)


async def test_a_record_with_unknown_fields_is_forwarded_whole(autojump_clock, monkeypatch):
    identity = Identity.generate()

    def seal(record, keys, sign):
        is_later = record.peer == identity.peer_id
        return seal_fitting(replace(record, addrs=(), extensions=EXTENSIONS if is_later else ()), keys, sign)

    monkeypatch.setattr(own_record, "seal_fitting", seal)  # without addresses, all records pass through the hub
    async with realm_nodes() as nodes:
        hub, new, later = await nodes.add(), await nodes.add(), await nodes.add(identity=identity)
        for node in (later, new):
            await node.connect(hub)
            await trio.sleep(1)
        await trio.sleep(200)
        assert record_at(new, later).record.extensions == EXTENSIONS
        assert record_at(new, later).envelope == record_at(later, later).envelope


async def test_an_entry_with_unknown_fields_counts_and_spreads(autojump_clock):
    async with realm_nodes() as nodes:
        ann = await nodes.add()
        realm = TEAM.with_bootstrap([ann.host.addr])
        bob = await nodes.add(realm)
        await meshed(ann, bob)
        await ann.membership.governance.rotate()
        await trio.sleep(10)
        await meshed(ann, bob)
        assert problems(ann) == ""

        encoded = extended(InviteWithdrawal(Identity.generate().peer_id), ann.host.identity)
        entry, admission = decode_entry(encoded), ann.membership.admission
        assert await admission.sign(lambda _: admission.core.ledger.add(entry, admission.time().now_ms)) == "added"
        await until(lambda: entry.id in bob.membership.admission.core.ledger.entries)
        await trio.sleep(100)
        assert bob.membership.admission.core.ledger.entries[entry.id].encoded == encoded
        assert talks(ann, bob) and problems(bob) == ""


def test_a_claim_with_unknown_fields_is_refused():
    with pytest.raises(ProtocolError, match="canonical"):
        decode_entry(extended(InviteClaim(Identity.generate().peer_id), Identity.generate()))


@pytest.mark.parametrize("old_dials", [True, False])
async def test_a_member_without_a_wire_level_is_refused_and_named_on_both_nodes_until_it_is_upgraded(
    autojump_clock, caplog, old_dials
):
    caplog.set_level("INFO", "dep2p.realm")
    async with realm_nodes() as nodes:
        ann, old = await nodes.add(), await nodes.add(features=FEATURES_OF_0_14)
        refusal = too_old_text(old.host.peer_id)
        for _ in range(12 if old_dials else 1):  # more than the failures that a peer is allowed
            with pytest.raises(ProtocolError, match=r"Upgrade it to 0\.16\.0"):
                await (old.connect(ann) if old_dials else ann.connect(old))
        await until(lambda: refusal in (problems(old) if old_dials else failures_logged(caplog)))
        assert ann.membership.problems() == (RealmProblem(refusal, "old_release"),) and not talks(ann, old)
        old.host.kill()
        upgraded = await nodes.add(identity=old.host.identity)
        await upgraded.connect(ann)
        assert not ann.membership.problems()


async def test_the_wire_level_decides_where_a_peer_names_one(autojump_clock, monkeypatch):
    async with realm_nodes() as nodes:
        ann, later = await nodes.add(), await nodes.add(features=("later",))
        await later.connect(ann)
        monkeypatch.setattr(handshake, "WIRE_LEVEL", handshake.OLDEST_WIRE_LEVEL)
        old = await nodes.add()
        await old.connect(ann)
        await until(lambda: ann.membership.verified_connection(old.host.peer_id))
        level_of = lambda node: ann.membership.level(ann.membership.verified_connection(node.host.peer_id))  # noqa: E731
        assert (level_of(old), level_of(later)) == (16, WIRE_LEVEL)
        monkeypatch.setattr(handshake, "WIRE_LEVEL", handshake.OLDEST_WIRE_LEVEL - 1)
        with pytest.raises(ProtocolError, match="too old"):
            await (await nodes.add()).connect(ann)


async def test_an_old_node_of_another_realm_is_not_reported(autojump_clock):
    async with realm_nodes() as nodes:
        ann, stranger = await nodes.add(), await nodes.add(OTHER, features=FEATURES_OF_0_14)
        with pytest.raises(NotMemberError):
            await stranger.connect(ann)
        await trio.sleep(30)
        assert not ann.membership.problems()


@pytest.mark.real
async def test_a_sleeping_leaf_without_a_lasting_identity_has_room_for_its_marks():
    """Every release refuses a record with over 16 features, so each new one of the handshake can stop such a node."""
    options = {"listen": ["/ip4/127.0.0.1/tcp/0"], "port_mapping": "off"}
    async with Node.open(TEAM, **options) as hub, Node.open(TEAM, leaf=True, intermittent=True, **options) as leaf:
        await leaf.connect(hub.listen_addrs()[0])
        await until(lambda: hub.membership().is_transient(leaf.peer_id))


@pytest.mark.real
async def test_a_sleeping_leaf_that_relays_has_room_for_its_marks_when_it_is_crowded():
    options = {"listen": ["/ip4/127.0.0.1/tcp/0"], "port_mapping": "off"}
    crowded = {"leaf": True, "intermittent": True, "relay": "server", "limits": Limits(connections_max=2)}
    async with Node.open(TEAM, **options) as hub, Node.open(TEAM, **crowded, **options) as leaf:
        await leaf.connect(hub.listen_addrs()[0])
        leaf.membership()._look_at_addrs()
        await until(lambda: hub.membership().topology._overlay.has_mark(leaf.peer_id, CROWDED_MARK))


@pytest.mark.parametrize("is_transient", [False, True])
async def test_a_record_has_room_for_every_mark(is_transient):
    """Even a transient node has a clone if a snapshot of its machine is resumed."""
    host = MemoryNetwork().host()
    options = MembershipOptions(is_transient=is_transient, is_intermittent=True)
    first, second = (
        Membership(replace(TEAM, is_leaf=True), host, host.identity, Limits(), options)._table._own_record
        for _ in range(2)
    )
    first.is_relay = first.is_crowded = True
    second.issue("active", 0, 1)
    second.seen(first.issue("active", 0, 2).record, 0)
    first.seen(second.issue("active", 0, 3).record, 0)
    features = {each.partition("=")[0] for each in first.issue("active", 0, 4).record.features}
    marks = {"leaf", "intermittent", "run", "after", "cloned", "hub", "crowded"}
    assert features == marks | ({"transient"} if is_transient else set())
