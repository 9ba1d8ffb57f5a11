"""Notices a second running node with this node's identity (docs/spec/realm.md §4.8). Pure.

A record of ours that we did not issue proves little: an earlier run leaves such records, and so does a restore from a
backup. So each run marks its records with a random id, and a node that overtakes a record names that record's run.
An earlier run cannot know the id of this one. A record that names it comes from a node that runs at the same time.
"""

from typing import Final

from dep2p.protocols.realm.member_record import MemberRecord
from dep2p.types import PeerId, Rng

CLONED_FEATURE: Final = "cloned"
"""In the record of a node that knows of a clone, so that its neighbours can report it too."""
QUIET_S: Final = 120.0
"""Seconds without a record of the clone after which it counts as gone."""
_RUN: Final = "run="
_AFTER: Final = "after="
_RUN_BYTES: Final = 8


def run_of(record: MemberRecord) -> str:
    """Return the id of the run that issued a record; "" for release 0.2.0."""
    return next((each.removeprefix(_RUN) for each in record.features if each.startswith(_RUN)), "")[: 2 * _RUN_BYTES]


class CloneWatch:
    """The marks in this node's records, and the verdict on records of its identity that it did not issue."""

    def __init__(self, rng: Rng) -> None:
        self.clone: MemberRecord | None = None
        """The last record of the other node, while it counts as running."""
        self._rng = rng
        self._run = rng.randbytes(_RUN_BYTES).hex()
        self._after = ""
        self._seen_at = float("-inf")

    def features(self) -> tuple[str, ...]:
        """Return the marks for the next record."""
        after = (_AFTER + self._after,) if self._after else ()
        return (_RUN + self._run, *after, *(() if self.clone is None else (CLONED_FEATURE,)))

    def seen(self, record: MemberRecord, now: float) -> None:
        """Judge a record that is ahead of ours."""
        run = run_of(record)
        if self.clone is not None or _AFTER + self._run in record.features:
            self.clone = record
        if run == self._run:
            # A snapshot of a running machine was resumed. If the original runs too, it finds its id in our answer.
            self._run = self._rng.randbytes(_RUN_BYTES).hex()
        self._after, self._seen_at = run, now

    def next_deadline(self) -> float | None:
        """When the clone counts as gone."""
        return None if self.clone is None else self._seen_at + QUIET_S

    def expire(self, now: float) -> None:
        """Forget a clone that has been quiet."""
        if now >= self._seen_at + QUIET_S:
            self.clone = None


class CloneReports:
    """The members whose records say that they have a clone. The clone's own records may not say so."""

    def __init__(self) -> None:
        self._reports: dict[PeerId, tuple[str, float]] = {}
        """The run that has made the last report, and when."""

    def note(self, record: MemberRecord, now: float) -> bool:
        """Take a member's record, and return whether it brings a new report."""
        last = self._reports.get(record.peer)
        if CLONED_FEATURE not in record.features:
            if last is not None and last[0] == run_of(record):
                del self._reports[record.peer]
            return False
        is_new = record.peer not in self.members(now)
        self._reports[record.peer] = (run_of(record), now)
        return is_new

    def members(self, now: float) -> list[PeerId]:
        """Return the members that have a clone."""
        self._reports = {peer: last for peer, last in self._reports.items() if now - last[1] < QUIET_S}
        return list(self._reports)
