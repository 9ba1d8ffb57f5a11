"""How new entries spread among the members that hold the whole ledger (docs/spec/realm.md §11.1). Pure.

Small entries are pushed. Envelopes are announced, and fetched from one neighbour. The summary follows when the ledger
is quiet: summaries that cross entries on their way differ, and each difference costs the ids of the whole ledger.
"""

from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Final

from dep2p.protocols.realm.ledger.entries import EpochEnvelopes, LedgerEntry
from dep2p.protocols.realm.ledger.link import LinkState
from dep2p.protocols.realm.ledger.messages import (
    ANNOUNCED_MAX,
    WITHHELD,
    LedgerAnnounce,
    LedgerFetch,
    LedgerMessage,
    LedgerSummary,
    in_messages,
)
from dep2p.protocols.realm.ledger.state import RealmLedger
from dep2p.protocols.realm.ledger.verdicts import ADMITTED

PUSHED_BYTES_MAX: Final = 65_536
"""New entries beyond this size wait until a neighbour asks: most neighbours get them from another one."""
ANNOUNCED_BYTES_MIN: Final = 1_024
QUIET_S: Final = 2.0
SUMMARY_DELAY_MAX_S: Final = 60.0
FETCH_TIMEOUT_S: Final = 30.0


class LedgerNews:
    """The entries that this node has yet to spread, and those that it is fetching."""

    def __init__(self, ledger: RealmLedger) -> None:
        self.summary_at: float | None = None
        """The time until which summaries wait."""
        self._ledger = ledger
        self._spread: dict[bytes, None] = {}
        self._revision = 0
        self._changed_at = 0.0
        self._fetching: dict[bytes, tuple[int, float]] = {}
        """The link that was asked for each entry, and the timeout."""

    def take(self, now: float) -> list[LedgerEntry]:
        """Return the entries that were added since the last call."""
        ledger = self._ledger
        if self._revision == ledger.revision:
            ids = list(takewhile(lambda each: each not in self._spread, reversed(ledger.entries)))[::-1]
            self._spread.update(dict.fromkeys(ids))
        else:
            ids = [each for each in ledger.entries if each not in self._spread]
            self._spread, self._revision = dict.fromkeys(ledger.entries), ledger.revision
        if ids:
            self._changed_at = now if self.summary_at is None else self._changed_at
            self.summary_at = min(now + QUIET_S, self._changed_at + SUMMARY_DELAY_MAX_S)
        return [ledger.entries[each] for each in ids]

    def has_become_quiet(self, now: float) -> bool:
        """End the waits that are over; return whether summaries or comparisons are due."""
        over = [each for each, (_, at) in self._fetching.items() if now >= at or each in self._ledger.entries]
        for each in over:
            del self._fetching[each]
        if self.summary_at is None or now < self.summary_at:
            return bool(over)
        is_busy = self._fetching and now < self._changed_at + SUMMARY_DELAY_MAX_S
        self.summary_at = now + QUIET_S if is_busy else None
        return True

    def deadlines(self) -> list[float | None]:
        """Return the times at which a wait ends."""
        return [self.summary_at, *(at for _, at in self._fetching.values())]

    def announced(self, link: LinkState, ids: Sequence[bytes], now: float) -> list[LedgerMessage]:
        """Ask for the announced entries, unless another neighbour was asked."""
        link.has_entries = {each: None for each in ids if each not in self._ledger.entries}
        room = ANNOUNCED_MAX - sum(number == link.number for number, _ in self._fetching.values())
        wanted = [each for each in link.has_entries if each not in self._fetching][:room]
        self._fetching.update(dict.fromkeys(wanted, (link.number, now + FETCH_TIMEOUT_S)))
        return [LedgerFetch(tuple(wanted))] if wanted else []

    def is_fetching_for(self, link: LinkState) -> bool:
        """Whether an entry that the peer has is on its way, so that a comparison would bring it twice."""
        return any(each in link.has_entries for each in self._fetching)

    def closed(self, link: int) -> None:
        """Give up what was asked of a link. The next comparison brings it."""
        self._fetching = {each: (asked, 0.0 if asked == link else at) for each, (asked, at) in self._fetching.items()}

    def owed(self, link: LinkState, news: Sequence[LedgerEntry]) -> list[LedgerMessage]:
        """Return the new entries and the summary for a peer that may read them."""
        out: list[LedgerMessage] = []
        is_following = link.sent_summary not in (b"", WITHHELD)
        unknown = [each for each in news if each.id not in link.has_entries]
        for each in news:
            link.has_entries.pop(each.id, None)
        if is_following and link.verdict == link.peer_verdict == ADMITTED:
            large = tuple(each.id for each in unknown if _is_announced(each))[-ANNOUNCED_MAX:]
            pushed = _pushed(each for each in unknown if each.id not in large)
            out += in_messages(pushed)
            out += [LedgerAnnounce(large)] if large else []
            if self.summary_at is not None and len(pushed) + len(large) == len(unknown):
                return out
        elif is_following and self._ledger.summary not in (link.sent_summary, link.peer_summary):
            out += in_messages(_pushed(unknown))
        if self._ledger.summary != link.sent_summary:
            link.sent_summary = self._ledger.summary
            out.append(LedgerSummary(link.sent_summary))
        return out


def _is_announced(entry: LedgerEntry) -> bool:
    return isinstance(entry.content, EpochEnvelopes) and len(entry.body) >= ANNOUNCED_BYTES_MIN


def _pushed(entries: Iterable[LedgerEntry]) -> list[LedgerEntry]:
    """Return the earliest entries that fit into a push, since later ones may depend on them."""
    pushed: list[LedgerEntry] = []
    size_bytes = 0
    for entry in entries:
        size_bytes += len(entry.body)
        if size_bytes > PUSHED_BYTES_MAX:
            break
        pushed.append(entry)
    return pushed
