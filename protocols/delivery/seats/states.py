"""The states of a seat, and the one table of its transitions. lifetimes.py decides when a time is up. Pure."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final


class SeatState(Enum):
    """Whether a seat has a subscription, and what it waits for otherwise."""

    TAKEN = auto()
    CLOSING = auto()
    """The subscription is ending. Its program gets no more messages, but may still finish those that it has."""
    LEFT = auto()
    """The subscription has ended, and the seat takes all messages for the program's next one."""
    RETURNING = auto()
    """The seat was restored after a restart of the node, and waits for its program."""
    LENT = auto()
    """Another subscription has taken over its backlog. It stays only for its own, which may still reconnect."""
    RESTING = auto()
    """The program has been away for too long, and is no longer declared. The seat takes only the messages that
    name this member, or that are older than its rest."""
    GONE = auto()
    """The seat has left its log."""


class SeatEvent(Enum):
    """What changes the state of a seat."""

    STOP = auto()
    """Its subscription takes no more messages."""
    LEAVE = auto()
    """Its program finishes no more messages."""
    LEND = auto()
    """Another subscription takes its backlog, although its own may reconnect."""
    REST = auto()
    """Its time is up, but its program may still come for the unhandled backlog."""
    DROP = auto()
    """Another seat has its backlog, or nobody will come for that."""


TRANSITIONS: Final[Mapping[tuple[SeatState, SeatEvent], SeatState]] = {
    (SeatState.TAKEN, SeatEvent.STOP): SeatState.CLOSING,
    (SeatState.CLOSING, SeatEvent.LEAVE): SeatState.LEFT,
    (SeatState.LEFT, SeatEvent.LEND): SeatState.LENT,
    (SeatState.LEFT, SeatEvent.REST): SeatState.RESTING,
    (SeatState.LEFT, SeatEvent.DROP): SeatState.GONE,
    (SeatState.RETURNING, SeatEvent.LEND): SeatState.LENT,
    (SeatState.RETURNING, SeatEvent.REST): SeatState.RESTING,
    (SeatState.RETURNING, SeatEvent.DROP): SeatState.GONE,
    (SeatState.LENT, SeatEvent.DROP): SeatState.GONE,
    (SeatState.RESTING, SeatEvent.DROP): SeatState.GONE,
}
"""No seat becomes ``TAKEN`` again: a subscription gets a new seat with the backlog of the old. A restart of the node
turns ``TAKEN``, ``CLOSING`` and ``LEFT`` into ``RETURNING``."""
