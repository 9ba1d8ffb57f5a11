"""Rights that a test sets node by node, so that some nodes know of a change and others do not, or do not obey."""

from collections.abc import Iterable

import trio

from dep2p import Node, Subscription, TopicMessage
from dep2p.protocols.rights.member_rights import RightsSource
from dep2p.protocols.rights.right_set import RightSet
from dep2p.types import PeerId


class _Amended:
    def __init__(self, before: RightsSource, peer: PeerId, text: str) -> None:
        self._before, self._peer, self._text = before, peer, text
        self._rights = None if text in ("removed", "unknown") else RightSet.parse(text)

    def rights_of(self, peer: PeerId) -> RightSet | None:
        return self._rights if peer == self._peer else self._before.rights_of(peer)

    def is_removed(self, peer: PeerId) -> bool:
        return self._text == "removed" if peer == self._peer else self._before.is_removed(peer)


def certify(member: Node, text: str, *, at: Iterable[Node]) -> None:
    """Give a member these rights, or make it "removed" or "unknown". Its connections stay."""
    for node in at:
        rights = node.membership().rights
        rights.source = _Amended(rights.source, member.peer_id, text)
        rights.changed()


async def bodies(subscription: Subscription, within_s: float = 10.0) -> list[bytes]:
    """Return the payloads that come within some virtual seconds."""
    found: list[bytes] = []
    with trio.move_on_after(within_s):
        async for message in subscription:
            assert isinstance(message, TopicMessage)
            found.append(message.body)
    return found
