"""The lost messages of one realm that are kept for `dep2p outbox replay`.

The latest ones are in memory, within bounds. One that is pushed out is forgotten and counted, unless it expired while
the node was off. The node cannot know that its clock was right then, so all of those stay, on a shelf on disk. They
take no more space there than they did in the outbox.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Final

from dep2p.base.limits import Limits
from dep2p.delivery.base.journal import Journal
from dep2p.delivery.losses.gaps import DropReports
from dep2p.protocols.delivery.lost import LostMessage, LostMessages
from dep2p.protocols.delivery.sender import TOO_OLD
from dep2p.storage.delivery_store import shelf_of
from dep2p.types import RealmId

EXPIRED_WHILE_OFF: Final = f"{TOO_OLD}, which by this machine's clock ended while the node was off"
_DISK_SHARE: Final = 1 / 16
"""On a small disk, lost messages must not take the room of new ones."""


class LostList:
    """Every change goes to the store with the next commit."""

    def __init__(self, journal: Journal, realm_id: RealmId, limits: Limits, drops: DropReports) -> None:
        self._realm_id = realm_id
        self._drops = drops
        self._journal = journal
        self._latest = LostMessages(limits.delivery_lost_items_max, limits.delivery_lost_bytes_max)
        self._shelf = shelf_of(realm_id)
        self._shelved: Counter[str] = Counter()
        """By receiver."""

    def __len__(self) -> int:
        return len(self._latest) + self._shelved.total()

    def all(self) -> list[LostMessage]:
        """Return those in memory, in the order of their ends."""
        return self._latest.all()

    def restore(self, latest: Iterable[LostMessage], shelved: Counter[str]) -> None:
        """Take those of an earlier run."""
        self._shelved = shelved
        self._push_out(self._latest.restore(latest))

    def add(self, message: LostMessage) -> None:
        """Keep a message. The caller stores it, in the commit that removes it from its lane."""
        self._push_out(self._latest.add(message, self._journal.store.capacity_bytes * _DISK_SHARE))

    def _push_out(self, messages: list[LostMessage]) -> None:
        self._journal.forget_lost(self._realm_id, messages)
        for each in messages:
            if each.reason == EXPIRED_WHILE_OFF:
                self._journal.keep_lost(self._shelf, each)
                self._shelved[each.peer] += 1
            else:
                self._drops.lose("messages_lost_forgotten")

    def _chosen(self, message_id: str | None, peer: str | None) -> list[LostMessage]:
        return [each for each in self.all() if message_id in (None, each.id) and peer in (None, each.peer)]

    def _chosen_shelves(self, message_id: str | None, peer: str | None) -> list[str]:
        return [each for each in self._shelved if message_id is None and peer in (None, each)]

    async def pages(self, message_id: str | None, peer: str | None) -> AsyncGenerator[list[LostMessage], None]:
        """Yield one message, those for a peer, or all, the oldest first. Raises StoreError."""
        for receiver in self._chosen_shelves(message_id, peer):
            await self._journal.flush()
            last = 0
            while page := await self._journal.read_lost(self._shelf, receiver, last):
                last = page[-1].number
                yield page
        yield self._chosen(message_id, peer)

    def remove(self, messages: Sequence[LostMessage]) -> None:
        """Keep messages no more that `all` or `pages` has returned."""
        for each in messages:
            if self._latest.take(each.id) is not None:
                self._journal.forget_lost(self._realm_id, [each])
            elif each.reason == EXPIRED_WHILE_OFF:
                self._journal.forget_lost(self._shelf, [each])
                self._shelved -= Counter([each.peer])

    def forget(self, message_id: str | None, peer: str | None) -> int:
        """Remove one message, those for a peer, or all. Returns how many."""
        before = len(self)
        self.remove(self._chosen(message_id, peer))
        for receiver in self._chosen_shelves(message_id, peer):
            self._journal.clear_lost(self._shelf, receiver)
            del self._shelved[receiver]
        return before - len(self)
