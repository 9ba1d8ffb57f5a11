"""When an admin rotates the realm's key by itself (docs/spec/realm.md §10). Pure.

An *epoch* is the ledger entry that announces a key. Its *envelopes* are a second entry, which holds that key encrypted
for each member, and renews those members' certificates. A new epoch is needed when:

- no epoch covers all removals, or an old epoch renews a member for longer than the newest ones do;
- the current epoch is older than the interval, or a certificate is past half of its life, and the clock can be trusted;
- this admin has lacked the current key for `KEYLESS_S`;
- another epoch ranks above the current one.

The admin then waits for a random delay, in which another admin's epoch may arrive and end the need.
"""

from collections.abc import Callable, Iterable
from typing import Final

from dep2p.protocols.realm.ledger.effects import RealmTime, SealEnvelopes
from dep2p.protocols.realm.ledger.entries import NEVER_MS, EpochEnvelopes, LedgerEntry
from dep2p.protocols.realm.ledger.roster import Roster
from dep2p.protocols.realm.ledger.signer import EnvelopesDraft
from dep2p.protocols.realm.ledger.state import RealmLedger
from dep2p.types import PeerId, Rng

EPOCH_INTERVAL_MS: Final = 86_400_000
RENEWALS_PER_LIFE: Final = 4
"""Epochs within the life of a certificate, at least."""
ROTATION_DELAY_MAX_S: Final = 300.0
OUTRANKING_INTERVAL_MS: Final = 600_000
"""Leaves need the current epoch to be the highest. Admins whose ledgers differ outbid each other this slowly."""
KEYLESS_S: Final = 60.0
"""Seconds for which an admin waits for the key of another admin's epoch."""


