"""Tracks which messages the channels of other copies have finished, so that this copy can continue them
(docs/spec/capture.md §7). Pure.

Copies store the same messages in different orders, so an offset means nothing in another log. A *shadow* starts with
every message of its own log pending. A message leaves that set only when another copy has reported its offset as
finished, and has named its key (author and seqno). Whatever is unknown or forgotten is therefore repeated, and never
skipped.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Final, Protocol, Self

from msgspec import Struct

from dep2p.protocols.capture.wire import ChannelReport, ChannelTerms
from dep2p.protocols.queues.range_set import Ranges, as_ranges, joined

SHADOWS_MAX: Final = 1_024
_STORED_RANGES_MAX: Final = 4_096
_SOURCES_MAX: Final = 8
_NEARBY_SEQS: Final = 1_024
"""The keys of ranges that begin within this many offsets are fetched with one request."""

Spans = list[tuple[int, int]]


class ShadowedLog(Protocol):
    """The log of the copy that keeps a shadow."""

    visible: int
    removed: int

    def stored(self, low: int, high: int) -> Spans: ...


class StoredShadow(Struct):
    """The stored form of a `Shadow`."""

    terms: ChannelTerms
    seen_until: int = 0
    pending: Spans = []
    translated: dict[int, Spans] = {}
    is_complete: bool = False
    is_orphan: bool = False
    is_dismissed: bool = False
    lacks_oldest: bool = False
    has_removed: bool = False
    lacks_dead_letters: bool = False


class Shadow:
    """The progress of another copy's channel, in the offsets of this copy's log."""

    def __init__(self, stored: StoredShadow) -> None:
        self.terms: ChannelTerms = stored.terms
        self.pending: Ranges = Ranges(stored.pending)
        """The offsets of the messages that the channel is not known to have finished, as of the last `observe`."""
        self.is_complete: bool = stored.is_complete
        """Whether at least one report of the channel's progress has been fully mapped to this copy's offsets."""
        self.is_orphan: bool = stored.is_orphan
        """Whether the channel's copy no longer exists, because its member has created the queue anew."""
        self.is_dismissed: bool = stored.is_dismissed
        """Whether an operator has deleted the shadow. It stays as a tombstone, so that other copies do not bring it
        back."""
        self.lacks_oldest: bool = stored.lacks_oldest
        """Whether this log lacked the channel's oldest unfinished message at the last report."""
        self.has_removed: bool = stored.has_removed
        """Whether a pending message has been removed from this log since the channel's last report."""
        self.lacks_dead_letters: bool = stored.lacks_dead_letters
        """Whether this log lacked the channel's oldest dead letter at the last report."""
        self._seen_until = stored.seen_until
        self._translated = {log: Ranges(spans) for log, spans in stored.translated.items()}

    @classmethod
    def begin(cls, terms: ChannelTerms, log: ShadowedLog) -> Self:
        """Return a shadow in which every message is pending."""
        return cls(StoredShadow(terms, log.visible, log.stored(1, log.visible)))

    @property
    def may_lack_messages(self) -> bool:
        """Whether the channel may miss unfinished messages if it continues here."""
        return self.lacks_oldest or self.has_removed or self.lacks_dead_letters

    def observe(self, log: ShadowedLog) -> None:
        """Add the log's new offsets to `pending` and drop the removed offsets. Set `has_removed` if any was pending."""
        kept = Ranges(part for span in self.pending for part in log.stored(*span))
        self.has_removed |= kept.items < self.pending.items or log.removed > self._seen_until
        for low, high in log.stored(self._seen_until + 1, log.visible):
            kept.add_range(low, high)
        self.pending, self._seen_until = kept, log.visible

    def finished(self, end: int) -> Spans:
        """Return the ranges of offsets up to ``end`` that the channel does not need."""
        return self.pending.outside(1, min(end, self._seen_until))

    def untranslated(self, log: int, finished: Ranges) -> Spans:
        """Return the ranges of ``finished``, which are offsets in another ``log``, that `translate` has not applied
        yet."""
        translated = self._translated.get(log, Ranges())
        return [part for span in finished for part in translated.outside(*span)]

    def translate(self, log: int, finished: Ranges, page: tuple[int, int], own_seqs: Mapping[int, int]) -> None:
        """Remove from `pending` the messages that are ``finished`` within the range ``page`` of another log.
        ``own_seqs`` maps that log's offsets to this one's."""
        for low, high in as_ranges(sorted(own for theirs, own in own_seqs.items() if theirs in finished)):
            self.pending.remove_range(low, high)
        translated = self._translated[log] = self._translated.pop(log, Ranges())
        for low, high in finished.inside(*page):
            translated.add_range(low, high)
        if len(self._translated) > _SOURCES_MAX:
            del self._translated[next(iter(self._translated))]

    def for_storing(self) -> StoredShadow:
        """Return the state to store, bounded in size. Of very scattered progress only the longest finished ranges are
        kept, and the rest is fetched again after a restart."""
        is_exact = len(self.pending) <= _STORED_RANGES_MAX
        translated = {log: list(each)[:_STORED_RANGES_MAX] for log, each in self._translated.items()}
        return StoredShadow(
            self.terms,
            self._seen_until,
            list(self.pending) if is_exact else _coarsened(list(self.pending), _STORED_RANGES_MAX),
            translated if is_exact else {},
            self.is_complete,
            self.is_orphan,
            self.is_dismissed,
            self.lacks_oldest,
            self.has_removed,
            self.lacks_dead_letters,
        )


