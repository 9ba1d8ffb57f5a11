"""Decides which messages and seats the next commit stores. Pure.

An unsettled message needs no disk here, since its author resends it after a crash. So a lone program that keeps up
causes no write. A message becomes *due* when it is settled while some seat is still owed it.

Invariants, after `SeatDisk.take_changes`:

1. Every settled message that is pending for a seat is below its log's ``stored_end``. So a restart finds the message,
   or else its offset, which becomes a gap.
2. A message is stored in all its logs or in none. So when a program finishes a message from disk, no other seat has
   missed it.
"""

from collections.abc import Mapping
from functools import partial
from itertools import repeat, takewhile
from operator import attrgetter

from dep2p.protocols.delivery.outcome_codes import SUCCESS
from dep2p.protocols.delivery.outcome_words import rejection_number
from dep2p.protocols.delivery.seats.parts import (
    FilterLog,
    OpenMessage,
    Seat,
    SeatChanges,
    SeatEntry,
    StoredLog,
    StoredOpenMessage,
    StoredSeat,
)
from dep2p.protocols.delivery.seats.position import SeatPosition
from dep2p.protocols.delivery.seats.states import SeatState


class SeatDisk[C]:
    """Collects what has changed in a `SeatTable`, whose ``logs`` and ``open`` it reads."""

    def __init__(self, logs: Mapping[str, FilterLog[C]], open_messages: Mapping[bytes, OpenMessage[C]]) -> None:
        self._logs = logs
        self._open = open_messages
        self._changed_logs: dict[FilterLog[C], None] = {}
        self._changed_open: dict[bytes, None] = {}

    def log_changed(self, log: FilterLog[C]) -> None:
        """Have the next commit store a log's seats."""
        self._changed_logs[log] = None

    def message_changed(self, message_id: bytes) -> None:
        """Have the next commit store an `OpenMessage`, or delete one that is closed."""
        self._changed_open[message_id] = None

    def store_soon(self, log: FilterLog[C], offset: int) -> None:
        """Have the next commit store the message at this offset, if a seat is still owed it then."""
        log.due.append(offset)
        self._changed_logs[log] = None

    @property
    def has_changes(self) -> bool:
        """Whether `take_changes` must be part of the next commit."""
        return bool(self._changed_logs or self._changed_open)

    def take_changes(self) -> SeatChanges[C]:
        """Return and reset the changes for the next commit. Each log is stored up to its last settled message that is
        still pending for a seat."""
        changes = self._due_messages()
        for log in self._changed_logs:
            seats = log.seats if log.removed_end < log.stored_end else ()
            first = min([log.stored_end, *(each.position.first for each in seats)])
            if first > log.removed_end:
                changes.removed_ends[log.key] = log.removed_end = first
            if self._logs.get(log.filter, log) is log:  # a new log of the same filter stores itself
                changes.logs[log.filter] = _stored_log(log, is_empty=first == log.stored_end) if log.seats else None
        for message_id in self._changed_open:
            message = self._open.get(message_id)
            changes.open[message_id] = _stored_message(message) if message and message.is_stored else None
        self._changed_logs = {}
        self._changed_open = {}
        return changes

    def take_added(self) -> list[tuple[FilterLog[C], int, SeatEntry[C]]]:
        """Do as `take_changes` for a node without a disk: return only the messages, and build no stored seats."""
        added = self._due_messages().added
        self._changed_logs = {}
        self._changed_open = {}
        return added

    def _due_messages(self) -> SeatChanges[C]:
        changes = SeatChanges[C]()
        while due := [each for each in self._changed_logs if each.due]:  # one log makes others due
            for log in due:
                self._store_due(log, changes)
        return changes

    def _store_due(self, log: FilterLog[C], changes: SeatChanges[C]) -> None:
        """Add the messages at the offsets ``log.due`` to ``changes``, together with all earlier unstored messages.

        Otherwise a restart would deliver the stored messages before the earlier messages that their authors resend.
        """
        start = log.stored_end
        log.stored_end = max([start, *(offset + 1 for offset in log.due if offset in log.memory)])
        log.due = []
        unstored = takewhile(lambda offset: offset >= start, reversed(log.memory))
        for offset in sorted(each for each in unstored if each < log.stored_end):
            entry = log.memory[offset]
            changes.added.append((log, offset, entry))
            if (message := self._open.get(entry.id)) is not None:
                message.is_stored = True
                self._changed_open[entry.id] = None
                for other, its_offset in message.places:
                    if its_offset >= other.stored_end:
                        self.store_soon(other, its_offset)

    def check(self) -> None:
        """Assert the invariants of this module's docstring, unless changes wait for a commit."""
        for message in () if self.has_changes else self._open.values():
            for log, offset in message.places:
                must_be_stored = message.is_stored or message.outcome is not None
                assert not (must_be_stored and offset >= log.stored_end and log.is_owed(offset))


def _stored_log[C](log: FilterLog[C], *, is_empty: bool) -> StoredLog:
    """Return a log's stored form. Without stored messages it has no offsets, so that reading on needs no write."""
    if is_empty and not (log.by_state[SeatState.RESTING] or any(map(attrgetter("gap"), log.seats))):
        # The usual case is built without a loop over the seats, of which a gateway has thousands.
        idle: list[StoredSeat] = []
        for each in sorted(log.alike(*SeatState), key=lambda each: each.first.rank):
            stored = partial(StoredSeat, each.first.owner, SeatPosition.at(0), 0)
            idle += map(stored, map(attrgetter("serial"), each.seats), repeat(each.first.state is SeatState.LENT))
        return StoredLog(idle)
    end = 0 if is_empty else log.stored_end
    return StoredLog([_stored_seat(each, end) for each in log.seats], "" if is_empty else log.key, end)


def _stored_seat[C](seat: Seat[C], end: int) -> StoredSeat:
    is_lent = seat.state is SeatState.LENT
    buffered_end = min(end, max(seat.buffered_end, seat.given_end)) if seat.given_end else 0
    rest = seat.rests_since_s, seat.was_brief and seat.state is SeatState.RESTING, seat.was_told
    return StoredSeat(seat.owner, seat.position.until(end), seat.gap, seat.serial, is_lent, buffered_end, *rest)


def _stored_message[C](message: OpenMessage[C]) -> StoredOpenMessage:
    places = [(log.key, offset) for log, offset in message.places if offset < log.stored_end]
    if (outcome := message.outcome) is None:
        return StoredOpenMessage(message.deadline_s, places, None)
    code = None if outcome == SUCCESS else rejection_number(outcome)
    return StoredOpenMessage(message.deadline_s, places, outcome.text, code)
