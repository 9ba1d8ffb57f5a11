"""The checks of values that another member has sent."""

from collections.abc import Sequence
from typing import Final

import trio

from dep2p.base.concurrency.two_cores import all_pass
from dep2p.base.seams import time
from dep2p.base.topic_patterns import has_wildcard
from dep2p.errors import RequestTimeoutError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.envelope import message_of, sender_of
from dep2p.node.history.capture.last_values import stamp_of
from dep2p.node.history.past_rights import could_publish
from dep2p.node.history.retained.keepers import Keepers
from dep2p.protocols.capture.retained_wire import ValueRow
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.rights.seal_mark import is_sealed
from dep2p.topic_types import RetainedMessage
from dep2p.types import PeerId

ROWS_PER_STEP: Final = 128
_AHEAD_US: Final = 1 << 61
_ASKED_AT_ONCE: Final = 64
"""Authors about which a leaf asks together. It follows only a few hundred members."""


def wall_ms() -> int:
    """Return the Unix time in milliseconds."""
    return int(time.time() * 1_000)


def stamp_max() -> int:
    """Return the highest valid stamp. It rises with the clock, so there is a valid stamp above any stored one."""
    return wall_ms() * 1_000 + _AHEAD_US


def parsed(rows: Sequence[ValueRow]) -> list[tuple[ValueRow, RpcMessage]]:
    """Return each row with its message. Raises ProtocolError."""
    return [(row, message_of(row[1], row[2])) for row in rows]


async def authentic(keepers: Keepers, peer: PeerId, aged: Sequence[tuple[RpcMessage, int]]) -> list[bool]:
    """Return for each of a peer's messages, given with its age, whether it is a value that its author could set.

    Raises RequestTimeoutError if a leaf does not get the authors' certificates.
    """
    membership, check, most = keepers.membership, keepers.pubsub.check_signature, stamp_max()
    rights, messages = membership.rights, [message for message, _ in aged]
    await trio.lowlevel.checkpoint()
    authors = {message.author: sender_of(message.author) for message in messages}
    await membership.admission.need(authors.values())
    if not all(map(membership.admission.knows, authors.values())):
        raise RequestTimeoutError("this leaf's hub did not send the certificates of the values' authors")
    unlimited = {key for key, author in authors.items() if rights.allows(author, RightKind.PUBLISH)}

    def had_right(author: PeerId, topic: str, age_ms: int) -> bool:
        if rights.allows(author, RightKind.PUBLISH, topic):
            return True
        # The age is only the sender's word. It counts if the sender could overwrite the value anyway.
        is_witness = rights.allows(peer, RightKind.PUBLISH, topic)
        return is_witness and could_publish(membership, author, topic, (wall_ms() - age_ms) / 1_000, peer)

    is_own = {peer, *authors.values()} == {keepers.own}  # this node has just signed them
    # The check of a message without a proof uses no cache, so it is safe in a second thread.
    are_signed = is_own or all_pass(lambda each: check(each) is None, [each for each in messages if not each.proof])
    verdicts = [
        0 < stamp_of(each.headers) <= most
        and not has_wildcard(each.topic)
        and (each.author in unlimited or had_right(authors[each.author], each.topic, age_ms))
        and (is_own or (are_signed and not each.proof) or check(each) is None)
        for each, age_ms in aged
    ]
    if not all(verdicts):
        keepers.counts["values_refused_not_authentic"] += verdicts.count(False)
    return verdicts


def is_revoked(keepers: Keepers, author: bytes, topic: str, published_ms: int) -> bool:
    """Return whether the ledger shows that a value was set after its author had lost the right to it."""
    members, claim = keepers.membership, (sender_of(author), RightKind.PUBLISH, topic)
    if members.rights.allows(*claim):
        return False
    if not members.had_right(*claim, 0.0):  # without a certificate, only a removal proves anything
        return members.was_removed(claim[0], published_ms / 1_000)
    return not members.had_right(*claim, published_ms / 1_000)


class AuthorWatch:
    """Tells whose values must be checked again, so that each change of the realm does not cost a check of all."""

    def __init__(self, keepers: Keepers) -> None:
        self._members = keepers.membership
        self.authors: dict[bytes, object] = {}
        """The standing of each author at the last look; None for a new one."""
        self._had_ledger = self._members.has_ledger
        self._unasked: list[PeerId] = []
        """On a leaf, the authors from before the realm's first rotation, about which it has yet to ask its hub."""

    def changed(self) -> set[bytes]:
        """Return the authors with limited rights whose standing has changed since the last call."""
        found: set[bytes] = set()
        members = self._members
        for author, before in self.authors.items():
            rights = members.rights.of(peer := sender_of(author))
            # An author that a first rotation has left out lacks all rights, both before and after its removal.
            standing = self.authors[author] = rights, members.admission.knows(peer), members.is_removed(peer)
            if standing != before and (rights is None or not rights.allows(RightKind.PUBLISH)):
                found.add(author)
        self._ask_about_early_authors()
        return found

    def _ask_about_early_authors(self) -> None:
        """Have a leaf fetch the standing of the authors whose values it took when the realm had no ledger."""
        admission = self._members.admission
        if self._members.has_ledger and not self._had_ledger:
            self._had_ledger, self._unasked = True, list(map(sender_of, self.authors))
        self._unasked = [each for each in self._unasked if not admission.knows(each)]
        admission.want(self._unasked[:_ASKED_AT_ONCE])


def opened(keepers: Keepers, message: RpcMessage, peer: PeerId | None, published_ms: int) -> RetainedMessage:
    """Return a value as programs get it. Raises SealedContentError."""
    topic, body, seqno = message.topic, message.data, int.from_bytes(message.seqno)
    if is_sealed(body):
        body = keepers.membership.sealer.open("topic", topic, body)
    sender = sender_of(message.author)
    return RetainedMessage(topic, body, sender, seqno, message.id, peer, message.headers, published_ms / 1_000)
