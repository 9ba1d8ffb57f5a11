"""What a keeper knows about one partner: what to send it, when to compare with it, and what it is doing now.

One task serves each partner, and takes one turn after another. Other tasks only leave it work, and set `woken`.

    State            The turn                                        When it is chosen
    COMPARING        fetches what this copy lacks                    a comparison is due, or the partner has asked
    FOLLOWING_SCOPE  the same, to tell a keeper this leaf's scope    else, if the scope has changed
    SENDING          sends one page of `unsent`                      else, if a topic waits; also after FOLLOWING_SCOPE
    RESTING          waits for `woken`, or for the next comparison   else
    BACKING_OFF      pauses                                          after a turn that has failed

A failed turn leaves its work in place, so the same state is chosen again after the pause.
"""

import math
from collections.abc import Iterable
from enum import Enum, auto
from typing import Final

import trio

from dep2p.node.history.retained.leaf_share import LeafShare
from dep2p.node.history.retained.table import KeptValue
from dep2p.protocols.capture.key_set import KeySet
from dep2p.types import PeerId

_PACED_BYTES_MIN: Final = 8_192
_PACED_GROWTH: Final = 4


class PartnerState(Enum):
    """The present turn of the task that serves a partner."""

    COMPARING = auto()
    FOLLOWING_SCOPE = auto()
    SENDING = auto()
    RESTING = auto()
    BACKING_OFF = auto()


class LeafProgress:
    """How far this node has fetched its values from one keeper."""

    def __init__(self) -> None:
        self.scope: tuple[str, ...] | None = None
        """This leaf's scope in the last complete comparison."""
        self.has_skipped: bool = False
        """Whether the last comparison has left values to the logs. The next one leaves none."""
        self.is_slow: bool = False
        """Whether a subscriber has waited in vain for the comparison that is due."""
        self.begun: int = 0
        self.ended: int = 0
        """How many comparisons have begun, and the number of the last complete one."""
        self.missing: list[bytes] = []
        """The keys that it has asked for, and that had not come at its end."""


class Partner:
    """A keeper that gets this node's changes."""

    def __init__(self, peer: PeerId) -> None:
        self.peer = peer
        self.state: PartnerState = PartnerState.RESTING
        self.woken: trio.Event = trio.Event()
        self.failures: int = 0
        """The number of turns in a row that have failed."""

        self.unsent: dict[str, None] = {}
        self.bytes_max: int = 0
        """The size of a page that it has refused since their last comparison, so its limit is lower; 0: none."""
        self.paced_bytes: int = _PACED_BYTES_MIN
        """The size of the next page if it is behind a router."""

        self.compare_at_s: float = math.inf
        self.must_ask: bool = False
        """Whether to compare with it even if this node has not chosen it, as when it has asked for that."""
        self.keys: KeySet | None = None
        """The keys against which its questions are answered."""
        self.share: LeafShare | None = None
        """Set if either of the two is a leaf, and the other has taken its scope."""
        self.fetched: LeafProgress = LeafProgress()

    @property
    def is_leaf(self) -> bool:
        """Whether the partner is a leaf that has told this node its scope."""
        return self.share is not None and self.share.leaf == self.peer

    @property
    def is_idle(self) -> bool:
        """Whether no change waits for it, or it does not answer."""
        return bool(self.failures) or not (self.unsent or self.state is PartnerState.SENDING)

    def next_state(self, now_s: float, *, lacks_scope: bool) -> PartnerState:
        """Choose the next turn."""
        if self.compare_at_s <= now_s or self.must_ask:
            return PartnerState.COMPARING
        if lacks_scope:
            return PartnerState.FOLLOWING_SCOPE
        return PartnerState.SENDING if self.unsent else PartnerState.RESTING

    def send(self, values: Iterable[KeptValue]) -> None:
        """Queue the topics of these values. Whatever value a topic has when its turn comes is sent."""
        for value in values:
            self.unsent[value.topic] = None
        self.woken.set()

    def pace(self, sent_bytes: int, took_s: float, wanted_s: float) -> None:
        """Size the next page so that it takes ``wanted_s``, and other traffic on a thin link waits no longer."""
        fitting = sent_bytes * wanted_s / max(took_s, wanted_s / _PACED_GROWTH)
        self.paced_bytes = max(_PACED_BYTES_MIN, int(fitting))

    def make_comparison_due(self) -> None:
        """Have both copies compared, each with the other, if this node has chosen the partner."""
        self.compare_at_s = -math.inf
        self.woken.set()

    def request_comparison(self) -> None:
        """Have this copy fetch what it lacks from the partner."""
        self.must_ask = True
        self.woken.set()
