"""What this node may do in a realm, so that a page offers nothing else."""

from dep2p.control.replies import RealmSummary
from dep2p.node.node import Node
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.rights.roles import Role


def own_rights(node: Node, realm: RealmSummary) -> tuple[str, ...]:
    """Return the kinds of rights that this node has for at least some names, and ``admin`` if it is one."""
    membership = node.membership(realm.realm_id)
    rights = membership.rights.of(node.peer_id)
    kinds = [kind.value for kind in RightKind if rights is not None and rights.allows_some(kind)]
    is_admin = not realm.has_ledger or membership.role_of(node.peer_id) is Role.ADMIN
    return (*kinds, Role.ADMIN.value) if is_admin else tuple(kinds)
