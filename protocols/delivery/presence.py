"""What a lane's sender knows of whether its receiver, and the programs there, take messages now."""

import math
from collections import Counter
from collections.abc import Iterable
from typing import Final

RESTART_S: Final = 10.0
"""A receiver that has just left is expected back for this many seconds; meanwhile it does not count as gone."""
WAITING_ITEMS_MAX: Final = 16_384
"""How many messages that wait for a program the others of their lane can pass."""


class ReceiverPresence:
    """What the receiver said of its programs holds only as long as the link on which it said so."""

    def __init__(self) -> None:
        self.has_answered: bool = False
        """Whether it has sent anything on the current link."""
        self.has_results: bool = False
        """Whether it has ever handled a message."""
        self.is_forwarded: bool = False
        """Whether a holder or the mesh serves it now."""
        self.is_unreachable: bool = False
        """Whether an attempt to open a link has failed after `RESTART_S`."""
        self.expected_until_s: float = -math.inf
        self.idle_at_s: float = -math.inf
        """When it last said that it has reported all results."""
        self.waiting_for_programs: int = 0
        """How many messages it last reported as waiting for a program."""
        self.left_with: int = 0
        """While it is away: how many messages it had received, and not yet settled, when it left."""
        self._unserved: dict[str, float] = {}
        """The names and topics that none of its programs takes, each with the end of `RESTART_S`."""

    def is_waiting_for_program(self, name: str) -> bool:
        """Whether it has said that no program takes this name or topic now."""
        return name in self._unserved

    def is_present(self, name: str) -> bool:
        """Whether it answers, and takes messages of this name or topic."""
        return (self.has_answered or self.is_forwarded) and name not in self._unserved

    def is_gone(self, handler: str, now: float, *, is_known_down: bool) -> bool:
        """Whether it, or its handler of this name, is absent and not expected within moments.

        ``is_known_down``: the host knows that a dial in progress is likely to fail.
        """
        if self.is_forwarded:
            return False
        if not self.has_answered:
            return self.is_unreachable or (is_known_down and now >= self.expected_until_s)
        return now >= self._unserved.get(handler, math.inf)

    def on_idle(self, waiting: Counter[str], now: float) -> None:
        """Handle an idle ACK. ``waiting``: the names of the messages that it has received and not settled."""
        until_s = now + RESTART_S if self.has_results else now
        self._unserved = {name: self._unserved.get(name, until_s) for name in waiting}
        self.idle_at_s = now
        self.waiting_for_programs = min(WAITING_ITEMS_MAX, waiting.total())

    def on_handled(self, names: Iterable[str]) -> None:
        """Note that programs have taken messages of these names."""
        for name in names:
            self._unserved.pop(name, None)
        if not self._unserved:
            self.waiting_for_programs = 0

    def on_first_answer(self) -> None:
        """Note the first frame of a link."""
        assert not self.has_answered
        self.has_answered, self._unserved, self.waiting_for_programs = True, {}, 0
        self.left_with = 0

    def on_left(self, now: float, unsettled: int) -> None:
        """Note the end of a link on which it has answered. ``unsettled``: see `left_with`."""
        assert self.has_answered
        self.has_answered, self._unserved, self.waiting_for_programs = False, {}, 0
        self.expected_until_s, self.left_with = now + RESTART_S, unsettled
