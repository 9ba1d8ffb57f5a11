"""Keeps the failed and expired messages of one realm for `dep2p outbox replay`.

The latest ones are in memory, within limits. An evicted message is deleted and counted, unless it expired while the
node was off. The clock may have been wrong then, so all of those stay in a separate list on disk, the *shelf*. They
take no more space there than they did in the outbox.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from typing import Final

from dep2p.base.limits import Limits
from dep2p.gossipsub.chained_headers import decoded_chained_headers
from dep2p.node.delivery.base.journal import Journal
from dep2p.node.delivery.losses.gaps import DropReports
from dep2p.node.history.capture.chain_links import is_brought_to
from dep2p.node.pubsub.logged import mark_of
from dep2p.protocols.delivery.lost import LostMessage, LostMessages
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.records import CopyPurpose, decode_topic_record
from dep2p.protocols.delivery.sender import TOO_OLD
from dep2p.protocols.delivery.states import PATIENCE_S, DeliveryState
from dep2p.storage.delivery_store import shelf_of
from dep2p.types import RealmId

EXPIRED_WHILE_OFF: Final = MessageOutcome(
    OutcomeCode.EXPIRED_WHILE_OFF, f"{TOO_OLD.text}, which by this machine's clock ended while the node was off"
)
_DISK_SHARE: Final = 1 / 16
"""The share of the outbox's room that lost messages may use. Otherwise a message that gives way would free nothing."""


def is_for_capture(message: LostMessage) -> bool:
    """Whether a capture of a lost message's receiver was to get it."""
    if message.head:
        return False
    record = decode_topic_record(message.body)
    if record.purpose is not CopyPurpose.READERS:
        return record.purpose in (CopyPurpose.ALSO_CAPTURES, CopyPurpose.ONLY_CAPTURES)
    return is_brought_to(decoded_chained_headers(record.headers), mark_of(message.peer))


def _is_intended(message: LostMessage) -> bool:
    """Whether a message expired as its sender meant it to: within `PATIENCE_S`, and without a hole in a capture."""
    if message.state != DeliveryState.EXPIRED or message.ttl_ms > 1_000 * PATIENCE_S or not message.is_late(0):
        return False
    # A member that has refused it as late has still given it to its capture.
    was_refused = message.code is OutcomeCode.TOO_LATE and not message.head
    if was_refused and decode_topic_record(message.body).purpose is CopyPurpose.READERS:
        return True
    return not is_for_capture(message)


class LostList:
    """The lost messages in memory and on disk. Every change is stored with the next commit."""

    def __init__(self, journal: Journal, realm_id: RealmId, limits: Limits, drops: DropReports) -> None:
        self._realm_id = realm_id
        self._drops = drops
        self._journal = journal
        self._latest = LostMessages(limits.delivery_lost_items_max, limits.delivery_lost_bytes_max)
        self._outbox_bytes_max = limits.delivery_disk_bytes_max
        self._shelf = shelf_of(realm_id)
        self._shelved: Counter[str] = Counter()
        """How many lost messages are only on disk, by receiver."""
        self._intended: set[str] = set()

    @property
    def intended_count(self) -> int:
        """How many of the messages have expired as their sender intended, which is no trouble."""
        return len(self._intended)

    def __len__(self) -> int:
        return len(self._latest) + self._shelved.total()

    def all(self) -> list[LostMessage]:
        """Return the messages that are in memory, in the order in which they were lost."""
        return self._latest.all()

    def peers(self) -> set[str]:
        """Return the receivers of all lost messages, in memory and on disk."""
        return {*self._shelved, *(each.peer for each in self.all())}

    def restore(self, latest: Sequence[LostMessage], shelved: Counter[str]) -> None:
        """Load the latest lost messages after a restart, and the counts of those that stay on disk."""
        self._shelved = shelved
        self._intended = {each.id for each in latest if _is_intended(each)}
        self._push_out(self._latest.restore(latest))

    def add(self, message: LostMessage) -> None:
        """Add a lost message to the list in memory, and evict the oldest messages if the list is over its limits.

        The caller writes the message to disk, in the commit that removes it from its lane.
        """
        room_bytes = min(self._journal.store.capacity_bytes, self._outbox_bytes_max)
        if _is_intended(message):
            self._intended.add(message.id)
        self._push_out(self._latest.add(message, room_bytes * _DISK_SHARE))

    def _push_out(self, messages: list[LostMessage]) -> None:
        self._journal.forget_lost(self._realm_id, messages)
        for each in messages:
            was_intended = each.id in self._intended
            self._intended.discard(each.id)
            if each.code is OutcomeCode.EXPIRED_WHILE_OFF:
                self._journal.keep_lost(self._shelf, each)
                self._shelved[each.peer] += 1
            elif not was_intended:
                self._drops.lose("messages_lost_forgotten")

    def _chosen(self, message_id: str | None, peer: str | None) -> list[LostMessage]:
        found = self.all() if message_id is None else [self._latest.get(message_id)]
        return [each for each in found if each is not None and peer in (None, each.peer)]

    def _chosen_shelves(self, message_id: str | None, peer: str | None) -> list[str]:
        return [each for each in self._shelved if message_id is None and peer in (None, each)]

    async def pages(self, message_id: str | None, peer: str | None) -> AsyncGenerator[list[LostMessage]]:
        """Yield pages of the lost messages that match ``message_id`` and ``peer``, where None matches all.

        Messages that are only on disk come first, and cannot be selected by id. Raises StoreError.
        """
        for receiver in self._chosen_shelves(message_id, peer):
            await self._journal.flush()
            last = 0
            while page := await self._journal.read_lost(self._shelf, receiver, last):
                last = page[-1].number
                yield page
        yield self._chosen(message_id, peer)

    def remove(self, messages: Sequence[LostMessage]) -> None:
        """Delete messages that `all` or `pages` has returned."""
        for each in messages:
            if self._latest.take(each.id) is not None:
                self._intended.discard(each.id)
                self._journal.forget_lost(self._realm_id, [each])
            elif each.code is OutcomeCode.EXPIRED_WHILE_OFF:
                self._journal.forget_lost(self._shelf, [each])
                self._shelved -= Counter([each.peer])

    def forget(self, message_id: str | None, peer: str | None) -> int:
        """Delete the lost messages that match ``message_id`` and ``peer`` (None matches all), and return how many."""
        before = len(self)
        self.remove(self._chosen(message_id, peer))
        for receiver in self._chosen_shelves(message_id, peer):
            self._journal.clear_lost(self._shelf, receiver)
            del self._shelved[receiver]
        return before - len(self)
