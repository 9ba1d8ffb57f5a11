"""How far a subscriber has read, in a form that holds for the log of every capturing member. Pure.

Capturing members store the same messages under different numbers and in different orders. So a position has a cursor
for each log, and a *mark* for each author: the highest seqno that it has passed. Below the mark it lists the *holes*:
the seqnos that may belong to messages which it has not had. In another log, all else below the mark is a duplicate.

A log has each message once, so a reader that stays with one log does not depend on the holes, whose number is limited.
Where holes were forgotten, a duplicate is in *doubt* unless repair, the list of recent messages or a fingerprint
confirms it.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from dep2p.protocols.capture.chains import ChainPlace, ReadChains

MARKS_MAX: Final = 16_384
"""Marks of a position, so that it fits into a message. An author has one for reliable messages and one for others."""
_CURSORS_MAX: Final = 64
_READ_ELSEWHERE_MAX: Final = 16
RUN_SEQNOS: Final = 1_000_000
"""A seqno that is lower by less than this is from the same run of its author. Runs start at the clock's nanoseconds."""
_GAPS_MAX: Final = 4
"""Looking into a gap costs a request."""
_HOLES_MAX: Final = 32
_AUTHORS_WITH_HOLES_MAX: Final = 256
_HASH_BYTES: Final = 4
_RECENT_BYTES: Final = 32_768 * _HASH_BYTES
_SAVED_RECENT_BYTES: Final = 1_024 * _HASH_BYTES
OUT_OF_TURN: Final = -1
"""In place of a number in the log, for a message that is read ahead of the cursor."""

Mark = tuple[int, int, bool, int]
"""A seqno, the log in which it was seen, whether the author's earlier messages were read, too, and the highest seqno
that was not read at that log's cursor."""


class Hole(NamedTuple):
    """The seqnos above ``low``, up to ``high``."""

    low: int
    high: int
    is_reported: bool


class Holes(Struct, array_like=True):
    """The holes of one author, in rising order."""

    has_all_runs: bool
    """Whether every hole between two of its runs is listed."""
    listed: list[Hole]
    forgotten_until: int = 0
    """Holes up to this seqno may be missing from the list."""


class Step(Struct, frozen=True, gc=False):
    """The reading of a log up to a number."""

    log: int
    seq: int
    author: bytes = b""
    """The key of the mark of the message there; empty for none."""
    seqno: int = 0
    previous: int = 0
    """Above 0: the subscription gets no message of the author between this seqno and the message."""
    is_repaired: bool = False
    """Whether the log got the message from another copy."""
    follows_gap: bool = False
    """Whether the program was told of a gap before the message."""
    live_since_s: float = 0.0
    """Above 0: the last values are complete, as of this Unix time."""
    run: int = 0
    """Above 0: the log was opened, in this run of its member."""
    is_restored: bool = False
    """Whether the log has lost messages that were read, and may store them again."""
    is_repeat: bool = False
    is_doubtful: bool = False
    """Whether the repeat may be in a forgotten hole."""
    ends_doubt: bool = False
    """Whether the program was told that a message may have been skipped."""
    covered: dict[int, int] | None = None
    """At the end of a log: how far it includes other logs; see `Position.covered`."""
    left_out: dict[int, int] | None = None
    """With ``covered``: see `Page.left_out`."""
    is_upgrading: bool | None = None
    """The new value of `Position.is_upgrading`."""
    place: ChainPlace | None = None
    """None for a plain message, and for one of release 0.5.0 or earlier."""
    is_removed: bool = False
    """Whether a gap has counted a message that retention has removed."""
    passed: Sequence[bytes] = ()
    """For the end of a `StepRun`: the hashes of the new messages between ``previous`` and this one."""


def _hash_of(author: bytes, seqno: int) -> bytes:
    return blake2b(author + seqno.to_bytes(8), digest_size=8).digest()


class StepRun:
    """New messages that follow the one of a step in its chain, without a gap. One step can pass any number of them."""

    def __init__(self, before: Step, seqs: Sequence[int], seqnos: Sequence[int]) -> None:
        self._before = before
        self._seqs = seqs
        self._seqnos = seqnos
        self._hashes = [_hash_of(before.author, each) for each in seqnos]

    def step(self, start: int, end: int) -> Step:
        """Return the step over the messages from index ``start`` up to, but without, ``end``."""
        before, seqno = self._before, self._seqnos[end - 1]
        assert before.place is not None
        previous = self._seqnos[start - 1] if start else before.seqno
        index = before.place.index + end
        place = replace(before.place, seqno=seqno, index=index, previous=previous, may_pass_previous=False)
        passed = self._hashes[start : end - 1]
        return Step(before.log, self._seqs[end - 1], before.author, seqno, previous, place=place, passed=passed)


