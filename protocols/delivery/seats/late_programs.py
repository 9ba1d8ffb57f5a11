"""Remembers what programs have missed whose seats are gone, so that one that returns late is told. Pure."""

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from dep2p.base.topic_patterns import matches
from dep2p.protocols.delivery.seats.parts import SeatOwner

_KEPT_MAX: Final = 256
"""The most entries of each kind. A program that was removed never comes for its gap."""

OverdueGaps = tuple[tuple[str, str], list[int]]


class EndedSeat(Struct, array_like=True, eq=False):
    """What remains of a seat that no process has taken over."""

    filter: str
    owner: SeatOwner
    missed: int
    was_brief: bool = False
    """See `Seat.was_brief`."""
    beside: tuple[str, ...] = ()
    """The `SeatOwner.process` of the other processes of its name that were reading when it ended."""
    was_told: bool = False
    """See `Seat.was_told`."""
    left_s: float = 0.0
    """When a brief run ended, on the `AgeClock`."""


class LatePrograms:
    """The ended seats, and the gaps of the seats that have expired after a restart of the node."""

    def __init__(self, ended: Iterable[EndedSeat] = (), overdue: Iterable[OverdueGaps] = ()) -> None:
        self.ended: dict[EndedSeat, None] = {}
        """The oldest first."""
        self._by_filter: dict[str, list[EndedSeat]] = {}
        self._overdue = dict(overdue)
        """The gap of each seat, by its filter and its program's name or command."""
        for each in ended:
            self.add(each)
        self.has_changed: bool = False
        """Whether an entry has come or gone. The owner resets it when it stores them."""

    # Seats that have ended

    def add(self, seat: EndedSeat) -> None:
        """Remember a seat. The subscriptions of one process share an entry, so a gateway does not push out the rest."""
        if same := next((each for each in self._by_filter.get(seat.filter, ()) if each.owner == seat.owner), None):
            seat.missed = max(seat.missed, same.missed)
            self._remove(same)
        self.ended[seat], self.has_changed = None, True
        self._by_filter.setdefault(seat.filter, []).append(seat)
        if len(self.ended) > _KEPT_MAX:
            self._remove(next(iter(self.ended)))

    def _remove(self, seat: EndedSeat) -> None:
        self.has_changed = True
        del self.ended[seat]
        self._by_filter[seat.filter].remove(seat)
        if not self._by_filter[seat.filter]:
            del self._by_filter[seat.filter]

    def count_passed(self, name: str) -> None:
        """Count a message that the other subscriptions to this topic or pattern get."""
        for each in self._by_filter.get(name, ()):
            each.missed += 1

    def count_rejected(self, topic: str) -> bool:
        """Count a message that no subscription gets. Returns whether a service of its topic has ended."""
        found = [each for each in self.ended if not each.was_brief and matches(each.filter, topic)]
        for each in found:
            each.missed += 1
        return bool(found)

    def take_ended(self, name: str, owner: SeatOwner, *, is_alone: bool) -> EndedSeat | None:
        """Remove and return the seat that a new subscription would have resumed.

        ``is_alone``: no other process of its name reads, so a changed command is a deploy, and not another worker.
        """
        seats = self._by_filter.get(name, []) if owner.hands_over else []
        named = [each for each in seats if each.owner.name == owner.name and each.owner.hands_over]
        if own := next((each for each in named if each.owner == owner), None):
            self._remove(own)
            return own if owner.keep_seat else None  # a process that subscribes again begins anew
        named = [each for each in named if owner.process not in each.beside]
        of_command = [each for each in named if each.owner.command == owner.command]
        if (found := next(iter(of_command or (named if is_alone else [])), None)) is not None:
            self._remove(found)
        return found

    # Seats from before a restart of the node

    def add_overdue(self, name: str, program: str, gap: int) -> None:
        """Remember the gap of a seat whose program has not come back with its node."""
        self._overdue.setdefault((name, program), []).append(gap)
        self.has_changed = True

    def take_overdue(self, name: str, owner: SeatOwner) -> int:
        """Return the largest gap that may be this program's, and forget the smallest."""
        found = (self._overdue.get((name, program)) for program in (owner.command, owner.name, ""))
        gaps = next(filter(None, found), None)
        if not gaps or owner.is_script:
            return 0
        largest = max(gaps)
        gaps.remove(min(gaps))
        self.has_changed = True
        return largest

    def trim_overdue(self) -> list[OverdueGaps]:
        """Forget the oldest of too many gaps, and return the others in their stored form."""
        listed = [each for each in self._overdue.items() if each[1]][-_KEPT_MAX:]
        self._overdue = dict(listed)
        return listed
