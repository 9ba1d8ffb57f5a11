"""What `test_witnesses.py` shares with other tests."""

from dep2p.protocols.realm.ledger.signer import InviteTicket
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.realm.ledger.witnesses import WitnessRule
from dep2p.protocols.rights.roles import Role
from tests.protocols.realm.ledger.world import AUTHORITY, World, peer

ANN, BOB, EVE, CAT, NEW = range(5)
TIMEOUT_S = 1_000.0


def realm(role: Role = Role.ADMIN) -> World:
    """Four members that all talk. Ann is an admin, and the others have that role."""
    world = World(5, is_governed=True, rule=WitnessRule(timeout_s=TIMEOUT_S))
    signer = world.nodes[ANN].signer(world.time(ANN))
    for node in (BOB, EVE, CAT):
        signer.admit(peer(node), MemberTerms(role=role), authority=AUTHORITY)
    world.act(ANN, lambda _: None)
    for node in (BOB, EVE, CAT):
        world.connect(ANN, node)
    world.calm()
    world.connect(BOB, EVE)
    world.calm()
    return world


def isolate(world: World, node: int) -> None:
    for link in [link for link, wire in world.wires.items() if node in wire.ends]:
        world.cut(link)


def invite(world: World, admin: int) -> InviteTicket:
    ticket = world.nodes[admin].signer(world.time(admin)).invite(InviteTerms())
    world.act(admin, lambda _: None)
    world.flush()
    return ticket