class Position(Struct):
    """The position of one subscription."""

    since_s: float = 0.0
    """The Unix time at which it begins in a log without a cursor; 0: at the log's start."""
    wants_last: bool = False
    """Whether it is still reading the last values."""
    log: int = 0
    """The log that it read last."""
    cursors: dict[int, int] = {}
    marks: dict[bytes, Mark] = {}
    runs: dict[int, int] = {}
    """For each cursor, the run of the member in which it was last valid."""
    holes: dict[bytes, Holes] = {}
    fingerprint: int = 0
    """The sum of the hashes of the different messages that it has passed."""
    fingerprints: dict[int, int] = {}
    """The same of all messages at each cursor. If the two are equal, that log has shown nothing unread."""
    covered: dict[int, int] = {}
    """By the run of another log: the number up to which repair has brought its messages to a log that was read."""
    doubted: set[int] = set()
    """The logs with repeats that are neither confirmed nor reported."""
    recent: bytearray = bytearray()
    """Short hashes of the latest messages that it has passed. They bridge the time since the last round of repair."""
    is_upgrading: bool = False
    """Whether dep2p 0.3 saved it or served a log, and repair has not covered all logs since. That release leaves
    nothing to confirm a repeat with, so the marks are trusted."""
    holder: str = ""
    """The member that last read under the durable name; empty if that is not known."""
    chains: ReadChains = field(default_factory=ReadChains)
    read_elsewhere: dict[int, tuple[int, int]] = {}
    """By the run of another log: two numbers between which it has only messages that were passed in a copy of it."""
    fruitless_runs: int = 0
    """How many subscriptions in a row, with a running one, have finished no message although one was waiting. A
    subscription counts itself when it starts, since it may crash before it can save again."""

    def __post_init__(self) -> None:
        if self.marks and not (self.runs or self.fingerprint):
            self.is_upgrading = True

    def for_saving(self) -> "Position":
        """Return a shallow copy with fewer recent messages, or with none if the holes tell as much."""
        is_needed = len(self.holes) < len(self.marks) or any(
            each.forgotten_until or len(each.listed) > 1 for each in self.holes.values()
        )
        return replace(self, recent=self.recent[-_SAVED_RECENT_BYTES:] if is_needed else bytearray())

    def covered_in(self, run_ends: dict[int, int]) -> int:
        """Return how far a log is covered, given the last number that it has kept of each run."""
        return max((min(end, self.covered.get(run, 0)) for run, end in run_ends.items()), default=0)

    def skip_from(self, cursor: int, run_ends: dict[int, int]) -> int:
        """Return how far a cursor can move without passing an unread message.

        ``run_ends`` has the last number that the log has kept of each run. After a restore, it uses the later numbers
        again for other messages, so what is known of a run holds only up to there.
        """
        known = [(low, min(high, run_ends[run])) for run, (low, high) in self.read_elsewhere.items() if run in run_ends]
        if any(cursor < low for low, _ in known):
            return cursor
        return max([cursor, *(high for _, high in known)])

    def may_have_forgotten(self, step: Step) -> bool:
        """Return whether a message that looks like a repeat may be unread."""
        covered = self.covered.get(self.runs.get(step.log, 0), 0)
        if step.seq <= covered or (self.is_upgrading and not covered):
            return False
        holes = self.holes.get(step.author)
        is_forgotten = self.marks[step.author][2] if holes is None else step.seqno <= holes.forgotten_until
        return is_forgotten and (
            step.log in self.doubted or self.recent.rfind(_hash_of(step.author, step.seqno)[:_HASH_BYTES]) < 0
        )

    def hole_at(self, author: bytes, seqno: int) -> Hole | None:
        """Return the hole that includes a seqno."""
        holes = self.holes.get(author)
        return None if holes is None else next((each for each in holes.listed if each.low < seqno <= each.high), None)

    def unread_before(self, log: int, author: bytes, seqno: int, searched_until: int) -> list[tuple[int, int]]:
        """Return the starts and ends of where an author's earlier messages may be: in its gaps, and ahead.

        Reading out of turn makes a repeat of all below it that is in no listed hole. So the last range spans every gap
        that was never searched, even a forgotten one. Of the other gaps, only the last are searched again.
        """
        holes, mark = self.holes.get(author), self.marks.get(author)
        if holes is None or mark is None:
            return [(mark[0] + 1 if mark else 0, seqno)]
        gaps = [each for each in holes.listed if each.low + 1 < seqno]
        settled = max(mark[3], searched_until) if mark[1] == log else mark[0]
        after = mark[0]
        if unsearched := [each for each in gaps if each.high > settled]:
            after = unsearched[0].low
            if holes.forgotten_until > settled:
                after = min(after, settled)
        may_be_on_way = self.chains.is_mixed(author)
        expected = [each for each in gaps if each.is_reported or may_be_on_way]
        earlier = [(each.low + 1, each.high + 1) for each in expected if each.high <= after]
        return [*earlier[-_GAPS_MAX:], (after + 1, seqno)]

    def is_repeat(self, log: int, author: bytes, seqno: int, is_repaired: bool = False) -> bool:
        """Return whether a message was passed in another log, or out of turn."""
        mark = self.marks.get(author)
        if mark is None or seqno > (mark[3] if mark[1] == log else mark[0]) or self.hole_at(author, seqno):
            return False
        return mark[1] != log or is_repaired or not self._may_be_new_run(author, mark[3] - seqno)

    def can_skip_after(self, step: Step) -> bool:
        """Return whether the author's next messages, if their seqnos rise, are new and need only the last one's step.

        ``step`` was just taken. This holds among last values, which leave neither holes nor fingerprints.
        """
        seqno, log, _, inherited = self.marks[step.author]
        return self.wants_last and log == step.log and step.seqno == seqno >= inherited

    def _may_be_new_run(self, author: bytes, distance: int) -> bool:
        """An author without its stored state may restart with its clock set back, and must still be heard."""
        holes = self.holes.get(author)
        return distance >= RUN_SEQNOS and (holes is None or not holes.has_all_runs)

    def never_read(self, author: bytes) -> bool:
        """Return whether it began with all history, and has certainly passed no message of an author."""
        return author not in self.marks and not self.since_s and len(self.marks) < MARKS_MAX // 2

    def lacks(self, author: bytes, seqno: int) -> bool:
        """Return whether this message of an author whose messages were all read so far is missing, unreported."""
        mark = self.marks.get(author)
        if mark is None or not mark[2] or seqno == mark[0]:
            return False
        hole = self.hole_at(author, seqno)
        return seqno > mark[0] or (hole is not None and hole.low > 0 and not hole.is_reported)

    def missing_before(self, step: Step, previous: int, *, is_log_whole: bool) -> int:
        """Return how many messages are known to be missing before a reliable one, which follows ``previous``."""
        starts_late = previous > 0 and is_log_whole and self.never_read(step.author)
        lacks_previous = starts_late or self.lacks(step.author, previous)
        if step.place is None:
            return int(lacks_previous)
        return self.chains.missing_before(step.place, lacks_previous=lacks_previous, is_log_whole=is_log_whole)

    def is_late_unreported(self, step: Step) -> bool:
        """Return whether a message is out of its sender's order, and no gap has stood for it."""
        hole = self.hole_at(step.author, step.seqno)
        return hole is not None and not hole.is_reported and (step.place is None or self.chains.is_late(step.place))

    def take(self, step: Step) -> None:
        """Move on."""
        log = step.log
        if step.live_since_s:
            self.since_s, self.wants_last, self.cursors = step.live_since_s, False, {}
        if step.seq != OUT_OF_TURN:
            if log != self.log:
                self.log = log
                self.cursors.pop(log, None)
                if len(self.cursors) >= _CURSORS_MAX:
                    del self.cursors[next(iter(self.cursors))]
            self.cursors[log] = step.seq
        if step.is_removed:
            self.chains.cut(step.author)
        elif step.place is not None and not (step.is_repeat or self.wants_last):
            self.chains.read(step.place)
        if step.author:
            self._pass(step)
            if not self.wants_last:
                self._add_to_fingerprints(step)
        elif step.ends_doubt:
            self.doubted, self.fingerprints[log] = set(), self.fingerprint
        elif step.is_upgrading is not None:
            self.is_upgrading = step.is_upgrading
        elif step.covered:
            others = [each for each in self.covered.items() if each[0] not in step.covered]
            self.covered = dict([*others, *step.covered.items()][-_CURSORS_MAX:])
            self._note_read_elsewhere(step.covered, step.left_out or {})
        elif step.run:
            self.fingerprints = {each: value for each, value in self.fingerprints.items() if each in self.cursors}
            self.runs = {each: run for each, run in self.runs.items() if each in self.cursors} | {log: step.run}
            if step.is_restored:
                self.fingerprints.pop(log, None)
                self.marks = {author: (mark[0], 0, mark[2], mark[0]) for author, mark in self.marks.items()}

    def _note_read_elsewhere(self, covered: dict[int, int], left_out: dict[int, int]) -> None:
        known = self.read_elsewhere
        for run, end in covered.items():
            if run in left_out:
                low, high = known.pop(run, (0, 0))  # a copy that restarts may forget what it has left out
                known[run] = max(low, left_out[run]), max(high, end)
        self.read_elsewhere = dict(list(known.items())[-_READ_ELSEWHERE_MAX:])

    def may_extend(self, step: Step) -> bool:
        """Return whether the seqnos right above a step that was just taken are new, and `extend` may pass them."""
        seqno, log, is_read, inherited = self.marks[step.author]
        return is_read and log == step.log and step.seqno == seqno >= inherited

    def may_run_after(self, step: Step) -> bool:
        """Return whether a `StepRun` may follow a step that was just taken."""
        place = step.place
        if place is None or not place.index or step.seq == OUT_OF_TURN or self.doubted:
            return False
        return self.may_extend(step) and not (self.chains.is_late(place) or self.chains.is_cut(place))

    def extend(self, step: Step, count: int) -> None:
        """Pass the next ``count`` seqnos of a step's author at once. The cursor and the chains stay."""
        seqno, log, is_read, inherited = self.marks[step.author]
        self.marks[step.author] = (seqno + count, log, is_read, inherited)
        digests = [_hash_of(step.author, each) for each in range(seqno + 1, seqno + count + 1)]
        value = sum(map(int.from_bytes, digests))
        self.fingerprint = (self.fingerprint + value) % 2**64
        self.fingerprints[log] = (self.fingerprints[log] + value) % 2**64
        self.recent += b"".join([each[:_HASH_BYTES] for each in digests])
        del self.recent[:-_RECENT_BYTES]

    def _add_to_fingerprints(self, step: Step) -> None:
        digest = _hash_of(step.author, step.seqno)
        log, value = step.log, int.from_bytes(digest)
        if step.passed:
            value += sum(map(int.from_bytes, step.passed))
            self.recent += b"".join([each[:_HASH_BYTES] for each in step.passed])
        if not step.is_repeat:
            self.fingerprint = (self.fingerprint + value) % 2**64
            self.recent += digest[:_HASH_BYTES]
            del self.recent[:-_RECENT_BYTES]
        if step.seq != OUT_OF_TURN:
            self.fingerprints[log] = (self.fingerprints.get(log, 0) + value) % 2**64
        if self.fingerprints.get(log) == self.fingerprint:
            self.doubted.discard(log)
        elif step.is_doubtful:
            self.doubted.add(log)

    def _pass(self, step: Step) -> None:
        log, seq, author, seqno, previous = step.log, step.seq, step.author, step.seqno, step.previous
        marks, previous = self.marks, previous if 0 < previous < seqno else seqno - 1
        mark = marks.pop(author, None)
        highest, inherited = (0, 0) if mark is None else (mark[0], mark[3] if mark[1] == log else mark[0])
        if mark is None or seqno >= highest:
            is_first = mark is None or not mark[2]
            if (previous > highest or is_first) and not self.wants_last:
                holes = self.holes.get(author) or Holes(mark is None, [], 0 if is_first else highest)
                added = [Hole(highest, previous, step.follows_gap)] if previous > highest else []
                self._keep(author, holes, holes.listed + added)
            mark = (seqno, log, not self.wants_last, inherited)
        elif (hole := self.hole_at(author, seqno)) is not None:
            is_reported, holes = hole.is_reported or step.follows_gap, self.holes[author]
            listed = [*holes.listed, Hole(hole.low, previous, is_reported), Hole(seqno, hole.high, is_reported)]
            self._keep(author, holes, [each for each in listed if each is not hole and each.low < each.high])
        elif mark[1] == log and not step.is_repaired and self._may_be_new_run(author, highest - seqno):
            self.holes.pop(author, None)
            mark = (seqno, log, not self.wants_last, inherited)
        marks[author] = (
            (mark[0], mark[1], mark[2], max(mark[3], seqno)) if seq == OUT_OF_TURN or mark[1] != log else mark
        )
        if len(marks) > MARKS_MAX:
            self.marks = dict(list(marks.items())[MARKS_MAX // 16 :])

    def _keep(self, author: bytes, holes: Holes, listed: list[Hole]) -> None:
        """Set an author's holes. Most narrow ones are only its messages on other topics, so those go first."""
        listed.sort()
        most = _HOLES_MAX if len(self.holes) <= _HOLES_MAX else _HOLES_MAX // 4
        if len(listed) > most:
            newest, kept = most // 4, most // 2
            older = sorted(listed[:-newest], key=lambda each: (each.is_reported, min(each.high - each.low, 16)))
            holes.has_all_runs &= all(each.high - each.low < RUN_SEQNOS for each in older[:-kept])
            holes.forgotten_until = max(holes.forgotten_until, *(each.high for each in older[:-kept]))
            listed = sorted(older[-kept:] + listed[-newest:])
        holes.listed = listed
        self.holes.pop(author, None)
        self.holes[author] = holes
        if len(self.holes) > _AUTHORS_WITH_HOLES_MAX:
            ranked = sorted(self.holes.items(), key=lambda item: any(each.is_reported for each in item[1].listed))
            self.holes = dict(ranked[_AUTHORS_WITH_HOLES_MAX // 4 :])
