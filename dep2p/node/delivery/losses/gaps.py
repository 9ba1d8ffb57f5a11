"""Counts the messages that will never arrive, and reports them to their readers as gaps, and to the operator.

Invariant: a count shrinks only when its reader has confirmed it, or when its message turns out not to be lost. A reader
counts no loss twice, because a report keeps its id until it is confirmed, also across a restart.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

import trio
from msgspec import Struct, msgpack

from dep2p.base.token_bucket import TokenBucket
from dep2p.control.losses import ACCEPTED_MESSAGES
from dep2p.node.delivery.receipts import Receipt
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.records import GAPS_MAX, CopyPurpose, GapSubject, decode_topic_record
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.storage.losses import DropRecorder, OnLoss
from dep2p.types import PeerId, Rng

_NOTE: Final = "gaps "
_REPORT_NOTE: Final = "gap report "
_UNASKED: Final = PeerId("unasked")
"""A placeholder peer id, under which losses are counted for readers that are not known yet."""
_SERVED: Final = "served "
"""With a member's id appended, the key that counts lost spare copies of messages which that member was sent anyway.

The count is subtracted from the losses under `_UNASKED` when they become that member's gap.
"""
_LAPSED: Final = "lapsed "
"""With a member's id appended, the key that counts the messages not kept for that member because it seemed long gone.

They are counted only while this node is cut off from the realm, and cannot see whether the member is back.
"""
_ABSENT: Final = "absent "
"""With a member's id appended, the key that counts the messages of its long absence that it has not been given yet."""
_TOPICS_MAX: Final = 256
"""The most topics with separate loss counts for one member. A further topic is counted with the most similar name."""
_CAUSES: Final = {
    "messages_dropped_slow_program": "the outbox could not keep the backlog of a slow subscription",
    "messages_missed_at_restart": "their program missed them at a restart, for example by coming back too late",
    "messages_expired_in_seat": "they had expired when their program subscribed again",
    "messages_dropped_program_gone": "their program did not subscribe again after this node's start",
    "messages_dropped_site_gone": "their worker was at an MQTT site that has left, or did not return",
    "messages_lost_forgotten": "they failed, and `dep2p outbox ls --failed` had no room to keep them",
}
"""The cause that the operator is shown for each counter of losses. The counter's name is also its key in the store."""


def makes_gap(message: Receipt | LostMessage) -> bool:
    """Whether the reader must get a gap if this message is lost, which holds for a publish that programs may read.

    The result does not depend on whether the message had reached the reader's node.
    """
    if not message.topic:
        return False
    if message.head:
        return True
    from dep2p.protocols.delivery.readers.rows import is_share_key

    record = decode_topic_record(message.body)
    return record.purpose is not CopyPurpose.ONLY_CAPTURES and not is_share_key(record.group or b"")


class GapReport(Struct, eq=False):
    """Counts of lost messages that a member has not confirmed yet. The member detects a duplicate report by its id."""

    counts: dict[str, int]
    id: int
    carrier: Receipt | None = None
    """The message whose frame carries the report. Its acknowledgement confirms the report too."""


