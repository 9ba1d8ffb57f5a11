"""Counts the messages that will never arrive, and reports them to their readers as gaps, and to the operator.

Invariant: a count shrinks only when its reader has confirmed it, or when its message turns out not to be lost. A reader
counts no loss twice, because a report keeps its id until it is confirmed, also across a restart.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import StrEnum
from itertools import islice
from typing import Final

import trio
from msgspec import Struct, msgpack

from dep2p.base.flag import Flag
from dep2p.base.token_bucket import TokenBucket
from dep2p.control.losses import ACCEPTED_MESSAGES
from dep2p.node.delivery.receipts import Receipt
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.records import GAPS_MAX, CopyPurpose, GapSubject, decode_topic_record
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.storage.losses import DropRecorder, OnLoss
from dep2p.types import PeerId, Rng
lazy from dep2p.protocols.delivery.readers.rows import is_share_key

_NOTE: Final = "gaps "
_REPORT_NOTE: Final = "gap report "
_TOPICS_MAX: Final = 256
"""The most topics with separate loss counts for one member. A further topic is counted with the most similar name."""
_CAUSES: Final = {
    "messages_dropped_slow_program": "the outbox could not keep the backlog of a slow subscription",
    "messages_missed_at_restart": "their program missed them at a restart, for example by coming back too late",
    "messages_missed_without_seat": (
        "their program came back late or under a new name, or its last run had ended like a script's: the log names "
        "the topic. Give it a durable name, or pass keep_seat=True in a service and keep_seat=False in a script"
    ),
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
    record = decode_topic_record(message.body)
    return record.purpose is not CopyPurpose.ONLY_CAPTURES and not is_share_key(record.group or b"")


class UnknownReaders(StrEnum):
    """Readers for which losses are counted until they turn up. The value is their name in the store."""

    UNASKED = "unasked"
    """Those that this node had not learnt when it lost a message."""
    OWN_PROGRAMS = "programs"
    """This node's absent programs that have no seat."""


class _Pending(StrEnum):
    """Why a count for a member is not yet part of its gap. The value precedes the member's id in the store."""

    SERVED = "served "
    """The member got its own copies of so many of the losses of `UnknownReaders.UNASKED`, so these are subtracted."""
    LAPSED = "lapsed "
    """It seemed long gone while this node was cut off, and got no copy. If it was back, a backfill brings them."""
    ABSENT = "absent "
    """It is back from a long absence, and a backfill is bringing it these shared copies."""


class _PendingCount(Struct, frozen=True):
    reason: _Pending
    member: PeerId

    def __str__(self) -> str:
        return self.reason + self.member


