"""Members of an earlier and of a later release in one realm, on the memory network."""

from dataclasses import replace

import cbor2
import pytest
import trio

from dep2p.errors import NotMemberError, ProtocolError
from dep2p.identity import Identity
from dep2p.protocols.realm import own_record
from dep2p.protocols.realm.handshake import withdrawn_auth_protocol
from dep2p.protocols.realm.keys import length_prefixed
from dep2p.protocols.realm.ledger.entries import InviteClaim, InviteWithdrawal, decode_entry, key_bytes, sign_entry
from dep2p.protocols.realm.member_record import seal_fitting
from tests.realm.ledger.test_governance import meshed, problems, talks
from tests.realm.realm_nodes import OTHER, TEAM, realm_nodes, until

FEATURES_OF_0_2 = ("zstd", "notifies")
EXTENSIONS = ((11, {"zone": [1, b"x"]}), (200, "later"))


def extended(content, signer):
    """The encoded entry, with one more field than this release knows."""
    body = cbor2.dumps([*cbor2.loads(sign_entry(content, 0, TEAM.realm_id, [signer]).body), "later"], canonical=True)
    realm_id = TEAM.realm_id.encode()
    signature = signer.sign(b"dep2p-ledger-entry-v2" + length_prefixed(realm_id) + body)
    return cbor2.dumps([body, key_bytes(signer.peer_id) + signature], canonical=True)


def record_at(node, owner):
    return node.membership._table._store.get(owner.host.peer_id)


@pytest.mark.parametrize("old_joins_first", [True, False])
async def test_a_record_with_unknown_fields_is_forwarded_whole_but_not_to_an_old_node(
    autojump_clock, monkeypatch, old_joins_first
):
    identity = Identity.generate()

    def seal(record, keys, sign):
        is_later = record.peer == identity.peer_id
        return seal_fitting(replace(record, addrs=(), extensions=EXTENSIONS if is_later else ()), keys, sign)

    monkeypatch.setattr(own_record, "seal_fitting", seal)  # without addresses, all records pass through the hub
    async with realm_nodes() as nodes:
        hub, new, later = await nodes.add(), await nodes.add(), await nodes.add(identity=identity)
        old = await nodes.add(features=FEATURES_OF_0_2)
        for node in (old, new, later) if old_joins_first else (later, new, old):
            await node.connect(hub)
            await trio.sleep(1)
        await trio.sleep(200)
        assert record_at(new, later).record.extensions == EXTENSIONS
        assert record_at(new, later).envelope == record_at(later, later).envelope
        assert record_at(old, later) is None
        assert record_at(old, new) is not None


async def test_an_entry_with_unknown_fields_counts_and_spreads_and_an_old_node_is_named(autojump_clock):
    async with realm_nodes() as nodes:
        ann = await nodes.add()
        realm = TEAM.with_bootstrap([ann.host.addr])
        bob, old = await nodes.add(realm), await nodes.add(realm, features=FEATURES_OF_0_2)
        await meshed(ann, bob, old)
        await ann.membership.governance.rotate()
        await trio.sleep(10)
        await meshed(ann, bob, old)
        assert problems(ann) == ""

        encoded = extended(InviteWithdrawal(Identity.generate().peer_id), ann.host.identity)
        entry, admission = decode_entry(encoded), ann.membership.admission
        assert await admission.sign(lambda _: admission.core.ledger.add(entry, admission.time().now_ms)) == "added"
        await until(lambda: entry.id in bob.membership.admission.core.ledger.entries)
        await trio.sleep(100)
        assert bob.membership.admission.core.ledger.entries[entry.id].encoded == encoded
        assert entry.id not in old.membership.admission.core.ledger.entries
        assert talks(ann, old)
        assert problems(bob).startswith(f"{old.host.peer_id} runs a dep2p that is too old")


def test_a_claim_with_unknown_fields_is_refused():
    with pytest.raises(ProtocolError, match="canonical"):
        decode_entry(extended(InviteClaim(Identity.generate().peer_id), Identity.generate()))


async def test_a_peer_with_the_withdrawn_handshake_is_named_as_too_old(autojump_clock, monkeypatch):
    async with realm_nodes() as nodes:
        ann, stranger, old = await nodes.add(), await nodes.add(OTHER), nodes.network.host()
        announced = {old.peer_id: (withdrawn_auth_protocol(TEAM.realm_id),)}
        monkeypatch.setattr(ann.host, "peer_protocols", lambda peer: announced.get(peer, ()))
        with pytest.raises(NotMemberError, match="too old"):
            await ann.membership.connect(old.peer_id, [old.addr])
        with pytest.raises(NotMemberError, match="is not in the realm"):
            await ann.connect(stranger)
        (problem,) = ann.membership.problems()
        assert problem.startswith(f"{old.peer_id} runs release 0.1.0")
