"""Gives a new subscription its seat, with the backlog of the vacant seats that it succeeds. Pure.

`choose_seat` finds those seats, and this file moves their backlogs. Invariant: seats that cannot be told apart all get
the union of their backlogs. Whichever of them a later subscription takes, it may repeat a message, but misses none.
"""

import math

from dep2p.protocols.delivery.seats.choice import choose_seat
from dep2p.protocols.delivery.seats.parts import AlikeSeats, FilterLog, Seat, SeatOwner
from dep2p.protocols.delivery.seats.position import SeatPosition
from dep2p.protocols.delivery.seats.states import SeatEvent, SeatState
from dep2p.protocols.delivery.seats.table import SeatTable


def take_seat[C](table: SeatTable[C], name: str, owner: SeatOwner, serial: int = 0) -> Seat[C]:
    """Create the seat of a subscription to the filter ``name``.

    One that reconnects gets the backlog that it had under its ``serial``, and any other what `choose_seat` finds.
    """
    log = table.ensure_log(name)
    own = log.by_serial.get((owner.process, serial))
    if own is not None and own.owner == owner and own.awaits_reconnection:
        return _reconnect(table, own)
    choice = choose_seat(log, owner)
    earlier = [seat for each in choice.among or choice.copied for seat in each.alike.distinct()]
    seat = _seat_after(table, log, earlier, owner, serial)
    seat.began_s = min((each.began_s for each in choice.among), default=math.inf)
    seat.is_heir = bool(choice.copied) or any(each.is_heir for each in choice.among)
    for each in choice.among:
        if not each.alike.is_level or (each.position, each.gap) != (seat.position, seat.gap):
            _level(each.alike, seat.position, seat.gap)
    if _may_be_last_heir(choice.copied, owner):
        for each in choice.copied:
            each.alike.copied_for.add(owner.name)
    else:
        seat.began_s = -math.inf  # so it reads in the place of none of them
    _use_up_one(table, choice.among, owner)
    if choice.replaced is not None:
        table.drop(choice.replaced)
    return seat


def _may_be_last_heir[C](copied: list[Seat[C]], heir: SeatOwner) -> bool:
    """Count a new command among the heirs of its namesakes, and return whether each of these can now have one.

    Two ``main.py`` may be deployed to new directories together. The first one back must not end the wait for the other.
    """
    waiting = [each for each in copied if each.owner.name == heir.name and heir.name not in each.alike.copied_for]
    for each in waiting:
        each.alike.heirs.add(heir.command)
    return len({one for each in waiting for one in each.alike.heirs}) >= len({each.owner.command for each in waiting})


def _reconnect[C](table: SeatTable[C], own: Seat[C]) -> Seat[C]:
    seat = _seat_after(table, own.log, [own], own.owner, own.serial)
    seat.buffered_end, seat.began_s, seat.is_heir = own.buffered_end, own.began_s, own.is_heir
    if (heir := own.lent_to) is not None and heir != own.owner:
        # The borrower was not this process's successor after all, so it counts as that of another, if there is one.
        among = choose_seat(own.log, heir).among
        _use_up_one(table, [each for each in among if each.state is SeatState.RETURNING], heir)
    table.drop(own)
    return seat


def _seat_after[C](
    table: SeatTable[C], log: FilterLog[C], earlier: list[Seat[C]], owner: SeatOwner, serial: int
) -> Seat[C]:
    """Create a seat that has the union of the ``earlier`` seats' backlogs, and their largest gap."""
    position = SeatPosition.at(log.end)
    for each in earlier:
        position.include(each.position)
    if len(earlier) > 1:
        for message in table.open_messages.values():  # one that its author has resent has a later offset in later seats
            offsets = [offset for its, offset in message.places if its is log and position.owes(offset)]
            for again in offsets[1:]:
                position.finish(range(again, again + 1))
    seat = Seat(log, owner, position, max((each.gap for each in earlier), default=0), SeatState.TAKEN, serial)
    seat.began_era = min((each.began_era for each in earlier), default=math.inf)
    seat.ended_era = math.inf
    seat.deploy_until_s = max((each.deploy_until_s for each in earlier), default=-math.inf)
    seat.was_told = any(each.was_told for each in earlier)
    log.is_passed_by = False
    table.disk.log_changed(log)
    return seat


def _use_up_one[C](table: SeatTable[C], among: list[Seat[C]], heir: SeatOwner) -> None:
    """Make the oldest of these seats unavailable to further heirs: lend it if its own may reconnect, or else drop it.

    A seat whose link broke while the node ran goes to another process for good. That is every killed program's
    restart, which would otherwise store all its messages for a minute.
    """
    if (seat := min(among, key=lambda each: each.until_s, default=None)) is None:
        return
    if seat.awaits_reconnection and (seat.state is SeatState.RETURNING or seat.owner == heir):
        seat.apply(SeatEvent.LEND)
        seat.lent_to = heir
    else:
        table.drop(seat)


def _level[C](alike: AlikeSeats[C], position: SeatPosition, gap: int) -> None:
    began = min(each.began_era for each in alike.seats)
    for each in alike.seats:
        each.position, each.gap, each.began_era = position.until(each.log.end), gap, began
    alike.is_level = True


def abandoned_loans[C](table: SeatTable[C], name: str) -> list[Seat[C]]:
    """Return the seats of a filter that were lent to other processes, if it has only lent seats left.

    After a reboot their own process never comes back, and publishers would wait for it in vain.
    """
    log = table.logs.get(name)
    if log is None or log.alike(SeatState.TAKEN, SeatState.CLOSING, SeatState.LEFT, SeatState.RETURNING):
        return []
    lent = (seat for each in log.alike(SeatState.LENT) for seat in each.seats)
    return [each for each in lent if each.lent_to is None or each.lent_to.process != each.owner.process]