type _Account = PeerId | UnknownReaders | _PendingCount
"""For whom losses are counted. Only a member's own account is reported to it."""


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

    def __init__(
        self,
        notes: Mapping[str, bytes],
        note: Callable[[str, bytes | None], None],
        rng: Rng,
        *,
        readers_of: Callable[[PeerId, str], Sequence[object]],
        on_untold: Callable[[PeerId], None],
        before_commit: Callable[[Callable[[], None]], None],
    ) -> None:
        """``readers_of`` returns a member's subscriptions and workers that a loss with this `key_of` affects.

        ``on_untold`` is called with a member that may have unreported losses, so that it is told even if no message
        follows. ``before_commit`` has a function called once before the next commit takes its changes.
        """
        self._before_commit = before_commit
        self._readers_of = readers_of
        self._on_untold = on_untold
        self._rng = rng
        self._notes = notes
        self._note = note
        self._reports: dict[PeerId, GapReport] = {}
        self._tallies: defaultdict[tuple[_Account, ...], Counter[str]] = defaultdict(Counter)
        """For some accounts, the messages by topic that have skipped them all, and are in no note yet."""
        self._tallied: set[_Account] = set()
        self.doubted: defaultdict[PeerId, dict[str, str]] = defaultdict(dict)
        """The messages that were given up on an open link, and may have arrived: the `key_of` each by its id. Reports
        leave them out until the reader has been asked."""

    def key_of(self, message: Receipt | LostMessage) -> str:
        """Return the key under which a lost message is counted, made of its topic and any group.

        The other methods take this key as their ``topic``.
        """
        if message.head:
            return message.topic
        group = decode_topic_record(message.body).group
        return GapSubject(message.topic, None if group is None else group.hex()).key

    def counts(self, account: _Account) -> dict[str, int]:
        """Return by topic how many messages a reader has missed, leaving out the losses that it has confirmed."""
        if account in self._tallied:
            self._note_tallies()
        stored = self._notes.get(f"{_NOTE}{account}")
        return msgpack.decode(stored, type=dict[str, int]) if stored else {}

    def _store(self, account: _Account, counts: Mapping[str, int]) -> None:
        self._note(f"{_NOTE}{account}", msgpack.encode(counts) if counts else None)

    def _accounts(self, reason: _Pending) -> list[_PendingCount]:
        prefix = _NOTE + reason
        return [
            _PendingCount(reason, PeerId(key.removeprefix(prefix))) for key in self._notes if key.startswith(prefix)
        ]

    def add(self, account: _Account, topic: str, count: int = 1) -> None:
        """Record that a reader has missed ``count`` more messages of ``topic``. A member will get a report."""
        assert count >= 0
        self._add_all(account, {topic: count})

    def _add_all(self, account: _Account, added: Mapping[str, int]) -> None:
        counts = self.counts(account)
        for topic, count in added.items():
            key = self._counted_as(account, topic, counts)
            counts[key] = counts.get(key, 0) + count
        self._store(account, counts)
        if not isinstance(account, UnknownReaders | _PendingCount):
            self._on_untold(account)

    def add_skipped(self, accounts: Iterable[_Account], topics: Iterable[str]) -> None:
        """Record that each of these readers has missed a message for each of ``topics``.

        Absent members can be many, so the messages of one commit share the work for each.
        """
        skipped = tuple(accounts)
        if skipped not in self._tallies:
            self._tallied.update(skipped)
        tally = self._tallies[skipped]
        for topic in topics:
            tally[topic] += 1
        self._before_commit(self._note_tallies)

    def _note_tallies(self) -> None:
        tallies, self._tallies, self._tallied = self._tallies, defaultdict(Counter), set()
        for accounts, tally in tallies.items():
            for account in accounts:
                self._add_all(account, tally)

    def _counted_as(self, account: _Account, topic: str, counts: Mapping[str, int]) -> str:
        if topic in counts:
            return topic
        if not isinstance(account, UnknownReaders | _PendingCount) and (readers := self._readers_of(account, topic)):
            return next((each for each in counts if self._readers_of(account, each) == readers), topic)
        if len(counts) < _TOPICS_MAX:
            return topic
        return max(counts, key=lambda each: _shared_prefix_length(each, topic))

    def _without(self, account: _Account, taken: Mapping[str, int]) -> dict[str, int]:
        left = Counter(self.counts(account))
        for topic, count in taken.items():
            left -= Counter({self._counted_as(account, topic, left): count})
        return dict(left)

    def add_unasked(self, topic: str, served: Sequence[PeerId]) -> None:
        """Count a message that was lost before this node could learn all its readers. The ``served`` members got their
        own copy."""
        self.add(UnknownReaders.UNASKED, topic)
        for peer in served:
            self.add(_PendingCount(_Pending.SERVED, peer), topic)

    def unasked_topics(self) -> list[str]:
        """Return the topics of the messages that were lost before this node had learnt all their readers."""
        return list(self.counts(UnknownReaders.UNASKED))

    def assign_unasked(self, topic: str, readers: Sequence[PeerId]) -> None:
        """Give a topic's ``readers`` gaps for the messages that were lost before this node knew these readers."""
        if not (count := self.counts(UnknownReaders.UNASKED).get(topic)):
            return
        for peer in readers:
            if (missed := count - self.counts(_PendingCount(_Pending.SERVED, peer)).get(topic, 0)) > 0:
                self.add(peer, topic, missed)
        self.remove(UnknownReaders.UNASKED, {topic: count})
        for each in self._accounts(_Pending.SERVED):
            self.remove(each, {topic: count})

    def add_lapsed(self, peers: Iterable[PeerId], topics: Iterable[str]) -> None:
        """Count messages not kept for ``peers``, which seemed offline for too long while this node was cut off.

        The count becomes a gap in `assign_lapsed`, unless a backfill delivers the message first.
        """
        self.add_skipped([_PendingCount(_Pending.LAPSED, peer) for peer in peers], topics)

    def remove_lapsed(self, peer: PeerId, topic: str) -> None:
        """Take back one provisional loss (`add_lapsed`), because a backfill has given ``peer`` the message.

        A count of zero is kept, so that topics which share a counter still map to the same counter.
        """
        counts = self.counts(account := _PendingCount(_Pending.LAPSED, peer))
        topic = self._counted_as(account, topic, counts)
        if count := counts.get(topic):
            self._store(account, counts | {topic: count - 1})

    def assign_lapsed(self) -> None:
        """Give members gaps for the messages that skipped them because they seemed offline (`add_lapsed`).

        Call it when no backfill can deliver those messages any more.
        """
        self._note_tallies()
        for account in self._accounts(_Pending.LAPSED):
            self._turn_into_gap(account)

    def add_absent(self, peer: PeerId, missed: Mapping[str, int]) -> None:
        """Count the shared messages of an absence that has ended. What no backfill takes back becomes a gap."""
        if missed:
            account = _PendingCount(_Pending.ABSENT, peer)
            self._store(account, Counter(self.counts(account)) + Counter(missed))

    def remove_absent(self, peer: PeerId, topic: str, readers_of: Callable[[str], object]) -> None:
        """Take back one message of `add_absent`, because a backfill has given it to ``peer``.

        It may have been counted under another topic with the same readers.
        """
        counts = self.counts(account := _PendingCount(_Pending.ABSENT, peer))
        if not counts.get(topic):
            readers = readers_of(topic)
            topic = next((each for each, count in counts.items() if count and readers_of(each) == readers), topic)
        if count := counts.get(topic):
            self._store(account, counts | {topic: count - 1})

    def absent_peers(self) -> list[PeerId]:
        """Return the members that have a count of `add_absent`."""
        return [each.member for each in self._accounts(_Pending.ABSENT)]

    def end_absent(self, peer: PeerId) -> None:
        """Turn what is left of a member's count of `add_absent` into a gap."""
        self._turn_into_gap(_PendingCount(_Pending.ABSENT, peer))

    def _turn_into_gap(self, account: _PendingCount) -> None:
        for topic, count in self.counts(account).items():
            if count:
                self.add(account.member, topic, count)
        self._store(account, {})

    def has(self, peer: PeerId) -> bool:
        """Whether a member has yet to be told of a loss."""
        return _NOTE + peer in self._notes or peer in self._tallied

    def peers(self) -> list[PeerId]:
        """Return the members that have yet to be told of a loss."""
        names = (key.removeprefix(_NOTE) for key in self._notes if key.startswith(_NOTE))
        return [PeerId(each) for each in names if each not in UnknownReaders and not each.startswith(tuple(_Pending))]

    def forget(self, peer: PeerId) -> None:
        """Delete the counts of a member that will not come back."""
        self.remove(peer, self.counts(peer))
        self.doubted.pop(peer, None)

    def remove(self, account: _Account, counts: Mapping[str, int]) -> None:
        """Subtract ``counts`` from a reader's losses, and limit a member's pending report to what is left."""
        self._store(account, left := self._without(account, counts))
        if not isinstance(account, UnknownReaders | _PendingCount) and (report := self._open_report(account)):
            report.counts = dict(Counter(report.counts) & Counter(left))
            self._set_report(account, report if report.counts else None)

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
        return any(self._readers_of(peer, topic) for topic in self.counts(peer))

    def report(self, peer: PeerId) -> GapReport | None:
        """Return the unconfirmed report of a member's losses, or create one. None if no loss is certain yet."""
        self.review(peer)
        doubted = self.doubted.get(peer, {}).values()
        if self._open_report(peer) is None and (certain := self._without(peer, Counter(doubted))):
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
            self._on_untold(first.peer)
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
                self._on_untold(peer)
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
        self._changed = Flag(trio.Event)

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
            self._changed.clear()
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
