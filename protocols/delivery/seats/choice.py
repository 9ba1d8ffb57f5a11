"""Which seat a new subscription takes. Pure."""

from typing import Final, Generic

from msgspec import Struct

from dep2p.protocols.delivery.seats.parts import C, FilterLog, Seat, SeatOwner, SeatState

_OVERLAP_MAX_S: Final = 60.0


class SeatChoice(Struct, Generic[C], frozen=True):
    """At most one field is set. With none, the subscription begins at the end of the log."""

    among: list[Seat[C]] = []
    """It takes one of these, and nothing tells which is its own."""
    copied: Seat[C] | None = None
    replaced: Seat[C] | None = None
    """Its program has ended this one on purpose."""


def choose_seat(log: FilterLog[C], owner: SeatOwner) -> SeatChoice[C]:
    """Prefer the seats of this run: a program that subscribes twice must not take the messages of another."""
    left = [each for each in log.seats if each.state is SeatState.LEFT and each.owner.name == owner.name]
    if owner.process and (cut := [each for each in left if each.owner == owner and each.is_cut]):
        return SeatChoice(among=cut)
    for each in left:
        if each.owner == owner:
            return SeatChoice(replaced=each)
    if owner.process and (restarted := [each for each in left if each.owner.process]):
        return SeatChoice(among=_most_alike(restarted, owner))
    returning = [each for each in log.seats if each.state is SeatState.RETURNING]
    of_process = [each for each in returning if each.owner == owner]
    of_name = [each for each in returning if each.owner.name == owner.name]
    nameless = [each for each in returning if not each.owner.name]
    for candidates in (of_process, of_name, nameless):
        if candidates:
            return SeatChoice(among=_most_alike(candidates, owner))
    # The script may have been renamed. The seat stays, in case it was not.
    others = [each for each in returning if owner.name not in each.copied_for]
    return SeatChoice(copied=max(others, key=lambda each: each.count + each.gap, default=None))


def _most_alike(seats: list[Seat[C]], owner: SeatOwner) -> list[Seat[C]]:
    """A deploy may change a program's arguments or directory, so they only choose among the seats of one script."""
    most = max(each.owner.likeness(owner) for each in seats)
    return [each for each in seats if each.owner.likeness(owner) == most]


def make_equal(twins: list[Seat[C]]) -> None:
    """Leave seats that cannot be told apart what they share, and give each the largest gap."""
    most = max(each.count + each.gap for each in twins)
    shared = twins[0].position
    for each in twins[1:]:
        for numbers in each.position.finished():
            shared.finish(numbers)
    for each in twins:
        each.position = shared.until(each.log.end)
        each.gap = most - each.count
        assert each.gap >= 0


def successor_of(seat: Seat[C]) -> Seat[C] | None:
    """Return the seat of a later process of the same program, if that has subscribed before this one ended."""
    for each in reversed(seat.log.seats) if seat.owner.process else ():
        if each is seat:
            break
        if each.state is SeatState.TAKEN and each.owner.name == seat.owner.name and each.owner != seat.owner:
            return each
    return None


def has_replaced(successor: Seat[C], seat: Seat[C], now_s: float) -> bool:
    """Whether two processes have only overlapped, and not run side by side as the workers of one server do.

    A worker may come back, so its seat must stay. In doubt it does, which risks repeats instead of a loss.
    """
    overlap_s = now_s - successor.began_s
    return overlap_s < _OVERLAP_MAX_S and overlap_s < successor.began_s - seat.began_s
