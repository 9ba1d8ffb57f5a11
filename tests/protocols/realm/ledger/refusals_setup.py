"""What `test_refusals.py` shares with other tests."""

from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from tests.protocols.realm.ledger.world import World, peer

ADMIN, MEMBER, NEWCOMER, ANOTHER = range(4)


def admin_and_member():
    world = World(4, is_governed=True)
    world.act(ADMIN, lambda signer: signer.admit(peer(MEMBER), MemberTerms()))
    world.connect(MEMBER, ADMIN)
    world.calm()
    return world


def ticket_of(world, **terms):
    ticket = world.nodes[ADMIN].signer(world.time(ADMIN)).invite(InviteTerms(**terms))
    world.act(ADMIN, lambda _: None)
    world.flush()
    return ticket


def knock(world, node, host, ticket=None):
    if ticket is not None:
        world.perform(node, world.nodes[node].present(ticket, world.time(node)))
    link = world.connect(node, host)
    world.calm()
    return link
