"""What `test_changes.py` shares with other tests."""

from dep2p.protocols.realm.ledger.terms import MemberTerms
from dep2p.protocols.rights.roles import Role
from tests.protocols.realm.ledger.world import AUTHORITY, World, peer

READER, RENAME = MemberTerms(role=Role.READER), MemberTerms(name="kiosk")


def apart(*, is_governed=True):
    """Admins 0 and 1, and the members 2 and 3, who all know each other. In an open realm all are admins."""
    world = World(4, is_governed=is_governed)
    if not is_governed:
        world.act(0, lambda signer: signer.remove([], "", first=[*map(peer, range(4))]))
    for node in (1, 2, 3) if is_governed else ():
        change(world, 0, MemberTerms(role=Role.ADMIN if node == 1 else Role.MEMBER), node)
    meet(world, (0, 1), (0, 2), (0, 3))
    return world


def meet(world, *pairs):
    links = [world.connect(*pair) for pair in pairs]
    world.calm()
    world.calm()
    for link in links:
        world.cut(link)


def change(world, admin, terms, member=2):
    world.wait(5.0)
    world.act(admin, lambda signer: signer.admit(peer(member), terms, authority=AUTHORITY))
