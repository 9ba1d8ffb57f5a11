"""Decides how long a seat waits without a subscription, and what becomes of it then. Pure.

| State | Whose seat | Waits | Then |
|---|---|---|---|
| ``CLOSING`` | any | `RETURN_S` | ``LEAVE`` |
| ``LEFT`` | a service's last process | `DEPLOY_S` | ``REST`` |
| ``LEFT`` | a brief run, which may be a service that died early | `RETURN_S` | ``REST`` |
| ``LEFT`` | a script whose connection broke | `RETURN_S` | ``DROP`` |
| ``LEFT`` | a program without a name, whose node may stop too | `SHUTDOWN_S` | ``REST`` with a backlog, or ``DROP`` |
| ``RETURNING`` | a script | `RETURN_S` | ``DROP`` |
| ``RETURNING`` | any other | `DEPLOY_S` | ``REST`` |
| ``LENT`` | any | `RETURN_S` | ``DROP`` |
| ``RESTING`` | any | `REST_S` | ``DROP`` |

While another process reads in its place (`Seat.may_succeed`), a seat waits `RETURN_S` at most, and is dropped. That
process would otherwise find the seat at its own next restart, and repeat all that it has handled since.
After a longer overlap (`Seat.has_overlapped`), it waits for its whole time, and is then dropped too.
"""

import math
from collections.abc import Iterable, Iterator
from heapq import heappop, heappush
from itertools import islice, takewhile
from typing import Final

from dep2p.base.restart_times import DEPLOY_S, REST_S, RETURN_S, SHUTDOWN_S
from dep2p.protocols.delivery.seats.parts import AlikeSeats, Seat
from dep2p.protocols.delivery.seats.states import SeatEvent, SeatState
from dep2p.protocols.delivery.seats.table import SeatTable

_RESTING_MAX: Final = 1_024
"""Beyond this many resting seats, the oldest rests end early. A gateway may leave thousands of topics in an hour."""


