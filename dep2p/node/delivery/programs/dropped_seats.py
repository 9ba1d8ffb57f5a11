"""Reports what a subscription has missed because this node dropped an earlier seat, whatever it had guessed about that.

| The earlier seat was | The later subscription | It gets a gap | `dep2p losses` lists its miss |
|---|---|---|---|
| a service's | has its name | always | yes |
| a service's | has a new name, and is a service too | when that seat's time is up | yes |
| a failed, brief run's | has its name | once, if either run lasts `SHUTDOWN_S` | then, or within `DEPLOY_S` |
| a loop's that ended itself | has its name | never, or a script would raise each time | within `DEPLOY_S` |

A short script thus never meets a gap. After `DEPLOY_S`, a service would have missed the messages too, so they are no
result of the guess.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final
from urllib.parse import quote

import trio
from msgspec import msgpack

from dep2p.base.restart_times import DEPLOY_S, RETURN_S, SUBSCRIBE_COMMAND
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.programs.seat_binding import SeatBinding
from dep2p.node.delivery.programs.seat_store import SeatedMessage
from dep2p.protocols.delivery.seats.late_programs import EndedSeat, LatePrograms, OverdueGaps
from dep2p.protocols.delivery.seats.parts import Seat, SeatOwner
from dep2p.protocols.delivery.seats.states import SeatState
from dep2p.protocols.delivery.seats.table import SeatTable

_logger = logging.getLogger("dep2p.delivery")
_OVERDUE_NOTE: Final = "overdue seats"
_ENDED_NOTE: Final = "ended seats"
_EMPTY_LIST: Final = msgpack.encode([])
_BESIDE_MAX: Final = 16
"""The most processes that an `EndedSeat` names, and the most `Seat.newcomers`."""

_Seat = Seat[SeatedMessage]


class DroppedSeats:
    """What remains of the seats of one realm. ``binding_of`` returns that of a seat with a subscription."""

    def __init__(
        self, context: DeliveryContext, table: SeatTable[SeatedMessage], binding_of: Callable[[_Seat], SeatBinding]
    ) -> None:
        self._context = context
        self._table = table
        self._binding_of = binding_of
        self.late: LatePrograms = LatePrograms()
        self._given_up = LatePrograms()
        """The seats of loops that have ended themselves. They are apart, so that they push out no service's."""

    def restore(self) -> None:
        """Load what `store` has stored."""
        notes = self._context.notes
        self.late = LatePrograms(
            msgpack.decode(notes.get(_ENDED_NOTE, _EMPTY_LIST), type=list[EndedSeat]),
            msgpack.decode(notes.get(_OVERDUE_NOTE, _EMPTY_LIST), type=list[OverdueGaps]),
        )

    def store(self) -> None:
        """Schedule what programs without a seat have missed for the next commit."""
        for key, listed in ((_ENDED_NOTE, list(self.late.ended)), (_OVERDUE_NOTE, self.late.trim_overdue())):
            self._context.note(key, msgpack.encode(listed) if listed else None)
        self.late.has_changed = False

    def count_passed(self, topic: str) -> None:
        """Count a new message that the other subscriptions get. The counts are not worth a write of their own."""
        for log in self._table.logs_matching(topic) if self.late.ended or self._given_up.ended else ():
            self.late.count_passed(log.filter)
            self._given_up.count_passed(log.filter)

    # Seats that end

    def add(self, seat: _Seat) -> None:
        """Remember a seat that is about to be dropped, for its program's return."""
        name, owner = seat.log.filter, seat.given_up_by or seat.owner
        beside, missed = tuple(self._processes_reading(name, owner)[:_BESIDE_MAX]), self._missed_by(seat)
        left_s = seat.rests_since_s or self._context.ages.now_s()
        ended = EndedSeat(name, owner, missed, seat.was_brief, beside, seat.was_told, left_s)
        (self._given_up if seat.given_up_by else self.late).add(ended)

    def _missed_by(self, seat: _Seat) -> int:
        return seat.gap + self._table.settled_count(seat)

    def _processes_reading(self, name: str, owner: SeatOwner) -> list[str]:
        log = self._table.logs.get(name)
        owners = (each.first.owner for each in ([] if log is None else log.alike(SeatState.TAKEN)))
        return [each.process for each in owners if each.name == owner.name and each.hands_over]

    def tell_newcomers(self, vacant: _Seat) -> None:
        """Tell the services that began after a seat's program had stopped, now that this has not come back."""
        if not vacant.newcomers or vacant.has_successor:
            return
        since_s = trio.current_time() - RETURN_S
        for alike in vacant.log.alike(SeatState.TAKEN, SeatState.LEFT, SeatState.RESTING):
            seat = alike.last
            is_running = seat.state is SeatState.TAKEN
            is_service = seat.owner.keep_seat or seat.began_s <= since_s if is_running else not seat.was_brief
            if is_service and (missed := vacant.newcomers.pop(seat.owner.command, 0)):
                if is_running:
                    self._binding_of(seat).subscription.put_missed(missed)
                else:
                    self._table.add_gap(seat, missed)
                self._report(seat, missed, f"in the place of {vacant.owner.name.partition(' ')[0]}")

    # Subscriptions that begin

    def opened(self, binding: SeatBinding, rested: list[_Seat], *, has_earlier: bool) -> None:
        """Tell a new subscription what it has missed. ``rested``: the resting ones among its earlier seats."""
        seat, late = binding.seat, self.late
        name, owner = seat.log.filter, seat.owner
        overdue = late.take_overdue(name, owner)
        if rested:
            self._table.add_gap(seat, -(missed := seat.gap))
            was_brief, left_s = all(each.was_brief for each in rested), max(each.rests_since_s for each in rested)
            ended = EndedSeat(name, owner, missed, was_brief, (), seat.was_told, left_s)
            self._tell_late(binding, ended, has_gap=bool(overdue))
            if any(each.has_lasted for each in rested):
                binding.note_lasting()
        elif not has_earlier:
            self._open_without_seat(binding, has_gap=bool(overdue))
        self._context.drops.lose("messages_missed_at_restart", overdue)
        binding.add_gap(overdue)
        if late.has_changed:
            self.store()

    def _open_without_seat(self, binding: SeatBinding, *, has_gap: bool) -> None:
        seat = binding.seat
        name, owner = seat.log.filter, seat.owner
        if not owner.hands_over:
            return
        is_alone = self._processes_reading(name, owner) == [owner.process]
        if (ended := self.late.take_ended(name, owner, is_alone=is_alone)) is not None:
            self._tell_late(binding, ended, has_gap=has_gap)
        elif (ended := self._given_up.take_ended(name, owner, is_alone=is_alone)) is not None:
            self._report(seat, ended.missed * self._is_recent(ended), "after its last run had ended like a script's")
        elif is_alone:
            for vacant in (each.last for each in seat.log.alike(SeatState.LEFT, SeatState.RESTING)):
                is_service = vacant.owner.hands_over and vacant.has_lasted and not _is_command(vacant.owner)
                if is_service and vacant.owner.name != owner.name and len(vacant.newcomers) < _BESIDE_MAX:
                    vacant.newcomers.setdefault(owner.command, self._missed_by(vacant))

    def _is_recent(self, ended: EndedSeat) -> bool:
        return self._context.ages.now_s() <= ended.left_s + DEPLOY_S

    def _tell_late(self, binding: SeatBinding, ended: EndedSeat, *, has_gap: bool) -> None:
        """Tell a program that has stayed away for too long what it has missed.

        A service gets a gap even if none was counted, because authors had stopped sending to this node. The seat does
        not keep the gap, or a loop that raises for one would never get past it.
        """
        seat, missed = binding.seat, ended.missed
        if ended.was_brief:
            seat.was_told, missed = ended.was_told, missed * self._is_recent(ended)
            if ended.missed and not ended.was_told:
                binding.on_lasting = partial(self._tell_after_crash, ended.missed, ended.missed - missed)
        elif missed or not has_gap:
            binding.subscription.put_missed(max(1, missed))
        self._report(seat, missed, "again after a long stop", is_certain=False)

    def _tell_after_crash(self, gap: int, unlisted: int, binding: SeatBinding) -> None:
        binding.seat.was_told = True
        binding.subscription.put_missed(gap)
        self._report(binding.seat, unlisted, "again after a crash")

    def _report(self, seat: _Seat, missed: int, when: str, *, is_certain: bool = True) -> None:
        if missed and not _is_command(seat.owner):
            self._context.drops.lose("messages_missed_without_seat", missed)
        if missed or not is_certain:
            _logger.warning(
                "a program subscribed to %r %s, and may have missed messages: give it a durable name, or pass "
                "keep_seat=True in a service, and keep_seat=False if it wants only new ones",
                seat.log.filter,
                when,
            )


def _is_command(owner: SeatOwner) -> bool:
    """Whether it is `dep2p subscribe`, which people stop and start at will, and which prints its gap for them."""
    return owner.name.partition(" ")[0] == quote(SUBSCRIBE_COMMAND)
