"""What `test_governance.py` shares with other tests."""

from pathlib import Path

from dep2p.calls.credentials import Realm
from dep2p.identity import Identity
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.rights.roles import Role
from tests.node.realm.realm_nodes import Node, Nodes, until

AUTHORITY = Identity(bytes([9]) * 32)
ADMIN = MemberTerms(role=Role.ADMIN)


def talks(a: Node, b: Node) -> bool:
    return a.membership.verified_connection(b.host.peer_id) is not None


def problems(node: Node) -> str:
    return "; ".join(each.text for each in node.membership.problems())


async def meshed(*nodes: Node) -> None:
    await until(lambda: all(talks(a, b) for a in nodes for b in nodes))
    await until(lambda: len({each.membership.governance.ledger().digest for each in nodes}) == 1)


async def governed_realm(nodes: Nodes, count: int, path: Path | None = None) -> list[Node]:
    host = nodes.network.host()
    first = await nodes.add(
        Realm.governed("team", admin=host.peer_id, authority=AUTHORITY), host=host, records_path=path
    )
    made = [first, *[await nodes.add(await invite(first)) for _ in range(count - 1)]]
    await meshed(*made)
    return made


async def invite(admin: Node, terms: InviteTerms | None = None) -> Realm:
    realm = Realm.from_invite(await admin.membership.governance.invite(terms)).realm
    return Realm.from_file_bytes(realm.to_file_bytes())


async def refused(nodes: Nodes, realm: Realm, why: str) -> Node:
    node = await nodes.add(realm)
    await until(lambda: why in problems(node))
    assert not node.membership.members() and not node.membership.governance.ledger().members
    return node
