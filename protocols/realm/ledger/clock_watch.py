"""Notices jumps of this node's wall clock, and asks peers for theirs (docs/spec/realm.md §11, rule 11). Pure.

Each link keeps its peer's answer. The functions that judge the clock take only links to listed members, so a stranger
cannot make an admin doubt its clock.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from dep2p.protocols.realm.ledger.clocks import CLOCK_SET_MS, UNSET_CLOCK, clock_disagreement
from dep2p.protocols.realm.ledger.effects import RealmTime
from dep2p.protocols.realm.ledger.entries import NEVER_MS
from dep2p.protocols.realm.ledger.link import LinkState
from dep2p.protocols.realm.ledger.messages import LedgerClock
from dep2p.protocols.realm.ledger.rotation import epoch_interval_ms
from dep2p.protocols.realm.ledger.state import RealmLedger
from dep2p.types import PeerId

SLEPT_MS: Final = 60_000
"""A jump of this size in the wall clock, against the monotonic clock, means that the machine has slept."""


class ClockJumps:
    """Compares the wall clock with the monotonic one, from each event to the next."""

    def __init__(self) -> None:
        self.last_seen: RealmTime | None = None
        self.has_jumped: bool = False
        """Whether the wall clock has jumped in either direction. The owner resets it."""
        self.has_slept: bool = False
        """Whether it has jumped forward, as after a suspend. The owner resets it."""

    def observe(self, time: RealmTime, links: Iterable[LinkState]) -> bool:
        """Return whether the clock has just jumped. That voids the answers on all links, which are asked again."""
        last, self.last_seen = self.last_seen, time
        step_ms = 0.0 if last is None else time.now_ms - last.now_ms - (time.now - last.now) * 1000
        if abs(step_ms) <= SLEPT_MS:
            return False
        self.has_jumped = True
        self.has_slept |= step_ms > 0
        for link in links:
            link.clock_offset_ms = None
            ask_again(link)
        return True


def ask_again(link: LinkState) -> None:
    """Make the question for the peer's time due again."""
    link.has_asked_clock = link.has_told_clock = False


def question_owed(link: LinkState, time: RealmTime) -> list[LedgerClock]:
    """Return the question for the peer's time, unless it has been asked."""
    if link.has_asked_clock:
        return []
    link.has_asked_clock = True
    return [_own_time(time, wants_reply=True)]


def received(link: LinkState, message: LedgerClock, time: RealmTime) -> list[LedgerClock]:
    """Note the peer's time, and return the reply if it wants one."""
    link.clock_offset_ms, link.has_told_clock = message.now_ms - time.now_ms, True
    return [_own_time(time, wants_reply=False)] if message.wants_reply else []


def _own_time(time: RealmTime, *, wants_reply: bool) -> LedgerClock:
    return LedgerClock(min(max(0, time.now_ms), NEVER_MS), wants_reply)


def offsets_ms(members: Sequence[LinkState], time: RealmTime) -> dict[PeerId, int]:
    """Return how far each member's clock is ahead. An unset clock does not count against one that is set."""
    least_ms = CLOCK_SET_MS - time.now_ms if time.now_ms >= CLOCK_SET_MS else -NEVER_MS
    offsets = ((each.peer, each.clock_offset_ms) for each in members)
    return {peer: offset for peer, offset in offsets if offset is not None and offset >= least_ms}


def doubt(ledger: RealmLedger, members: Sequence[LinkState], time: RealmTime) -> str:
    """Return why this node's clock may be wrong; "" when nothing speaks against it."""
    recent = (ledger.entries[each].issued_ms for each in ledger.envelopes or ledger.epochs)
    if time.now_ms < CLOCK_SET_MS <= max(recent, default=0):
        return UNSET_CLOCK
    return clock_disagreement(offsets_ms(members, time), epoch_interval_ms(ledger))


def may_renew(ledger: RealmLedger, members: Sequence[LinkState], epoch_issued_ms: int | None, time: RealmTime) -> bool:
    """Whether this node may renew certificates by itself. No later epoch revokes the time that a fast clock grants."""
    if doubt(ledger, members, time):
        return False
    if offsets_ms(members, time) or not ledger.envelopes:
        return True
    # No member confirms the clock, so it must fit the ledger. Otherwise the renewal waits for the first member.
    earliest_ms = (epoch_issued_ms or 0) - epoch_interval_ms(ledger)
    return earliest_ms <= time.now_ms < ledger.renewed_until_ms
