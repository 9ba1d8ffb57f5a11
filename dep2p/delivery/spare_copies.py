"""Takes a publish out of the outbox of an absent capturing member, once other copies have it.

That member fetches the message from them when it returns (docs/spec/capture.md).
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from dep2p.delivery.log import MessageLog
from dep2p.delivery.receipts import Receipt
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.types import PeerId

_LEFT_TO_REPAIR: Final = "it is absent, and will fetch the message from another capturing member"


class SpareCopies:
    """The unacknowledged messages that their receivers can get from another capturing member."""

    def __init__(
        self,
        log: MessageLog,
        can_fetch: Callable[[PeerId, str, Sequence[PeerId]], bool],
        is_reachable: Callable[[PeerId], bool],
    ) -> None:
        self._log = log
        self._is_reachable = is_reachable
        self._can_fetch = can_fetch
        self._spare: dict[PeerId, deque[Receipt]] = {}

    def review(self, receipts: Sequence[Receipt], copies: int, named: Sequence[PeerId]) -> None:
        """Act on the end of one of a publish's receipts. A ``named`` critical peer always gets the message."""
        holders = [each.peer for each in receipts if each.state is DeliveryState.ACKNOWLEDGED]
        for each in receipts if len(holders) >= copies else ():
            if each.has_ended or each.is_spare or each.peer in named:
                continue
            if self._can_fetch(each.peer, each.topic, holders):
                each.is_spare = True
                self._spare.setdefault(each.peer, deque()).append(each)
                self.make_room(each.peer, 0)

    def make_room(self, peer: PeerId, size_bytes: int) -> None:
        """Drop a member's spare messages if it is down, or if they would keep a new message out of the outbox."""
        spare, log = self._spare.get(peer), self._log
        while spare and spare[0].has_ended:
            spare.popleft()
        if (
            not spare
            or not self._is_reachable(peer)
            or log.bounds.is_full(log.lane(peer, spare[-1].lane), "", size_bytes, 0.0)
        ):
            for each in self._spare.pop(peer, ()):
                if not each.has_ended:
                    log.lane(peer, each.lane).drop(each.number, _LEFT_TO_REPAIR)
