"""Reports of messages that will never arrive: to their reader, and to the operator.

Invariant: a count shrinks only when its reader has confirmed it, or when its message turns out not to be lost.
A reader counts no loss twice, because a report keeps its id until it is confirmed, also across a restart.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from os.path import commonprefix
from typing import Final

import trio
from msgspec import Struct, msgpack

from dep2p.api.control.losses import ACCEPTED_MESSAGES
from dep2p.base.token_bucket import TokenBucket
from dep2p.delivery.receipts import Receipt
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.records import GAPS_MAX, CopyPurpose, GapSubject, decode_topic_record
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.storage.losses import DropRecorder, OnLoss
from dep2p.types import PeerId, Rng

_NOTE: Final = "gaps "
_REPORT_NOTE: Final = "gap report "
_UNASKED: Final = PeerId("unasked")
"""In place of a member, for readers that are not known yet."""
_SERVED: Final = "served "
"""Before a member's id, for how many of those messages it had a copy of its own."""
_LAPSED: Final = "lapsed "
"""Before a member's id, for the messages that have passed it over while this node could not see whether it is back."""
_TOPICS_MAX: Final = 256
"""Losses on further topics are counted for the most similar of these."""
_CAUSES: Final = {
    "messages_dropped_slow_program": "the outbox could not keep the backlog of a slow subscription",
    # Only release 0.7.0 has stored this one.
    "messages_missed_at_restart": "several processes of one script restarted together, and one was behind the others",
    "messages_expired_in_seat": "they had expired when their program subscribed again",
    "messages_dropped_program_gone": "their program did not subscribe again after this node's start",
    "messages_dropped_site_gone": "they were jobs of an MQTT site that has left, or did not return",
    "messages_lost_forgotten": "they failed, and `dep2p outbox ls --failed` had no room to keep them",
}
"""By counter, which also names the note."""


def makes_gap(message: Receipt | LostMessage) -> bool:
    """Whether a message is a publish that programs may read. Its author counts its loss, even if it had arrived."""
    if not message.topic:
        return False
    if message.head:
        return True
    from dep2p.protocols.delivery.readers.rows import is_share_key

    record = decode_topic_record(message.body)
    return record.purpose is not CopyPurpose.ONLY_CAPTURES and not is_share_key(record.group or b"")


class GapReport(Struct, eq=False):
    """Counts that are on their way to a member. It recognises a repetition by the id."""

    counts: dict[str, int]
    id: int
    carrier: Receipt | None = None
    """The message in whose frame they travel."""


