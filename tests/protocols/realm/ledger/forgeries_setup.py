"""What `test_forgeries.py` shares with other tests."""

from dataclasses import replace

from dep2p.identity import Identity
from dep2p.protocols.realm.ledger.effects import LinkBroken, SendLedger
from dep2p.protocols.realm.ledger.entries import InviteClaim, sign_entry
from tests.protocols.realm.ledger.world import peer


def with_wrong_signature(entry, signer):
    return replace(entry, signatures={**entry.signatures, signer: bytes(64)})


def claim_of(fleet, node):
    return sign_entry(InviteClaim(peer(node)), 0, fleet.keys.realm_id, [Identity(fleet.ticket.seed)])


def answers(fleet, node, sender, message):
    effects = fleet.nodes[node].received(fleet.meet(sender, node), message, fleet.time(node))
    return [each for each in effects if isinstance(each, LinkBroken | SendLedger)]