def _coarsened(spans: Spans, most: int) -> Spans:
    """Return at most ``most`` ranges that cover ``spans``, by filling the smallest holes."""
    holes = [(before[1] + 1, after[0] - 1) for before, after in pairwise(spans)]
    holes.sort(key=lambda hole: hole[1] - hole[0])
    return joined(sorted([*spans, *holes[: len(spans) - most]]))


class ShadowTable:
    """The shadows of one copy, by their channel's name and lasting id (``lineage``)."""

    def __init__(self, log: ShadowedLog, stored: Iterable[StoredShadow], has_copy: Callable[[str], bool]) -> None:
        """``has_copy`` says whether another member has a copy of the capture, even if that member is down."""
        self.shadows: dict[tuple[str, str], Shadow] = {each.terms.key: Shadow(each) for each in stored}
        self._log = log
        self._has_copy = has_copy

    def active(self, name: str | None = None) -> list[Shadow]:
        """Return the shadows that were not dismissed: all, or those of one channel name."""
        return [each for each in self.shadows.values() if not each.is_dismissed and name in (None, each.terms.name)]

    def is_gone(self, shadow: Shadow) -> bool:
        """Return whether the copy that had a channel has ended for good."""
        return shadow.is_orphan or not self._has_copy(shadow.terms.host)

    def review(self, host: str, log: int, reports: Sequence[ChannelReport], *, is_all: bool) -> None:
        """Drop or mark the shadows that the latest ``reports`` of the member ``host`` show to be out of date.

        Shadows of an earlier log of that member get `Shadow.is_orphan`. If the reports list all channels of its current
        ``log`` (``is_all``), the shadows of that log's other channels are deleted.
        """
        held = {each.terms.key for each in reports if each.terms.log == log}
        for key, shadow in list(self.shadows.items()):
            if shadow.terms.log != log:
                shadow.is_orphan |= shadow.terms.host == host
            elif is_all and key not in held:
                del self.shadows[key]

    def accept(self, report: ChannelReport, *, is_direct: bool) -> Shadow | None:
        """Return the shadow to which a report applies, or None if the report is outdated or there is no room.

        ``is_direct``: it comes from the channel's own copy, and not from a shadow at a third one.
        """
        terms, shadow = report.terms, self.shadows.get(report.terms.key)
        if shadow is None and (namesake := self._namesake_of(terms)) is not None:
            if not is_direct and terms.stated_us <= namesake.terms.stated_us:
                return None
            del self.shadows[namesake.terms.key]
        if shadow is None and len(self.shadows) >= SHADOWS_MAX:
            return None
        if shadow is not None and self._is_outdated(terms, shadow, is_direct=is_direct):
            return None
        if shadow is None or shadow.is_dismissed or shadow.terms.record.sought_us != terms.record.sought_us:
            shadow = self.shadows[terms.key] = Shadow.begin(terms, self._log)
            shadow.is_orphan, shadow.has_removed = report.is_orphan, report.may_lack_messages
        elif is_direct or shadow.terms.record.moves < terms.record.moves:
            shadow.terms, shadow.is_orphan = terms, report.is_orphan
        elif shadow.terms.log == terms.log and shadow.terms.stated_us < terms.stated_us:
            shadow.terms = terms
        return shadow

    def _namesake_of(self, terms: ChannelTerms) -> Shadow | None:
        """Return the shadow of a channel with the same name in the same log. A log has one channel of a name at a time,
        so the earlier of the two was deleted."""
        return next((each for each in self.active(terms.name) if each.terms.log == terms.log), None)

    def _is_outdated(self, terms: ChannelTerms, shadow: Shadow, *, is_direct: bool) -> bool:
        new, known = terms.record, shadow.terms.record
        if new.moves != known.moves:
            return new.moves < known.moves
        if is_direct:  # if two copies have continued the channel, stay with the first
            return terms.log != shadow.terms.log and not self.is_gone(shadow)
        return shadow.is_dismissed or new.sought_us < known.sought_us


def are_twins(one: ChannelTerms, other: ChannelTerms) -> bool:
    """Return whether channels of one name at two copies are unintended duplicates. Those that each site's own readers
    have created are meant to be separate."""
    return one.record.lineage == other.record.lineage or one.record.is_named or other.record.is_named


def next_page(untranslated: Iterable[tuple[int, int]]) -> tuple[int, int] | None:
    """Return the next inclusive range of another copy's offsets for which to fetch message keys; None if none is left.

    ``untranslated`` has the finished ranges of that copy which the shadows have not yet mapped to local offsets.
    """
    if not (spans := joined(sorted(untranslated))):
        return None
    first = spans[0][0]
    return first, max(high for low, high in spans if low < first + _NEARBY_SEQS)


def reported_part(finished: Spans, most: int, turn: int) -> Spans:
    """Choose at most ``most`` of a channel's finished offset ranges for a report to another copy.

    The newest ranges are always included. The older ranges rotate as ``turn`` counts up, so all are reported in time.
    """
    if len(finished) <= most:
        return finished
    size = most // 2
    older = finished[:-size]
    starts = range(0, len(older), size)
    start = starts[turn % len(starts)]
    return older[start : start + size] + finished[-size:]