class GapReports:
    """Stores with the outbox how many messages each member has lost, until the member has confirmed those counts.

    Topics that the same programs read share one count, so the counts stay few, and each reaches only its own readers.
    """

    def __init__(self, notes: Mapping[str, bytes], note: Callable[[str, bytes | None], None], rng: Rng) -> None:
        self.before_commit: Callable[[Callable[[], None]], None] = lambda prepare: prepare()
        """Has a function called once before the next commit takes its changes; without a disk, at once."""
        self._rng = rng
        self._notes = notes
        self._note = note
        self._reports: dict[PeerId, GapReport] = {}
        self._tallies: defaultdict[tuple[PeerId, ...], Counter[str]] = defaultdict(Counter)
        """For some members, the messages by topic that have skipped them all, and are in no note yet."""
        self._tallied: set[PeerId] = set()
        self.readers_of: Callable[[PeerId, str], Sequence[object]] = lambda _peer, _key: []
        """Given a member and the key of a loss count (`key_of`), returns its affected subscriptions and workers."""
        self.is_up: Callable[[PeerId], bool] = lambda _peer: True
        """Whether a member that has readers is online. A leaf knows this without asking its hub for the record."""
        self.on_untold: Callable[[PeerId], None] = lambda _peer: None
        """Called with a member that may have unreported losses, so that it is told even if no more messages follow."""
        self.doubted: defaultdict[PeerId, Counter[str]] = defaultdict(Counter)
        """Counts of messages that were given up on an open link, and may have arrived. Reports leave them out until the
        reader has been asked."""

    def key_of(self, message: Receipt | LostMessage) -> str:
        """Return the key under which a lost message is counted, made of its topic and any group.

        The other methods take this key as their ``topic``.
        """
        if message.head:
            return message.topic
        group = decode_topic_record(message.body).group
        return GapSubject(message.topic, None if group is None else group.hex()).key

    def counts(self, peer: PeerId) -> dict[str, int]:
        """Return by topic how many messages ``peer`` has missed, leaving out the losses that it has confirmed."""
        if peer in self._tallied:
            self._note_tallies()
        stored = self._notes.get(_NOTE + peer)
        return msgpack.decode(stored, type=dict[str, int]) if stored else {}

    def add(self, peer: PeerId, topic: str, count: int = 1) -> None:
        """Record that ``peer`` has missed ``count`` more messages of ``topic``, and schedule a report to it."""
        assert count >= 0
        self._add_all(peer, {topic: count})

    def _add_all(self, peer: PeerId, added: Mapping[str, int]) -> None:
        counts = self.counts(peer)
        for topic, count in added.items():
            key = topic if topic in counts else self._counted_as(peer, topic, counts)
            counts[key] = counts.get(key, 0) + count
        self._note(_NOTE + peer, msgpack.encode(counts))
        self.on_untold(peer)

    def add_skipped(self, peers: Iterable[PeerId], topics: Iterable[str]) -> None:
        """Record that all ``peers`` have missed a message for each of ``topics``.

        Absent members can be many, so the messages of one commit share the work for each.
        """
        skipped = tuple(peers)
        if skipped not in self._tallies:
            self._tallied.update(skipped)
        tally = self._tallies[skipped]
        for topic in topics:
            tally[topic] += 1
        self.before_commit(self._note_tallies)

    def _note_tallies(self) -> None:
        tallies, self._tallies, self._tallied = self._tallies, defaultdict(Counter), set()
        for peers, tally in tallies.items():
            for peer in peers:
                self._add_all(peer, tally)

    def _counted_as(self, peer: PeerId, topic: str, counts: Mapping[str, int]) -> str:
        if topic in counts:
            return topic
        if readers := self.readers_of(peer, topic):
            return next((each for each in counts if self.readers_of(peer, each) == readers), topic)
        if len(counts) < _TOPICS_MAX:
            return topic
        return max(counts, key=lambda each: _shared_prefix_length(each, topic))

    def _without(self, peer: PeerId, taken: Mapping[str, int]) -> dict[str, int]:
        left = Counter(self.counts(peer))
        for topic, count in taken.items():
            left -= Counter({self._counted_as(peer, topic, left): count})
        return dict(left)

    def add_unasked(self, topic: str, served: Sequence[PeerId]) -> None:
        """Count a message that was lost before this node could learn all its readers. The ``served`` members got their
        own copy."""
        self.add(_UNASKED, topic)
        for peer in served:
            self.add(PeerId(_SERVED + peer), topic)

    def unasked_topics(self) -> list[str]:
        """Return the topics of the messages that were lost before this node had learnt all their readers."""
        return list(self.counts(_UNASKED))

    def assign_unasked(self, topic: str, readers: Sequence[PeerId]) -> None:
        """Give a topic's ``readers`` gaps for the messages that were lost before this node knew these readers."""
        if not (self.has(_UNASKED) and (count := self.counts(_UNASKED).get(topic))):
            return
        for peer in readers:
            if (missed := count - self.counts(PeerId(_SERVED + peer)).get(topic, 0)) > 0:
                self.add(peer, topic, missed)
        served = [PeerId(key.removeprefix(_NOTE)) for key in self._notes if key.startswith(_NOTE + _SERVED)]
        for each in (_UNASKED, *served):
            self.remove(each, {topic: count})

    def add_lapsed(self, peers: Iterable[PeerId], topics: Iterable[str]) -> None:
        """Count messages not kept for ``peers``, which seemed offline for too long while this node was cut off.

        The count becomes a gap in `assign_lapsed`, unless a backfill delivers the message first.
        """
        self.add_skipped([PeerId(_LAPSED + peer) for peer in peers], topics)

    def remove_lapsed(self, peer: PeerId, topic: str) -> None:
        """Take back one provisional loss (`add_lapsed`), because a backfill has given ``peer`` the message.

        A count of zero is kept, so that topics which share a counter still map to the same counter.
        """
        counts = self.counts(key := PeerId(_LAPSED + peer))
        topic = self._counted_as(key, topic, counts)
        if count := counts.get(topic):
            self._note(_NOTE + key, msgpack.encode(counts | {topic: count - 1}))

    def add_absent(self, peer: PeerId, missed: Mapping[str, int]) -> None:
        """Count the shared messages of an absence that has ended. What no backfill takes back becomes a gap."""
        if missed:
            counts = Counter(self.counts(PeerId(_ABSENT + peer))) + Counter(missed)
            self._note(_NOTE + _ABSENT + peer, msgpack.encode(counts))

    def remove_absent(self, peer: PeerId, topic: str, readers_of: Callable[[str], object]) -> None:
        """Take back one message of `add_absent`, because a backfill has given it to ``peer``.

        It may have been counted under another topic with the same readers.
        """
        counts = self.counts(PeerId(_ABSENT + peer))
        if not counts.get(topic):
            readers = readers_of(topic)
            topic = next((each for each, count in counts.items() if count and readers_of(each) == readers), topic)
        if count := counts.get(topic):
            self._note(_NOTE + _ABSENT + peer, msgpack.encode(counts | {topic: count - 1}))

    def absent_peers(self) -> list[PeerId]:
        """Return the members that have a count of `add_absent`."""
        return [PeerId(key.removeprefix(_NOTE + _ABSENT)) for key in self._notes if key.startswith(_NOTE + _ABSENT)]

    def end_absent(self, peer: PeerId) -> None:
        """Turn what is left of a member's count of `add_absent` into a gap."""
        for topic, count in self.counts(PeerId(_ABSENT + peer)).items():
            if count:
                self.add(peer, topic, count)
        self._note(_NOTE + _ABSENT + peer, None)

    def assign_lapsed(self) -> None:
        """Give members gaps for the messages that skipped them because they seemed offline (`add_lapsed`).

        Call it when no backfill can deliver those messages any more.
        """
        self._note_tallies()
        for key in [each for each in self._notes if each.startswith(_NOTE + _LAPSED)]:
            for topic, count in self.counts(PeerId(key.removeprefix(_NOTE))).items():
                if count:
                    self.add(PeerId(key.removeprefix(_NOTE + _LAPSED)), topic, count)
            self._note(key, None)

    def has(self, peer: PeerId) -> bool:
        """Whether a member has yet to be told of a loss."""
        return _NOTE + peer in self._notes or peer in self._tallied

    def peers(self) -> list[PeerId]:
        """Return the members that have yet to be told of a loss."""
        names = (key.removeprefix(_NOTE) for key in self._notes if key.startswith(_NOTE))
        return [PeerId(each) for each in names if each != _UNASKED and not each.startswith((_SERVED, _LAPSED, _ABSENT))]

    def forget(self, peer: PeerId) -> None:
        """Delete the counts of a member that will not come back."""
        self.remove(peer, self.counts(peer))
        self.doubted.pop(peer, None)

    def remove(self, peer: PeerId, counts: Mapping[str, int]) -> None:
        """Subtract ``counts`` from a member's losses, and limit its pending report to what is left."""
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
        """Return the unconfirmed report of a member's losses, or create one. None if no loss is certain yet."""
        self.review(peer)
        if self._open_report(peer) is None and (certain := self._without(peer, self.doubted.get(peer, {}))):
            counts = dict(islice(certain.items(), GAPS_MAX))
            self._set_report(peer, GapReport(counts, 1 + int(self._rng.random() * NUMBER_MAX)))
        return self._reports.get(peer)

    def to_send_with(self, messages: Sequence[Receipt]) -> tuple[dict[str, int], int]:
        """Return the loss report to piggyback on the frame of ``messages``: its counts by topic, and its id.

        Returns ``({}, 0)`` if the receiver has no loss to learn of, or if another message carries the report.
        """
        first = messages[0]
        if not self.has(first.peer) or (report := self.report(first.peer)) is None:
            return {}, 0
        if report.carrier is not None and report.carrier.tries > 1:  # its reader is stuck, perhaps for weeks
            report.carrier = None
            self.on_untold(first.peer)
        if first.tries <= 1:
            report.carrier = report.carrier or first
        return (report.counts, report.id) if report.carrier in messages else ({}, 0)

    def confirm(self, peer: PeerId, report: GapReport) -> None:
        """Remove a report that the member has confirmed, and subtract its counts."""
        if self._reports.get(peer) is report:
            self._set_report(peer, None)
            self.remove(peer, report.counts)

    def review(self, peer: PeerId) -> None:
        """Confirm a report if the message that carried it was acknowledged. If that message failed, the report may
        still have arrived, so it is resent with the same id."""
        report = self._reports.get(peer)
        if report is not None and report.carrier is not None and report.carrier.has_ended:
            if report.carrier.state is DeliveryState.ACKNOWLEDGED:
                self.confirm(peer, report)
                self.on_untold(peer)
            else:
                report.carrier = None


class DropReports:
    """Reports to the operator the dropped messages that no outbox lists as failed. Their counts are stored until then,
    so a restart hides none."""

    def __init__(
        self, notes: Mapping[str, bytes], note: Callable[[str, bytes | None], None], counts: Counter[str]
    ) -> None:
        self._notes = notes
        self._note = note
        self._counts = counts
        self._changed = trio.Event()

    def lose(self, counter: str, count: int = 1) -> None:
        """Count dropped messages for the next report to the operator. ``counter`` names their cause in `_CAUSES`."""
        if count:
            self._counts[counter] += count
            self._add(counter, count)
            self._changed.set()

    def _add(self, counter: str, count: int) -> None:
        count += int(self._notes.get(counter, 0))
        self._note(counter, b"%d" % count if count else None)

    async def run(self, place: str, on_loss: OnLoss) -> None:
        """Report the counts of dropped messages to ``on_loss``, until cancelled. ``place`` is the outbox's location.

        Continuous drops are reported once a minute.
        """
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


def _shared_prefix_length(one: str, other: str) -> int:
    for index, (mine, theirs) in enumerate(zip(one, other, strict=False)):
        if mine != theirs:
            return index
    return min(len(one), len(other))
