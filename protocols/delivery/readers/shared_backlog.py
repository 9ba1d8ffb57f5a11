"""Counts the messages that absent subscribers share, once for all of them. Pure.

A message raises one running *tally*: that of the absent members' filters which match its topic. An absence remembers
where the tallies of its filters stood when it began, and a member's share is the difference when it returns. Each
message is in exactly one tally, so overlapping filters count nothing twice.

A tally is stored with its messages. While consecutive copies go to one tally, their numbers count them instead, which
saves each commit a page.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from msgspec import Struct, msgpack

from dep2p.protocols.delivery.readers.filter_index import FilterIndex
from dep2p.types import PeerId

_MARKS_NOTE: Final = "absent marks "
_TALLY_NOTE: Final = "absent tally "
_CACHED_TOPICS_MAX: Final = 4_096

Filters = tuple[str, ...]
"""Sorted topics and patterns."""


class _SharedTally(Struct, array_like=True):
    filters: Filters
    topic: str
    """The topic of the last message, under which a gap reaches the readers."""
    count: int = 0
    size_bytes: int = 0
    removed_bytes: int = 0
    """How much of ``size_bytes`` has given way. The oldest messages go first."""
    open_from: int | None = None
    """If set, the copies from this number on belong to the tally too, and are not in its figures yet."""


class _Marks(Struct, array_like=True):
    filters: Filters
    starts: dict[Filters, tuple[int, int]]
    """The count and size of each tally of those filters when the absence began."""


def _note_of(filters: Filters) -> str:
    return _TALLY_NOTE + hashlib.sha256(msgpack.encode(filters)).hexdigest()[:24]


class SharedBacklog:
    """The absent subscribers and their tallies. ``note`` stores a value under a key, or deletes it."""

    def __init__(self, note: Callable[[str, bytes | None], None]) -> None:
        self._note = note
        self._marks: dict[PeerId, _Marks] = {}
        self._members: dict[str, dict[PeerId, None]] = {}
        """By filter, in the order in which their absences began."""
        self._index: FilterIndex[str] = FilterIndex()
        self._tallies: dict[Filters, _SharedTally] = {}
        self._tallies_of: dict[str, dict[Filters, None]] = {}
        self._open: _SharedTally | None = None
        self._filters_of: dict[str, Filters] = {}

    def __contains__(self, member: PeerId) -> bool:
        return member in self._marks

    def restore(self, notes: Mapping[str, bytes], members: Iterable[PeerId], last: int) -> None:
        """Load the tallies, and the absences of ``members``, oldest first. ``last`` numbers the last stored copy."""
        for value in [value for key, value in notes.items() if key.startswith(_TALLY_NOTE)]:
            tally = self._add_tally(msgpack.decode(value, type=_SharedTally))
            if tally.open_from is not None:
                uncounted = max(0, last + 1 - tally.open_from)
                tally.size_bytes += uncounted * tally.size_bytes // tally.count
                tally.count, tally.open_from = tally.count + uncounted, None
                self._save(tally)
        for member in members:
            if (stored := notes.get(_MARKS_NOTE + member)) is not None:
                self._add(member, msgpack.decode(stored, type=_Marks))

    def _add_tally(self, tally: _SharedTally) -> _SharedTally:
        self._tallies[tally.filters] = tally
        for name in tally.filters:
            self._tallies_of.setdefault(name, {})[tally.filters] = None
        return tally

    def _add(self, member: PeerId, marks: _Marks) -> None:
        self._marks[member] = marks
        self._filters_of.clear()
        for name in marks.filters:
            self._members.setdefault(name, {})[member] = None
            self._index.add(name, name)

    def _tallies_with(self, filters: Filters) -> list[_SharedTally]:
        keys = {key: None for name in filters for key in self._tallies_of.get(name, ())}
        return [self._tallies[key] for key in keys]

    def _save(self, tally: _SharedTally) -> None:
        self._note(_note_of(tally.filters), msgpack.encode(tally))

    def save(self) -> None:
        """Store the exact figures. Call it before the newest copies can go, since their numbers count them."""
        if self._open is not None:
            self._open.open_from = None
            self._save(self._open)
            self._open = None

    # Members

    def begin(self, member: PeerId, filters: Collection[str]) -> None:
        """Count the following messages of these filters for a member."""
        self.save()
        names = tuple(sorted(filters))
        starts = {each.filters: (each.count, each.size_bytes) for each in self._tallies_with(names)}
        self._add(member, marks := _Marks(names, starts))
        self._note(_MARKS_NOTE + member, msgpack.encode(marks))

    def end(self, member: PeerId) -> dict[str, int]:
        """Forget a member's absence, and return how many messages it has missed, by a topic of each tally."""
        missed, marks = self.counts(member), self._marks.pop(member)
        self.save()
        self._filters_of.clear()
        self._note(_MARKS_NOTE + member, None)
        for name in marks.filters:
            del self._members[name][member]
            if not self._members[name]:
                del self._members[name]
                self._index.remove(name, name)
        for tally in self._tallies_with(marks.filters):
            if not self.still_read(tally.filters):
                self._remove_tally(tally.filters)
        return missed

    def _remove_tally(self, filters: Filters) -> None:
        del self._tallies[filters]
        self._note(_note_of(filters), None)
        for name in filters:
            del self._tallies_of[name][filters]
            if not self._tallies_of[name]:
                del self._tallies_of[name]

    def still_read(self, filters: Filters) -> Filters:
        """Return those of some filters that an absent member has."""
        return tuple(each for each in filters if each in self._members)

    def longest_absent(self, topic: str) -> list[PeerId]:
        """Return, for each filter that matches a topic, the member whose absence began first."""
        return [next(iter(self._members[each])) for each in self.filters_of(topic)]

    # Messages

    def filters_of(self, topic: str) -> Filters:
        """Return the absent members' filters that match a topic."""
        if (filters := self._filters_of.get(topic)) is None:
            if len(self._filters_of) >= _CACHED_TOPICS_MAX:
                self._filters_of.clear()
            filters = self._filters_of[topic] = tuple(sorted(self._index.overlapping([topic])))
        return filters

    def count(self, topic: str, size_bytes: int, number: int | None) -> None:
        """Count a new message for all absent readers of a topic. ``size_bytes`` is 0 if no copy is kept.

        ``number`` is that of its copy, if that is sure to be stored, and to last until the next `save`.
        """
        filters = self.filters_of(topic)
        tally = self._tallies.get(filters) or (self._add_tally(_SharedTally(filters, topic)) if filters else None)
        continues = number is not None and tally is not None and tally.open_from == number
        if not continues:
            self.save()
        if tally is not None:
            tally.topic, tally.count, tally.size_bytes = topic, tally.count + 1, tally.size_bytes + size_bytes
            if number is not None:
                self._open, tally.open_from = tally, number + 1
            if not continues:
                self._save(tally)

    def backlogs(self) -> dict[PeerId, int]:
        """Return the size of the copies that are kept for each member."""
        return {
            member: sum(
                each.size_bytes - max(each.removed_bytes, marks.starts.get(each.filters, (0, 0))[1])
                for each in self._tallies_with(marks.filters)
            )
            for member, marks in self._marks.items()
        }

    def counts(self, member: PeerId) -> dict[str, int]:
        """Return how many messages a member has missed so far, by a topic of each tally. Some may have given way."""
        marks, missed = self._marks[member], dict[str, int]()
        for tally in self._tallies_with(marks.filters):
            if count := tally.count - marks.starts.get(tally.filters, (0, 0))[0]:
                missed[tally.topic] = missed.get(tally.topic, 0) + count
        return missed

    def next_to_give_way(self) -> Filters | None:
        """Return the tally whose oldest copy only the members with the largest backlogs need; None if all are empty."""
        backlogs = self.backlogs()

        def smallest_harmed(tally: _SharedTally) -> tuple[float, int]:
            readers = (member for name in tally.filters for member in self._members.get(name, ()))
            harmed = (
                backlogs[each]
                for each in readers
                if self._marks[each].starts.get(tally.filters, (0, 0))[1] <= tally.removed_bytes
            )
            return min(harmed, default=float("inf")), tally.size_bytes - tally.removed_bytes

        kept = [each for each in self._tallies.values() if each.size_bytes > each.removed_bytes]
        return max(kept, key=smallest_harmed).filters if kept else None

    def gave_way(self, filters: Filters, size_bytes: int) -> None:
        """Record that so much of a tally's oldest copies has gone. 0 says that none is left."""
        if (tally := self._tallies.get(filters)) is not None:
            tally.removed_bytes = min(tally.size_bytes, tally.removed_bytes + (size_bytes or tally.size_bytes))
            self._save(tally)
