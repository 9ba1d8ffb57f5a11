"""Reports of messages that will never arrive: to their reader with its next message, and to the operator."""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Final
from zlib import crc32

import trio
from msgspec import msgpack

from dep2p.api.control.losses import ACCEPTED_MESSAGES
from dep2p.base.token_bucket import TokenBucket
from dep2p.delivery.receipts import Receipt
from dep2p.protocols.delivery.records import GAPS_MAX
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.storage.losses import DropRecorder, OnLoss
from dep2p.types import PeerId

_NOTE: Final = "gaps "
_UNASKED: Final = PeerId("unasked")
"""In place of a member, for readers that are not known yet."""
_SERVED: Final = "served "
"""Before a member's id, for how many of those messages it had a copy of its own."""
_TOPICS_MAX: Final = 256
"""Losses on further topics are counted for the last of these."""
_CAUSES: Final = {
    "messages_dropped_slow_program": "a slow subscription ended, or the outbox had no room for its backlog",
    "messages_dropped_program_gone": "their program did not subscribe again after this node's start",
    "messages_lost_forgotten": "they failed, and `dep2p outbox ls --failed` had no room to keep them",
}
"""By counter, which also names the note."""


class GapReports:
    """Keeps the counts in the log's notes until a message that carried them is acknowledged."""

    def __init__(self, notes: Mapping[str, bytes], note: Callable[[str, bytes | None], None]) -> None:
        self._notes = notes
        self._note = note
        self._carried: dict[PeerId, tuple[Receipt, dict[str, int]]] = {}
        self.doubted: defaultdict[PeerId, Counter[str]] = defaultdict(Counter)
        """The losses on open links about which the reader has yet to be asked. No message carries them meanwhile."""

    def counts(self, peer: PeerId) -> dict[str, int]:
        """Return the losses by topic."""
        stored = self._notes.get(_NOTE + peer)
        return msgpack.decode(stored, type=dict[str, int]) if stored else {}

    def add(self, peer: PeerId, topic: str, count: int = 1) -> None:
        """Count lost messages."""
        counts = self.counts(peer)
        if topic not in counts and len(counts) >= _TOPICS_MAX:
            topic = next(reversed(counts))
        self._note(_NOTE + peer, msgpack.encode(counts | {topic: counts.get(topic, 0) + count}))

    def add_unasked(self, topic: str, served: Sequence[PeerId]) -> None:
        """Count a message that was lost before a leaf could ask who else subscribes."""
        self.add(_UNASKED, topic)
        for peer in served:
            self.add(PeerId(_SERVED + peer), topic)

    def unasked_topics(self) -> list[str]:
        """Return the topics of those counts."""
        return list(self.counts(_UNASKED))

    def assign_unasked(self, topic: str, readers: Sequence[PeerId]) -> None:
        """Move those counts to the topic's readers, which are known now."""
        if not (self.has(_UNASKED) and (count := self.counts(_UNASKED).get(topic))):
            return
        for peer in readers:
            if (missed := count - self.counts(PeerId(_SERVED + peer)).get(topic, 0)) > 0:
                self.add(peer, topic, missed)
        served = [PeerId(key.removeprefix(_NOTE)) for key in self._notes if key.startswith(_NOTE + _SERVED)]
        for each in (_UNASKED, *served):
            self.remove(each, {topic: count})

    def has(self, peer: PeerId) -> bool:
        """Whether a member has yet to be told of a loss."""
        return _NOTE + peer in self._notes

    def remove(self, peer: PeerId, counts: Mapping[str, int]) -> None:
        """Undo `add` for so many messages of each topic."""
        left = dict(Counter(self.counts(peer)) - Counter(counts))
        self._note(_NOTE + peer, msgpack.encode(left) if left else None)

    def to_send_with(self, messages: Sequence[Receipt]) -> tuple[dict[str, int], int]:
        """Return the counts by topic that belong into the frame of these messages, and their id."""
        self.review(peer := messages[0].peer)
        if not self.has(peer):
            return {}, 0
        if peer not in self._carried:
            if not (certain := Counter(self.counts(peer)) - self.doubted.get(peer, Counter[str]())):
                return {}, 0
            self._carried[peer] = messages[0], dict(islice(certain.items(), GAPS_MAX))
        carrier, counts = self._carried[peer]
        return (counts, crc32(carrier.body) or 1) if carrier in messages else ({}, 0)

    def review(self, peer: PeerId) -> None:
        """Forget what the member has been told. If the carrier has failed, another message takes its place."""
        if peer in self._carried and self._carried[peer][0].has_ended:
            carrier, counts = self._carried.pop(peer)
            if carrier.state is DeliveryState.ACKNOWLEDGED:
                self.remove(peer, counts)


class DropReports:
    """Adds what no outbox lists as failed to the node's losses. The counts wait in notes, so a stop hides none."""

    def __init__(
        self, notes: Mapping[str, bytes], note: Callable[[str, bytes | None], None], counts: Counter[str]
    ) -> None:
        self._notes = notes
        self._note = note
        self._counts = counts
        self._changed = trio.Event()

    def lose(self, counter: str, count: int = 1) -> None:
        """Count dropped messages."""
        if count:
            self._counts[counter] += count
            self._add(counter, count)
            self._changed.set()

    def _add(self, counter: str, count: int) -> None:
        count += int(self._notes.get(counter, 0))
        self._note(counter, b"%d" % count if count else None)

    async def run(self, place: str, on_loss: OnLoss) -> None:
        """Serve until cancelled. Drops that go on cost one write a minute."""
        writes, recorder = TokenBucket(1 / 60, burst=20), DropRecorder(place, ACCEPTED_MESSAGES, on_loss)
        while True:
            self._changed = trio.Event()
            for counter, cause in _CAUSES.items():
                if count := int(self._notes.get(counter, 0)):
                    if await recorder.record(cause, count):
                        self._add(counter, -count)
                    else:
                        self._changed.set()
            await self._changed.wait()
            await trio.sleep(max(1.0, writes.wait_s(trio.current_time())))
            writes.spend()
