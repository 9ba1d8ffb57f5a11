"""Batching for a loop that sends its next message as soon as the last one is accepted. Pure.

Such a caller waits only for its own node's commit. Each later stage would sign, send, store and confirm every message
alone, which is two thirds of the work. So a lane holds a loop's accepted messages back until they fill a batch.

A loop is recognised by two signs. Neither is a fixed time, so both also hold on a slow machine:

- The sender does not pause. Its next message is created within a few times as long as the last took to be accepted.
- It outruns the confirmations, which a sender that awaits each receipt never does.
"""

import math
from typing import Final, NamedTuple

from dep2p.protocols.timing.linger import BATCH_BYTES, MESSAGES_MIN

LOOP_ITEMS: Final = 16
"""A batch of this many leaves at once."""
_WAIT_MAX_S: Final = 0.05
_PAUSE_COMMITS: Final = 5
_BACK_OFF_ITEMS: Final = 64
"""A question that awaits its answer can look like a loop. Two in this many are held back in vain."""


class Unsent(NamedTuple):
    """A lane's accepted messages that are not written yet."""

    items: int
    size_bytes: int
    """The bodies of the first `LOOP_ITEMS`."""
    last_created_s: float
    follows_unconfirmed: bool
    """Whether messages that were written before these are still unconfirmed."""


class LoopLinger:
    """Decides how long one lane's accepted messages wait for more."""

    def __init__(self) -> None:
        self._written_s = -math.inf
        self._pause_s = -math.inf
        """A message that is created after this time follows a pause."""
        self._streak = 0
        """The messages in a row that had both signs. While it is negative, it counts the rest of a back-off."""
        self._has_gained = False
        """Whether another message joined the last one that was held back."""

    def hold_until(self, unsent: Unsent, now_s: float) -> float | None:
        """Note that a message was accepted. Return until when the unsent ones wait, or None to write them now."""
        # A batch that is held back lets the confirmations catch up, so only the beginning needs the second sign.
        is_outrunning = unsent.follows_unconfirmed or self._streak >= MESSAGES_MIN
        if unsent.last_created_s < self._pause_s and is_outrunning:
            self._streak += 1
        else:
            self._streak = min(0, self._streak + 1)
        self._pause_s = now_s + _PAUSE_COMMITS * (now_s - unsent.last_created_s)
        if self._streak < MESSAGES_MIN or unsent.items >= LOOP_ITEMS or unsent.size_bytes >= BATCH_BYTES:
            return None
        until_s = min(self._pause_s, self._written_s + _WAIT_MAX_S)
        return until_s if until_s > now_s else None

    def on_write(self, now_s: float) -> None:
        """Note that the lane has written its unsent messages."""
        self._written_s = now_s

    def on_release(self, items: int) -> None:
        """Note how many messages a wait has ended with. If none has joined twice, the sender waits for an answer."""
        if items == 1 and not self._has_gained:
            self.back_off()
        self._has_gained = items > 1

    def back_off(self) -> None:
        """Hold none of the next messages back, because their sender waits for their results."""
        self._streak = -_BACK_OFF_ITEMS
