"""Tracks at a lane's sender whether the receiver is online and has programs for its messages. Pure.

The sender uses this to tell a slow or restarting receiver from an absent one.
"""

import math
from collections import Counter
from collections.abc import Iterable
from typing import Final

RESTART_S: Final = 10.0
"""A receiver that has just left is expected back for this many seconds; meanwhile it does not count as gone."""
WAITING_ITEMS_MAX: Final = 16_384
"""The most messages that may wait for an absent program while later messages of their lane overtake them."""


class ReceiverPresence:
    """The sender's view of one receiver. What it knows of the receiver's programs is reset with each link."""

    def __init__(self) -> None:
        self.has_answered: bool = False
        """Whether the receiver has sent anything on the current link."""
        self.has_results: bool = False
        """Whether the receiver has acknowledged a message as handled, on this link or an earlier one."""
        self.is_forwarded: bool = False
        """Whether the lane's messages now go through a holder or the mesh."""
        self.is_unreachable: bool = False
        """Whether a dial to the receiver has failed after the time that is allowed for a restart (`RESTART_S`)."""
        self.expected_until_s: float = -math.inf
        self.idle_at_s: float = -math.inf
        """When the receiver last sent an idle ACK, which says that it has reported all results."""
        self.waiting_for_programs: int = 0
        """How many messages the receiver last reported as waiting for a program."""
        self.left_with: int = 0
        """While the receiver is disconnected: how many messages it had received, and not yet settled, when its link
        ended."""
        self._unserved: dict[str, float] = {}
        """The handler names and topics that no program of the receiver takes, each with the time until which a
        restarting program is expected back."""

    def is_waiting_for_program(self, name: str) -> bool:
        """Whether the receiver has reported that no program takes this handler name or topic now."""
        return name in self._unserved

    def is_present(self, name: str) -> bool:
        """Whether the receiver answers or gets forwarded messages, and is not known to lack a program for ``name``."""
        return (self.has_answered or self.is_forwarded) and name not in self._unserved

    def is_gone(self, handler: str, now: float, *, is_known_down: bool) -> bool:
        """Whether the receiver, or its handler of this name, is absent and not just restarting.

        ``is_known_down``: the host knows that a dial in progress is likely to fail.
        """
        if self.is_forwarded:
            return False
        if not self.has_answered:
            return self.is_unreachable or (is_known_down and now >= self.expected_until_s)
        return now >= self._unserved.get(handler, math.inf)

    def on_idle(self, waiting: Counter[str], now: float) -> None:
        """Record which handlers and topics lack a program at the receiver, after an ACK with `Ack.is_idle`.

        ``waiting`` counts, by handler name or topic, the messages that the receiver has got but not handled.
        """
        until_s = now + RESTART_S if self.has_results else now
        self._unserved = {name: self._unserved.get(name, until_s) for name in waiting}
        self.idle_at_s = now
        self.waiting_for_programs = min(WAITING_ITEMS_MAX, waiting.total())

    def on_handled(self, names: Iterable[str]) -> None:
        """Record that the receiver has handled messages for these handler names or topics, so it has their programs."""
        for name in names:
            self._unserved.pop(name, None)
        if not self._unserved:
            self.waiting_for_programs = 0

    def on_first_answer(self) -> None:
        """Record that the receiver has sent its first frame on a new link, and forget which programs it lacked."""
        assert not self.has_answered
        self.has_answered, self._unserved, self.waiting_for_programs = True, {}, 0
        self.left_with = 0

    def on_left(self, now: float, unsettled: int) -> None:
        """Record that a working link to the receiver has ended, and expect the receiver back within `RESTART_S`.

        ``unsettled`` is the number of messages that the receiver had got, but had reported no result for.
        """
        assert self.has_answered
        self.has_answered, self._unserved, self.waiting_for_programs = False, {}, 0
        self.expected_until_s, self.left_with = now + RESTART_S, unsettled
