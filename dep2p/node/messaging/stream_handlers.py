"""The handlers of one stream name, and the streams that wait for one of them.

No stream waits while a handler could take it: every change that frees a place ends in `_serve_line`, which hands the
place over in the same step, so a newcomer cannot overtake the line.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from dep2p.protocols.fairness.shares import MemberShares
from dep2p.protocols.services.turns import ProgramTurns
from dep2p.types import PeerId
lazy from dep2p.node.messaging.message_stream import MessageStream

StreamHandler = Callable[["MessageStream"], Awaitable[None]]

_UNLIMITED: Final = 2**31


class StreamProgram(Struct, frozen=True, eq=False):
    """One handler, and the number of streams that it works on at once."""

    fn: StreamHandler
    concurrency: int


@dataclass(slots=True, eq=False)
class StreamTurn:
    """A stream's claim to a handler."""

    peer: PeerId
    wake: Callable[[], None]
    """Called when the stream gets a handler, or when the last handler has gone."""
    program: StreamProgram | None = None


class StreamEntry:
    """The handlers of one name: one, or the programs of a service."""

    def __init__(self, name: str, rate_per_s: float, streams_max: int | None) -> None:
        """``streams_max``: the open streams, of which one member gets only its share. It exceeds the concurrency of a
        program that queues streams itself. A service has None, since one member may use all its handlers."""
        self.name = name
        self.rate_per_s = rate_per_s
        self.places: MemberShares[PeerId] = MemberShares(streams_max or _UNLIMITED)
        """Streams that are open, by their openers."""
        self.turns: ProgramTurns[StreamProgram] = ProgramTurns()
        self._is_service = streams_max is None
        self._line: dict[StreamTurn, None] = {}
        """Bounded by ``streams_inbound_per_peer_max`` for each member."""

    def add(self, program: StreamProgram) -> None:
        """Give streams to one more handler."""
        self.turns.add(program, program.concurrency)
        self._serve_line()

    def remove(self, program: StreamProgram) -> None:
        """Give a handler no more streams; it keeps those that it has."""
        self.turns.remove(program)
        if not len(self.turns):
            self.dismiss_line()

    def dismiss_line(self) -> None:
        """End the wait of all streams, without a handler."""
        line, self._line = self._line, {}
        for turn in line:
            turn.wake()

    def enter(self, turn: StreamTurn, *, can_wait: bool) -> None:
        """Give a stream a handler, or else a place in the line if it can wait. `leave` must follow in every case."""
        needs_free_handler = can_wait or self._is_service
        if self.places.may_take(turn.peer) and (self.turns.has_free or not needs_free_handler):
            self._grant(turn)
        elif can_wait:
            self._line[turn] = None

    def leave(self, turn: StreamTurn) -> None:
        """End a stream's wait, or free its handler."""
        self._line.pop(turn, None)
        if turn.program is not None:
            self.places.release(turn.peer)
            self.turns.done(turn.program)
            self._serve_line()

    def _serve_line(self) -> None:
        """Serve the member with the fewest open streams first, and equal ones in their order of arrival."""
        while self._line and self.turns.has_free:
            turn = min(self._line, key=lambda each: self.places.held(each.peer))
            if not self.places.may_take(turn.peer):
                return
            del self._line[turn]
            self._grant(turn)
            turn.wake()

    def _grant(self, turn: StreamTurn) -> None:
        turn.program = self.turns.take()
        assert turn.program is not None, "a name without handlers is not registered"
        self.places.take(turn.peer)
