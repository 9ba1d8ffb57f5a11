"""Decides whether a seat takes a resent message that is older than the seat, or *skips* it. Pure.

An author resends its unacknowledged messages whenever a subscription opens. Suppose that program A ends while its seat
is owed message 5, and that 5 is resent:

- Program B subscribed after 5 came, and ran beside A. It may have had 6, so 5 would be out of order. B skips it, and
  leaves it to A's seat, for A's return.
- Program C gets its first message after A's end. It has had nothing newer, and takes 5.
- Another process of A takes 5 even out of order, since it may be A's successor.
- A *script*, here one with ``keep_seat=False``, wants only new messages, and skips 5.

Once no running or expected program is owed 5, every seat takes it, or nobody would.

*Eras* tell B from C without a clock. The era rises whenever a subscription ends, and is 0 for all that precedes this
node's start. A seat's ``began_era`` is that of its first message, and its ``ended_era`` that of its subscription's end.
Each is infinite until then, but a seat that takes over a backlog inherits its ``began_era``.
"""

from collections.abc import Iterable, Sequence

from dep2p.protocols.delivery.seats.parts import OpenMessage, Seat
from dep2p.protocols.delivery.seats.states import SeatState


def is_owed[C](message: OpenMessage[C], seat: Seat[C]) -> bool:
    """Whether a message is in a seat's backlog, at any of its offsets."""
    return any(log is seat.log and seat.position.owes(offset) for log, offset in message.places)


def seats_owed[C](message: OpenMessage[C]) -> list[Seat[C]]:
    """Return the seats that have a message in their backlogs, and whose programs are running or expected."""
    owed = (seat for log, offset in message.places for seat in log.seats if seat.position.owes(offset))
    return [seat for seat in owed if seat.state is not SeatState.RESTING]


def skips[C](seat: Seat[C], owed: Sequence[Seat[C]]) -> bool:
    """Whether a seat leaves a resent message to the seats that are ``owed`` it."""
    return bool(owed) and all(_leaves_backlog_to(seat, each) for each in owed)


def takes[C](seat: Seat[C], message: OpenMessage[C], owed: Sequence[Seat[C]]) -> bool:
    """Whether a resent message enters a seat, which neither has it already nor skips it."""
    return not (is_owed(message, seat) or skips(seat, owed))


def may_be_skipped[C](seat: Seat[C], seats: Iterable[Seat[C]]) -> bool:
    """Whether one of ``seats`` may have skipped the backlog of ``seat``.

    It is always true for a script, so that a capture or an MQTT session gets to acknowledge what the script has left.
    """
    return seat.owner.is_script or any(_leaves_backlog_to(each, seat) for each in seats)


def _leaves_backlog_to[C](seat: Seat[C], other: Seat[C]) -> bool:
    """Whether ``seat`` is a script's, or is another program's that had a message before ``other`` ended."""
    ran_beside = seat.began_era <= other.ended_era  # always true while the other still runs
    return seat.owner.is_script or (ran_beside and seat.owner.name != other.owner.name)