def epoch_interval_ms(ledger: RealmLedger) -> int:
    """Return the time between two routine epochs."""
    life_ms = NEVER_MS if ledger.charter is None else ledger.charter.certificate_life_ms
    return min(EPOCH_INTERVAL_MS, life_ms // RENEWALS_PER_LIFE)


class KeyRotation:
    """The current epoch, and the schedule of this node's next one. The owner does the signing."""

    def __init__(self, own: PeerId, ledger: RealmLedger, rng: Rng) -> None:
        self.current_epoch: bytes | None = None
        self.epoch_issued_ms: int | None = None
        self.due_at: float | None = None
        """The end of the random delay; None while no rotation is planned."""
        self._own = own
        self._ledger = ledger
        self._rng = rng
        self._is_outlasted = False
        self._keyless_since: float | None = None
        self._lapsing: dict[PeerId, None] = {}
        """The members whose certificates are past half of their life."""
        self._unrenewable: dict[PeerId, None] = {}
        """Members for which this node's last epoch has no envelope: another epoch would not help them."""
        self._scheduled_ms: int | None = None
        """The time of this node's last epoch that it signed by itself. By the wall clock, which counts a suspend."""
        self._outranked_ms: int | None = None
        """The same for its last epoch that answered a higher one than the current."""
        self._signed_at = float("-inf")
        self._draft: EnvelopesDraft | None = None
        """The envelopes that the shell is signing, or has yet to get."""
        self._is_draft_new = False

    # What the schedule depends on

    def follow_ledger(self) -> None:
        """Note a change of the ledger other than a join."""
        current = self.current_epoch = self._ledger.current_epoch()
        self.epoch_issued_ms = None if current is None else self._ledger.entries[current].issued_ms
        self._is_outlasted = bool(self._ledger.outlasting())

    def review_all_certificates(self, roster: Roster, time: RealmTime) -> None:
        """Find anew which members need a renewal."""
        self._lapsing = {}
        self.review_certificates(roster.listed, roster, time)

    def review_certificates(self, peers: Iterable[PeerId], roster: Roster, time: RealmTime) -> None:
        """Note which of these members need a renewal. The last epoch's signer may have missed them, or the time."""
        ledger = self._ledger
        if ledger.charter is not None:
            soon_ms = time.now_ms + ledger.charter.certificate_life_ms // 2
            ending = (peer for peer in peers if roster.listed[peer].not_after_ms < soon_ms)
            self._lapsing |= {peer: None for peer in ending if peer in ledger.certificates}

    def note_key(self, now: float, *, is_held: bool) -> None:
        """Note whether this node has the key of the current epoch."""
        if is_held:
            self._keyless_since = None
        elif self._keyless_since is None:
            self._keyless_since = now

    def note_signing(self, now: float) -> None:
        """Note that this node's user has changed the ledger."""
        self._signed_at = now

    # The schedule

    def is_overdue(self, time: RealmTime) -> bool:
        """Whether the current epoch is older than two intervals."""
        issued_ms = self.epoch_issued_ms
        return issued_ms is not None and time.now_ms - issued_ms > 2 * epoch_interval_ms(self._ledger)

    def cancel(self) -> None:
        """Drop the planned rotation. If one is still needed, `take_turn` begins a new delay."""
        self.due_at = None

    def take_turn(
        self, roster: Roster, connected: Iterable[PeerId], may_renew: Callable[[RealmTime], bool], time: RealmTime
    ) -> bool:
        """Plan or cancel a rotation, and return whether the owner must sign it now."""
        if not self._ledger.is_admin(self._own) or self.is_sealing:
            self.cancel()
            return False
        is_key_lost = self._keyless_since is not None and time.now >= self._keyless_since + KEYLESS_S
        is_renewal = self._is_renewal_due(time) and may_renew(time)
        is_rested = self._outranked_ms is None or abs(time.now_ms - self._outranked_ms) >= OUTRANKING_INTERVAL_MS
        is_outranked = is_rested and bool(self._ledger.epochs_above_current())
        if not (is_renewal or is_key_lost or is_outranked or self._is_outlasted or self.current_epoch is None):
            self.cancel()
            return False
        if self.due_at is None:
            self.due_at = time.now + self._delay_s(roster, time)
        # A connected member whose certificate has expired would be refused during the delay.
        expired = (peer for peer in connected if peer not in roster.valid)
        is_awaited = is_renewal and any(peer in self._lapsing and peer not in self._unrenewable for peer in expired)
        if time.now < self.due_at and not is_awaited:
            return False
        self._scheduled_ms = time.now_ms
        if is_outranked:
            self._outranked_ms = time.now_ms
        return True

    def _is_renewal_due(self, time: RealmTime) -> bool:
        interval_ms, last_ms = epoch_interval_ms(self._ledger), self._scheduled_ms
        is_old = abs(time.now_ms - (self.epoch_issued_ms or 0)) >= interval_ms
        # Admins whose clocks are days apart would outbid each other without the pause.
        is_paused = last_ms is not None and abs(time.now_ms - last_ms) < interval_ms // 2
        return (is_old and not is_paused) or any(peer not in self._unrenewable for peer in self._lapsing)

    def _delay_s(self, roster: Roster, time: RealmTime) -> float:
        """One epoch is enough, so admins stagger their rotations. One that has just signed goes first."""
        if time.now - self._signed_at < ROTATION_DELAY_MAX_S:
            return 0.5 + self._rng.random()
        admins = sum(self._ledger.is_admin(peer) for peer in roster.valid)
        return 2.0 + self._rng.random() * min(float(admins), ROTATION_DELAY_MAX_S)

    # The envelopes of this node's epoch

    @property
    def is_sealing(self) -> bool:
        """Whether the envelopes of this node's last epoch are still being signed."""
        return self._draft is not None

    def begin_sealing(self, draft: EnvelopesDraft) -> None:
        """Note the unsigned envelopes of a new epoch, which replace any earlier ones."""
        self._draft, self._is_draft_new = draft, True

    def sealing_owed(self) -> list[SealEnvelopes]:
        """Return the request that the shell sign the envelopes, once."""
        is_new, self._is_draft_new = self._is_draft_new, False
        return [SealEnvelopes(self._draft)] if is_new and self._draft is not None else []

    def end_sealing(self, draft: EnvelopesDraft, entry: LedgerEntry) -> None:
        """Add the signed envelopes to the ledger."""
        assert isinstance(entry.content, EpochEnvelopes)
        self._ledger.restore([entry])
        self._unrenewable = {peer: None for peer in draft.roles if peer not in entry.content.sealed}
        if self._draft is draft:
            self._draft = None
