"""Whether an author that lacks the right to publish now had it when a message was stored (docs/spec/capture.md §4)."""

from dep2p.node.realm.membership import Membership
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId


def could_publish(members: Membership, author: PeerId, topic: str, stored_s: float, witness: PeerId) -> bool:
    """Return whether the author had the right to publish to a topic at the Unix time that ``witness`` states."""
    if members.rights.was_blocked(author, stored_s):
        return False
    if members.had_right(author, RightKind.PUBLISH, topic, stored_s):
        return True
    # Before the first rotation no certificate lists the authors, so a witness could invent one, and a date. That gains
    # it nothing if it may publish there itself. Nor can it invent an author that an admin has named in a removal.
    is_credible = members.rights.allows(witness, RightKind.PUBLISH, topic) or members.is_removed_unlisted(author)
    return is_credible and members.predates_ledger(author, stored_s)