class GapReports:
    """Keeps the counts in the log's notes until their member has confirmed them.

    Topics that the same programs read share one count, so the counts stay few, and each reaches only its own readers.
    """

    def __init__(self, notes: Mapping[str, bytes], note: Callable[[str, bytes | None], None], rng: Rng) -> None:
        self._rng = rng
        self._notes = notes
        self._note = note
        self._reports: dict[PeerId, GapReport] = {}
        self.readers_of: Callable[[PeerId, str], Sequence[object]] = lambda _peer, _key: []
        """The declared programs of a member that a count concerns."""
        self.on_untold: Callable[[PeerId], None] = lambda _peer: None
        """Told of a member that may have counts for which no message will come."""
        self.doubted: defaultdict[PeerId, Counter[str]] = defaultdict(Counter)
        """The losses on open links about which the reader has yet to be asked. No message carries them meanwhile."""

    def key_of(self, message: Receipt | LostMessage) -> str:
        """Return what the other methods take as the topic of a lost copy, which may be for some readers only."""
        if message.head:
            return message.topic
        group = decode_topic_record(message.body).group
        return GapSubject(message.topic, None if group is None else group.hex()).key

    def counts(self, peer: PeerId) -> dict[str, int]:
        """Return the losses by topic."""
        stored = self._notes.get(_NOTE + peer)
        return msgpack.decode(stored, type=dict[str, int]) if stored else {}

    def add(self, peer: PeerId, topic: str, count: int = 1) -> None:
        """Count lost messages."""
        assert count >= 0
        counts = self.counts(peer)
        topic = self._counted_as(peer, topic, counts)
        self._note(_NOTE + peer, msgpack.encode(counts | {topic: counts.get(topic, 0) + count}))
        self.on_untold(peer)

    def _counted_as(self, peer: PeerId, topic: str, counts: Mapping[str, int]) -> str:
        if topic in counts:
            return topic
        if readers := self.readers_of(peer, topic):
            return next((each for each in counts if self.readers_of(peer, each) == readers), topic)
        if len(counts) < _TOPICS_MAX:
            return topic
        return max(counts, key=lambda each: len(commonprefix([each, topic])))  # noqa: RUF071  (no paths)

    def _without(self, peer: PeerId, taken: Mapping[str, int]) -> dict[str, int]:
        left = Counter(self.counts(peer))
        for topic, count in taken.items():
            left -= Counter({self._counted_as(peer, topic, left): count})
        return dict(left)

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

    def add_lapsed(self, peer: PeerId, topic: str) -> None:
        """Count a message that is lost for a member unless it gets a backfill."""
        self.add(PeerId(_LAPSED + peer), topic)

    def remove_lapsed(self, peer: PeerId, topic: str) -> None:
        """Undo `add_lapsed`. A count of zero stays, so that each topic is still counted for the same one."""
        counts = self.counts(lapsed := PeerId(_LAPSED + peer))
        topic = self._counted_as(lapsed, topic, counts)
        if count := counts.get(topic):
            self._note(_NOTE + lapsed, msgpack.encode(counts | {topic: count - 1}))

    def assign_lapsed(self) -> None:
        """Turn those counts into gaps, when no more backfills can come."""
        for key in [each for each in self._notes if each.startswith(_NOTE + _LAPSED)]:
            for topic, count in self.counts(PeerId(key.removeprefix(_NOTE))).items():
                if count:
                    self.add(PeerId(key.removeprefix(_NOTE + _LAPSED)), topic, count)
            self._note(key, None)

    def has(self, peer: PeerId) -> bool:
        """Whether a member has yet to be told of a loss."""
        return _NOTE + peer in self._notes

    def remove(self, peer: PeerId, counts: Mapping[str, int]) -> None:
        """Undo `add` for so many messages of each topic."""
        left = self._without(peer, counts)
        self._note(_NOTE + peer, msgpack.encode(left) if left else None)
        if (report := self._open_report(peer)) is not None:
            report.counts = dict(Counter(report.counts) & Counter(left))
            self._set_report(peer, report if report.counts else None)

    def _open_report(self, peer: PeerId) -> GapReport | None:
        if peer not in self._reports and (stored := self._notes.get(_REPORT_NOTE + peer)):
            self._reports[peer] = GapReport(*msgpack.decode(stored, type=tuple[dict[str, int], int]))
        return self._reports.get(peer)

    def _set_report(self, peer: PeerId, report: GapReport | None) -> None:
        if report is None:
            del self._reports[peer]
            self._note(_REPORT_NOTE + peer, None)
        else:
            self._reports[peer] = report
            self._note(_REPORT_NOTE + peer, msgpack.encode((report.counts, report.id)))

    def is_awaited(self, peer: PeerId) -> bool:
        """Whether a member has a program that has yet to be told of a loss."""
        return any(self.readers_of(peer, topic) for topic in self.counts(peer))

    def report(self, peer: PeerId) -> GapReport | None:
        """Return what a member is to be told next."""
        self.review(peer)
        if self._open_report(peer) is None and (certain := self._without(peer, self.doubted.get(peer, {}))):
            counts = dict(islice(certain.items(), GAPS_MAX))
            self._set_report(peer, GapReport(counts, 1 + int(self._rng.random() * NUMBER_MAX)))
        return self._reports.get(peer)

    def to_send_with(self, messages: Sequence[Receipt]) -> tuple[dict[str, int], int]:
        """Return the counts by topic that belong into the frame of these messages, and their id."""
        first = messages[0]
        if not self.has(first.peer) or (report := self.report(first.peer)) is None:
            return {}, 0
        report.carrier = report.carrier or first
        return (report.counts, report.id) if report.carrier in messages else ({}, 0)

    def confirm(self, peer: PeerId, report: GapReport) -> None:
        """Forget what a member has been told."""
        if self._reports.get(peer) is report:
            self._set_report(peer, None)
            self.remove(peer, report.counts)

    def review(self, peer: PeerId) -> None:
        """Act on the end of a carrier. If it has failed, its report may have arrived, and so keeps its id."""
        report = self._reports.get(peer)
        if report is not None and report.carrier is not None and report.carrier.has_ended:
            if report.carrier.state is DeliveryState.ACKNOWLEDGED:
                self.confirm(peer, report)
                self.on_untold(peer)
            else:
                report.carrier = None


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