class SeatLifetimes[C]:
    """The deadlines of a table's seats. Report each change of a seat, and act on the seats that have `expired`."""

    def __init__(self, table: SeatTable[C]) -> None:
        self._table = table
        self._due: list[tuple[float, str]] = []
        """A heap of the times at which a seat of a filter may expire."""

    def restored(self, seat: Seat[C], now: float, rested_s: float) -> None:
        """Start the wait of a seat from before the node's start. ``rested_s`` counts only if it is resting."""
        seat.left_s = now
        if seat.state is SeatState.RESTING:
            self._keep_until(seat, now + REST_S - max(0, rested_s))
            return
        if seat.state is SeatState.RETURNING and not seat.owner.is_script:
            seat.deploy_until_s = now + DEPLOY_S
        self._keep_until(seat, max(now + RETURN_S, seat.deploy_until_s))

    def opened(self, seat: Seat[C], now: float) -> None:
        """Give the vacant seats of a program that is back a last minute, in which its other workers may return."""
        seat.opened_s, seat.began_s = now, min(seat.began_s, now)
        for alike in seat.log.alike(SeatState.LENT):
            for lent in takewhile(lambda each: each.until_s > each.left_s + RETURN_S, reversed(alike.seats)):
                self._keep_until(lent, max(now, lent.left_s + RETURN_S))
        for alike in seat.log.alike(SeatState.LEFT, SeatState.RETURNING, SeatState.RESTING):
            if alike.kept_until_s > now + RETURN_S and seat.may_succeed(alike.last):
                for each in [one for one in alike.seats if one.until_s > now + RETURN_S]:
                    self._keep_until(each, now + RETURN_S)
                alike.kept_until_s = now + RETURN_S

    def closed(self, seat: Seat[C], now: float) -> None:
        """Start the time in which a program may finish the messages that it has."""
        self._keep_until(seat, now + RETURN_S)

    def left(self, seat: Seat[C], now: float) -> bool:
        """Start the wait of a seat that has become vacant. Returns False if it waits for nothing."""
        seat.left_s = now
        if seat.outlasts_subscription:
            self._keep_for_restart(seat, now)
        elif seat.owner.keep_seat is None and not seat.is_replaced:
            self._keep_until(seat, now + SHUTDOWN_S)
        else:
            return False
        return True

    def _keep_for_restart(self, seat: Seat[C], now: float) -> None:
        self._keep_until(seat, now + RETURN_S)
        if not seat.owner.hands_over:
            return
        if seat.owner.keep_seat or now - seat.opened_s >= RETURN_S:
            seat.deploy_until_s, seat.was_told = now + DEPLOY_S, False
        seat.was_brief = seat.deploy_until_s <= now
        if reading := _in_place_of(seat, SeatState.TAKEN):
            # Workers start together, whereas a deploy starts the new process shortly before it stops the old one.
            since_s = max(seat.opened_s + RETURN_S, now - DEPLOY_S)
            seat.was_overlapped = any(each.last.opened_s >= since_s for each in reading)
            return
        succeeded = (alike for alike in seat.log.alike(SeatState.LEFT) if seat.may_succeed(alike.last))
        for each in (one for alike in succeeded for one in alike.seats):
            if each.left_s >= seat.opened_s and each.deploy_until_s > each.until_s:
                self._keep_until(each, each.deploy_until_s)

    def rested(self, seat: Seat[C], now: float) -> None:
        """Start the rest of a seat."""
        self._keep_until(seat, now + REST_S)

    def _keep_until(self, seat: Seat[C], until_s: float) -> None:
        seat.until_s = until_s
        seat.alike.kept_until_s = max(seat.alike.kept_until_s, until_s)
        heappush(self._due, (until_s, seat.log.filter))

    def kept_until_s(self, name: str) -> float:
        """Return until when a topic or pattern has a seat that takes all messages for a program that may restart."""
        if (log := self._table.logs.get(name)) is None:
            return -math.inf
        ended = log.alike(SeatState.CLOSING, SeatState.LEFT, SeatState.LENT)
        kept = [*(each for each in ended if each.last.outlasts_subscription), *log.alike(SeatState.RETURNING)]
        return max((seat.until_s for each in kept for seat in each.seats), default=-math.inf)

    def next_deadline(self) -> float | None:
        """Return when a seat may next expire."""
        return self._due[0][0] if self._due else None

    def take_due(self, now: float) -> list[str]:
        """Return the filters in which a seat may have expired since the last call."""
        names: dict[str, None] = {}
        while self._due and self._due[0][0] <= now:
            names[heappop(self._due)[1]] = None
        return list(names)

    def expired(self, names: Iterable[str], now: float) -> Iterator[tuple[Seat[C], SeatEvent]]:
        """Yield each seat of these filters whose time is up, with the event that the caller must apply at once."""
        logs = list(filter(None, map(self._table.logs.get, names)))
        for state in (SeatState.CLOSING, SeatState.RESTING, SeatState.RETURNING, SeatState.LEFT, SeatState.LENT):
            alike = (each for log in logs for each in log.alike(state))
            for seat in [one for each in alike for one in takewhile(lambda one: one.until_s <= now, each.seats)]:
                if seat.state is state:
                    yield seat, self._event_at_expiry(seat, now)
        resting = self._table.resting
        for seat in list(islice(resting, max(0, len(resting) - _RESTING_MAX))):
            yield seat, SeatEvent.DROP

    def _event_at_expiry(self, seat: Seat[C], now: float) -> SeatEvent:
        if seat.state is SeatState.CLOSING:  # its program has closed it, and not left its block
            return SeatEvent.LEAVE
        if seat.state in (SeatState.RESTING, SeatState.LENT) or seat.owner.is_script:
            return SeatEvent.DROP
        others = _in_place_of(seat, SeatState.TAKEN, SeatState.CLOSING, SeatState.LEFT)
        if any(each.last.until_s > now for each in others):
            return SeatEvent.DROP
        reading = seat.log.alike(SeatState.TAKEN) if seat.state is SeatState.LEFT and seat.owner.hands_over else []
        if any(each.last.has_overlapped(seat) for each in reading):
            seat.was_overlapped = True
            return SeatEvent.DROP
        is_wanted = seat.owner.hands_over or seat.state is SeatState.RETURNING or self._table.unsettled_of(seat)
        return SeatEvent.REST if is_wanted else SeatEvent.DROP


def _in_place_of[C](vacant: Seat[C], *states: SeatState) -> list[AlikeSeats[C]]:
    """Return the seats in these states whose programs may read in the place of a vacant seat's."""
    return [each for each in vacant.log.alike(*states) if each.last.may_succeed(vacant)]
