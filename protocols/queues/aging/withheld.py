"""The messages that a channel passes over, because they have expired by a clock that its capture doubts. Pure.

They stay unfinished. If the time is confirmed they are removed, and if the clock is put back the channel reads them
again. After a restart the channel finds them anew, so only the fact that one was overtaken has to be stored.
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import Final

from dep2p.protocols.queues.failure_history import failures_of
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.range_set import Ranges
from dep2p.protocols.queues.records import StateRow

OVERTAKEN: Final = "a wrong clock made it seem expired, and a later message of its key has overtaken it"


class WithheldMessages:
    """Those of one channel in one partition."""

    __slots__ = ("_review_from", "expires_us", "seqs")

    def __init__(self) -> None:
        self.seqs: Ranges = Ranges()
        self.expires_us: int = 0
        """The latest expiry of those that were added since the last review began."""
        self._review_from: int | None = None

    def add(self, message: QueuedMessage) -> None:
        """Withhold a message."""
        self.seqs.add(message.seq)
        self.expires_us = max(self.expires_us, message.expires_us)

    def begin_review(self) -> None:
        """Have the channel read all of them again, in order."""
        self._review_from = self.expires_us = 0

    def next_to_review(self) -> int | None:
        """Return the number that the channel must read again before any newer message."""
        if self._review_from is not None:
            rest = self.seqs.inside(self._review_from, self.seqs.last)
            self._review_from = rest[0][0] if rest else None
        return self._review_from

    def take(self, seq: int) -> None:
        """Remove the message that is being reviewed. If it is added again, this review does not return to it."""
        self.seqs.remove_range(seq, seq)
        self._review_from = seq + 1


class OvertakenKeys:
    """Tells which withheld messages of an exclusive channel's partition can no longer be delivered in order.

    For each key, the last overtaken message has `mark_of` that key in its failure history, which is stored.
    """

    def __init__(self, states: Iterable[StateRow] = ()) -> None:
        self.last_withheld: dict[str, int] = {}
        """By key, until a message with this or a later number is delivered."""
        self._last_overtaken: dict[str, int] = {}
        for state in sorted(states, key=lambda each: each.seq):
            for failure in failures_of(state.history):
                if failure.reason.startswith(OVERTAKEN):
                    self._last_overtaken[failure.reason] = state.seq

    def withhold(self, key: str, seq: int) -> None:
        """Note that a message is withheld."""
        self.last_withheld[key] = max(seq, self.last_withheld.get(key, 0))

    def deliver(self, key: str, seq: int) -> int | None:
        """Note a delivery. If it overtakes withheld messages, return the number of the last one, to be marked."""
        last = self.last_withheld.get(key)
        if last is None or seq < last:
            return None
        del self.last_withheld[key]
        if seq == last:
            return None
        self._last_overtaken[mark_of(key)] = last
        return last

    def is_overtaken(self, key: str, seq: int) -> bool:
        """Whether a later message of its key was delivered while this one was withheld."""
        return bool(self._last_overtaken) and seq <= self._last_overtaken.get(mark_of(key), 0)


def mark_of(key: str) -> str:
    """Return the stored reason. It has a hash of the key, since long reasons are cut."""
    return f"{OVERTAKEN} ({sha256(key.encode()).hexdigest()[:16]})"
