"""Admission: ledgers are compared on each connection before any other traffic (docs/spec/realm.md §11). Pure.

A link is one ledger stream, to a peer that has proved the realm's secret. That proof says little, since former members
and holders of old invites have the secret. So a peer gets entries only when the ledger lists it, and keys only when it
is admitted. Entries count from any sender: their signatures speak for them.

A hub has thousands of links to leaves. So a message visits its own link, a join visits the links to full members and to
the leaves that wait for it, and only other changes visit all.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final

from dep2p.errors import GovernanceError, ProtocolError
from dep2p.identity import Identity, verify
from dep2p.protocols.realm.keys import RealmKeys
from dep2p.protocols.realm.ledger.clocks import CLOCK_SET_MS, UNSET_CLOCK, clock_disagreement
from dep2p.protocols.realm.ledger.effects import (
    AdmissionEffect,
    LedgerChanged,
    LinkBroken,
    LinkJudged,
    RealmTime,
    SealEnvelopes,
    SendLedger,
)
from dep2p.protocols.realm.ledger.entries import (
    NEVER_MS,
    EpochEnvelopes,
    InviteClaim,
    LedgerEntry,
    MemberGrant,
    decode_entry,
    sign_entry,
)
from dep2p.protocols.realm.ledger.epoch_keys import EpochKey, level_of
from dep2p.protocols.realm.ledger.keyring import Keyring
from dep2p.protocols.realm.ledger.link import LinkState
from dep2p.protocols.realm.ledger.messages import (
    CHALLENGE_BYTES,
    WITHHELD,
    FleetMessage,
    LedgerAnnounce,
    LedgerChallenge,
    LedgerClaim,
    LedgerClock,
    LedgerDone,
    LedgerEnrol,
    LedgerEntries,
    LedgerExcerpt,
    LedgerFetch,
    LedgerHave,
    LedgerKeys,
    LedgerLeaf,
    LedgerMessage,
    LedgerName,
    LedgerNeed,
    LedgerProof,
    LedgerSummary,
    LedgerVerdict,
    LedgerVoucher,
    LedgerWantKeys,
    LedgerWantVoucher,
    WitnessMessage,
    in_messages,
)
from dep2p.protocols.realm.ledger.news import LedgerNews
from dep2p.protocols.realm.ledger.roster import Roster
from dep2p.protocols.realm.ledger.signer import ADMIN_GRANT, EnvelopesDraft, InviteTicket, LedgerSigner
from dep2p.protocols.realm.ledger.state import EPOCHS_MAX, RealmLedger
from dep2p.protocols.realm.ledger.terms import MemberTerms
from dep2p.protocols.realm.ledger.witnesses import (
    ASKED_MAX,
    CHALLENGE_INTERVAL_S,
    WitnessRule,
    WitnessWait,
    vouched_bytes,
)
from dep2p.protocols.realm.marks import LEAF_MARK
from dep2p.types import PeerId, Rng

if TYPE_CHECKING:
    from dep2p.protocols.realm.ledger.excerpt import LeafWatch
    from dep2p.protocols.realm.ledger.leaf import LeafLedger

CATCH_UP_S: Final = 3.0
"""Seconds for which a node that was alone admits no peer, unless it has compared with enough members."""
WITNESSES: Final = 3
DISAGREEMENT_S: Final = 30.0
"""Seconds of silence after which different ledgers stay different."""
SLEPT_MS: Final = 60_000
"""A jump of this size in the wall clock, against the monotonic clock, means that the machine has slept."""
EPOCH_INTERVAL_MS: Final = 86_400_000
RENEWALS_PER_LIFE: Final = 4
"""Epochs within the life of a certificate, at least."""
ROTATION_DELAY_MAX_S: Final = 300.0
OUTRANKING_INTERVAL_MS: Final = 600_000
"""Leaves need the current epoch to be the highest. Admins whose ledgers differ outbid each other this slowly."""
KEYLESS_S: Final = 60.0
"""Seconds for which an admin waits for the key of another admin's epoch."""
UNLISTED_ENTRY_BYTES_MAX: Final = 65_536
SAMPLED_LINKS: Final = 16
"""The oldest links, whose peers count for clocks and as witnesses even if they are leaves."""
SEALED_INLINE_MAX: Final = 128
"""The envelopes for more members than this are signed off the event loop."""
ENROL_TIMEOUT_S: Final = 10.0
"""Seconds for which a leaf is not refused after its claim was passed to an admin."""


def _clock(time: RealmTime, *, wants_reply: bool) -> LedgerClock:
    return LedgerClock(min(max(0, time.now_ms), NEVER_MS), wants_reply)


class RealmAdmission:
    """The ledger, the keys and the ledger links of one node in one realm."""

    def __init__(
        self, identity: Identity, keys: RealmKeys, charter_id: bytes | None, rng: Rng, rule: WitnessRule | None = None
    ) -> None:
        self.ledger: RealmLedger = RealmLedger(keys.realm_id, charter_id)
        self.keyring: Keyring = Keyring(keys.member_key)
        self.roster: Roster = Roster(self.ledger, 0)
        self.has_ledger: bool = charter_id is not None
        """Whether only listed peers are members. It never becomes false again."""
        self.counts: Counter[str] = Counter()
        self.leaf: LeafLedger | None = None
        """None while this node keeps the whole ledger."""
        self.has_only_excerpts: bool = False
        """Whether this full member got its ledger from leaves in this run, and has admitted no full member since."""
        self.needs_admin: bool = False
        """Whether a claim waits for a link to an admin. The shell resets it."""
        self.has_lost_changes: bool = False
        """Whether a leaf has shown that this node once knew exclusions that it lacks now. The shell resets it."""
        self._identity = identity
        self._own = identity.peer_id
        self._rng = rng
        self._links: dict[int, LinkState] = {}
        self._full_links: dict[int, LinkState] = {}
        """The links whose peers have sent a summary."""
        self._expectant: dict[str, dict[int, None]] = {}
        """The links of leaves, by the subjects whose certificates they wait for."""
        self._news = LedgerNews(self.ledger)
        self._draft: EnvelopesDraft | None = None
        """The envelopes that the shell is signing, or has yet to get."""
        self._is_draft_new = False
        self._is_revised: bool = False
        """Whether anything but joins has happened since the last `LedgerChanged`."""
        self._lacked_epoch = False
        self._claim: LedgerEntry | None = None
        self._invitation = b""
        self._proposed_name = ""
        self._keys_version: int = 0
        self._member_keys = self.keyring.member_keys(0.0)
        self._missing_keys: tuple[bytes, ...] = ()
        self._current_epoch: bytes | None = None
        self._epoch_issued_ms: int | None = None
        self._lapsing: dict[PeerId, None] = {}
        self._unrenewable: dict[PeerId, None] = {}
        """Members for which this node's last epoch has no envelope: another epoch would not help them."""
        self._keyless_since: float | None = None
        self._catch_up_until: float | None = None
        self._witnesses: dict[PeerId, None] = {}
        """The other members before the catching up: a thief can add and remove members in it."""
        self._wait = WitnessWait(self._own, rule or WitnessRule())
        self._rotate_at: float | None = None
        self._scheduled_ms: int | None = None
        """The time of this node's last epoch that it signed by itself. By the wall clock, which counts a suspend."""
        self._outranked_ms: int | None = None
        """The same for its last epoch that answered a higher one than the current."""
        self._is_outlasted = False
        self._has_clock_stepped = False
        self._signed_at = float("-inf")
        self._has_signed = False
        self._has_slept = False
        self._time: RealmTime | None = None

    # Queries

    def grant_of(self, peer: PeerId) -> MemberGrant | None:
        """Return the terms of a member; None for a peer that is removed, expired or unknown."""
        return self.roster.valid.get(peer) if self.has_ledger else ADMIN_GRANT

    def takes_records_of(self, peer: PeerId) -> bool:
        """Whether the peer's record counts. That of an expired member does: its addresses lead to the renewal."""
        return not self.ledger.entries or self._may_read(peer)

    def is_admitted(self, link: int) -> bool:
        """Whether both ends of the link admit each other."""
        state = self._links.get(link)
        return state is not None and state.verdict == "" and state.peer_verdict == ""

    def admits(self, link: int) -> bool:
        """Whether this end of the link admits the other."""
        state = self._links.get(link)
        return state is not None and state.verdict == ""

    def refusal(self, link: int) -> str | None:
        """Return why one end of the link refuses the other; None while neither does."""
        state = self._links.get(link)
        if state is not None and state.verdict and (self._own in self.roster.valid or not state.peer_verdict):
            return f"this node does not admit {state.peer}: {state.verdict}"
        if state is not None and state.peer_verdict:
            return f"{state.peer} does not admit this node: {state.peer_verdict}"
        return None

    def refused_by(self) -> dict[PeerId, str]:
        """Return the reasons of the peers that refuse this node, without those of peers that it knows to be out."""
        valid = self.roster.valid
        links = [each for each in self._links.values() if each.peer in valid or self._own not in valid]
        return {each.peer: each.peer_verdict for each in links if each.peer_verdict}

    def is_expected(self, link: int) -> bool:
        """Whether the link's peer is listed, or has shown an open invite."""
        state, now_ms = self._links.get(link), 0 if self._time is None else self._time.now_ms
        if state is None or self._may_read(state.peer):
            return state is not None
        return self._is_open(state.claim, now_ms)

    def _is_open(self, claim: LedgerEntry | None, now_ms: int) -> bool:
        key = None if claim is None else claim.signer
        return key is not None and key in self.ledger.invitations and self.ledger.invite_state(key, now_ms) == "open"

    def disagreeing(self, now: float) -> list[PeerId]:
        """Return the admitted peers that keep a different ledger."""
        links = self._full_links.values() if self.leaf is None else ()
        quiet = (each for each in links if each.verdict == "" and now - each.active_at > DISAGREEMENT_S)
        return [each.peer for each in quiet if each.peer_summary not in (self.ledger.summary, WITHHELD)]

    def clock_doubt(self, time: RealmTime) -> str:
        """Return why this node's clock may be wrong; "" when nothing speaks against it."""
        recent = (self.ledger.entries[each].issued_ms for each in self.ledger.envelopes or self.ledger.epochs)
        if time.now_ms < CLOCK_SET_MS <= max(recent, default=0):
            return UNSET_CLOCK
        return clock_disagreement(self.clock_offsets(time), self._epoch_interval_ms())

    @property
    def awaits_clocks(self) -> bool:
        """Whether a member has not yet answered the question for its time."""
        return any(not each.has_told_clock for each in self._listed_links())

    def _listed_links(self) -> list[LinkState]:
        """Return the links to listed full members, and to a few leaves."""
        listed = (each for each in self._links.values() if self._may_read(each.peer))
        links = self._full_links | {each.number: each for each in islice(listed, SAMPLED_LINKS)}
        return [each for each in links.values() if self._may_read(each.peer)]

    @property
    def current_key(self) -> EpochKey | None:
        """The key that seals; None when this node lacks it, or no epoch covers all removals."""
        return None if self._lacked_epoch else self.keyring.current

    @property
    def is_sealing(self) -> bool:
        """Whether the envelopes of this node's last epoch are still being signed."""
        return self._draft is not None

    def is_stale(self, time: RealmTime) -> bool:
        """Whether two epochs are overdue. Either no admin is up, or this node's neighbours get no news."""
        issued_ms = self._epoch_issued_ms
        return issued_ms is not None and time.now_ms - issued_ms > 2 * self._epoch_interval_ms()

    def clock_offsets(self, time: RealmTime) -> dict[PeerId, int]:
        """Return the offsets of the members' clocks. An unset clock does not count against one that is set."""
        least_ms = CLOCK_SET_MS - time.now_ms if time.now_ms >= CLOCK_SET_MS else -NEVER_MS
        offsets = ((each.peer, each.clock_offset_ms) for each in self._listed_links())
        return {peer: offset for peer, offset in offsets if offset is not None and offset >= least_ms}

    @property
    def is_refused(self) -> bool:
        """Whether this node is removed, or is no member and has a refusal from each peer."""
        verdicts = [each.peer_verdict for each in self._links.values()]
        is_member = self._own in self.roster.valid
        return self._own in self.ledger.removals or (not is_member and bool(verdicts) and all(verdicts))

    @property
    def is_outdated(self) -> bool:
        """Whether the ledger comes from a backup, and no wait for witnesses has ended since."""
        return self._wait.is_outdated

    def waiting_for_witnesses(self) -> list[PeerId]:
        """Return the peers that wait because this node was away, and has heard too few members since."""
        if self._wait.until is None or self._catch_up_until is not None:
            return []
        return [each.peer for each in self._links.values() if each.verdict is None and each.peer_summary]

    def next_deadline(self, time: RealmTime) -> float:
        """Return when `settle` is due."""
        duty_at = self._rotate_at if self._catch_up_until is None else self._catch_up_until
        times = [duty_at, self.keyring.next_deadline(time.now), self._wait.until]
        times += self._news.deadlines() if self.leaf is None else self.leaf.deadlines(time.now)
        if self._wait.until is not None:
            times += [each.challenge_at for each in self._full_links.values() if each.challenge_at > time.now]
        boundary = time.now + (self.roster.until_ms - time.now_ms + 1) / 1000
        return min([boundary, *(each for each in times if each is not None)])

    # Events

    def restore(self, entries: Iterable[LedgerEntry], keys: Iterable[EpochKey], time: RealmTime) -> None:
        """Take what an earlier run has stored; `settle` must follow."""
        self.has_ledger = True
        self.ledger.restore(entries)
        self.keyring.put(keys)
        self.keyring.follow(self.ledger, self._identity, time.now)
        self.keyring.end_grace()

    def mark_outdated(self) -> None:
        """Note that the stored ledger comes from a backup. Call it after `restore`, and before the first link."""
        self._wait.is_outdated = True
        for entry in self.ledger.entries.values():
            self._wait.received(entry)

    def become_leaf(self) -> None:
        """Keep only an excerpt from now on, unless this node is an admin. Call it before the first link."""
        from dep2p.protocols.realm.ledger.leaf import LeafLedger

        if not self.ledger.is_admin(self._own):
            self.ledger.is_excerpt = True
            self.leaf = LeafLedger(self._own, self.ledger, self.keyring)

    def present(self, ticket: InviteTicket, time: RealmTime, name: str = "") -> list[AdmissionEffect]:
        """Show an invite to each peer until this node has a certificate, and propose a name until it has one."""
        self._proposed_name = name or self._proposed_name
        self.has_ledger = True
        self._claim = sign_entry(InviteClaim(self._own), 0, self.ledger.realm_id, [Identity(ticket.seed)])
        self._invitation = ticket.invitation
        for state in self._links.values():
            if state.peer_verdict and self._own not in self.ledger.certificates:
                state.peer_verdict = None  # it was about an earlier invite
        return [LedgerChanged(is_own=False), *self.settle(time)]

    def signer(self, time: RealmTime) -> LedgerSigner:
        """Return the means to sign entries; `signed` must follow. Raises GovernanceError on a leaf."""
        if self.leaf is not None:
            remedy = "restart it to fetch the rest" if self.ledger.is_admin(self._own) else "use an admin's node"
            raise GovernanceError(f"this node is a leaf, and holds only a part of the ledger: {remedy}")
        return LedgerSigner(self.ledger, self._identity, self._rng, time.now_ms, self.clock_doubt(time), self._seal)

    def sealed(self, draft: EnvelopesDraft, entry: LedgerEntry, time: RealmTime) -> list[AdmissionEffect]:
        """Take the result of a `SealEnvelopes`."""
        self._add_envelopes(draft, entry)
        return self.settle(time)

    def _seal(self, draft: EnvelopesDraft) -> None:
        self.keyring.put([draft.key])  # connected members get it from this node, without an envelope
        self._draft, self._is_draft_new = draft, True
        if len(draft.roles) <= SEALED_INLINE_MAX:
            self._add_envelopes(draft, draft.sign())

    def _add_envelopes(self, draft: EnvelopesDraft, entry: LedgerEntry) -> None:
        assert isinstance(entry.content, EpochEnvelopes)
        self.ledger.restore([entry])
        self._has_signed = True
        self._unrenewable = {peer: None for peer in draft.roles if peer not in entry.content.sealed}
        self._draft = None if self._draft is draft else self._draft

    def check_clock(self, time: RealmTime) -> list[AdmissionEffect]:
        """Ask the members for their time again if it disagrees: one of them may just have set its clock."""
        if self.clock_doubt(time):
            self._ask_clocks_again()
        return self.settle(time)

    def signed(self, time: RealmTime) -> list[AdmissionEffect]:
        """Spread what this node has signed, with a new epoch when a peer has lost its right to the key."""
        self._has_signed = True
        self._signed_at = time.now
        if self.ledger.is_admin(self._own) and self.ledger.current_epoch() is None:
            self._rotate(time)
        return self.settle(time)

    def opened(
        self,
        link: int,
        peer: PeerId,
        time: RealmTime,
        *,
        is_verified: bool = False,
        features: Sequence[str] = (),
        is_dialed: bool = False,
    ) -> list[AdmissionEffect]:
        """Begin a link. ``is_verified``: its connection was in use before the realm had a ledger."""
        self._observe(time)
        was_away = self._has_slept or not (is_verified or any(self.is_admitted(each) for each in self._links))
        if was_away and self._catch_up_until is None and self.leaf is None:
            self._catch_up_until = time.now + CATCH_UP_S
            self._witnesses = {each: None for each in self.roster.listed if each != self._own}
            if self._wait.until is None or self._has_slept:
                self._wait.begin(
                    self._witnesses, self._rng.randbytes(CHALLENGE_BYTES), time.now, has_slept=self._has_slept
                )
            if self._has_slept:  # links from before the sleep are no witnesses
                for each in self._links.values():
                    each.is_compared = each.is_compared and each.verdict != ""
        self._has_slept = False
        state = self._links[link] = LinkState(
            link,
            peer,
            may_be_leaf=LEAF_MARK in features,
            is_dialed=is_dialed,
        )
        if self.leaf is not None:
            self.leaf.opened(state, time.now)
            return [SendLedger(link, LedgerLeaf()), *self.settle(time, only=link)]
        return self.settle(time, only=link)

    def closed(self, link: int) -> None:
        """Forget a link."""
        state = self._links.pop(link, None)
        if state is None:
            return
        self._full_links.pop(link, None)
        self._judge_forgotten(state)
        self._expect(state, ())
        self._news.closed(link)
        if self.leaf is not None:
            self.leaf.closed(link)
        if state.verdict == "" and self._time is not None:
            self._wait.parted(state.peer, self._time.now)

    def received(self, link: int, message: LedgerMessage, time: RealmTime) -> list[AdmissionEffect]:
        """Take one message."""
        state = self._links.get(link)
        if state is None:
            return []
        if isinstance(message, WitnessMessage):
            return [*self._on_witness(link, message, time), *self.settle(time, only=link)]
        state.active_at, state.may_be_leaf = time.now, False
        try:
            if isinstance(message, FleetMessage):
                replies = self._on_fleet_message(state, message, time)
            else:
                replies = self._on_message(state, message, time)
        except ProtocolError as error:
            self.closed(link)
            return [LinkBroken(link, error), *self.settle(time)]
        # More of the ledger may follow; a removal does not wait for it.
        is_push = state.asked_at is None and self.leaf is None and self.is_admitted(link)
        if isinstance(message, LedgerEntries) and not is_push:
            if not any(self.grant_of(peer) for peer in self.ledger.removals):
                return []
        return [*(SendLedger(link, reply) for reply in replies), *self.settle(time, only=link)]

    def settle(self, time: RealmTime, *, only: int | None = None) -> list[AdmissionEffect]:
        """Draw all conclusions from the ledger and the time. ``only``: the one link on which something happened."""
        self._observe(time)
        only = None if self._has_clock_stepped else only
        has_changed = self._refresh(time)
        is_for_all = self._ends_catch_up(time) | self._ends_wait(time) or only is None or self.leaf is not None
        links = {only: self._links[only]} if only is not None and only in self._links else {}
        effects: list[AdmissionEffect] = []
        if self._catch_up_until is None and self.leaf is None:
            is_for_all = is_for_all or self._is_revised
            visited = list((self._links if is_for_all else links).values())
            effects += self._redeem(visited, time, with_bearers=has_changed or is_for_all)
            self._name_members(visited, time)
            has_changed = self._refresh(time) or has_changed
            self._rotate_when_due(visited, time)
            has_changed = self._refresh(time) or has_changed
        news = self._news.take(time.now) if has_changed else []
        if has_changed:
            effects.insert(0, LedgerChanged(self._has_signed, () if self._is_revised else tuple(news)))
        if self._draft is not None and self._is_draft_new:
            effects.append(SealEnvelopes(self._draft))
        if self._news.has_become_quiet(time.now) or has_changed:
            links |= self._full_links | self._links_expecting(news)
        links = self._links if is_for_all or self._is_revised else links
        self._has_signed = self._is_revised = self._is_draft_new = False
        is_new_epoch = any(each.id == self._current_epoch for each in news) and self.leaf is None
        for link, state in links.items():
            before = state.verdict
            effects += self._offer_key(state) if is_new_epoch else []
            effects += [SendLedger(link, message) for message in self._advance(state, news, time)]
            if state.verdict != before or link == only:
                effects.append(LinkJudged(link))
        return effects

    def _offer_key(self, state: LinkState) -> list[SendLedger]:
        """Send the key ahead of its epoch, so that the peer can seal and open without a pause."""
        key, grant = self.keyring.current, self.roster.valid.get(state.peer)
        if key is None or grant is None or not self.is_admitted(state.number):
            return []
        return [SendLedger(state.number, LedgerKeys((key.at(level_of(grant.role)),)))]

    def _links_expecting(self, joins: Iterable[LedgerEntry]) -> dict[int, LinkState]:
        peers = [peer for entry in joins if (peer := entry.subject)]
        subjects = (*peers, *map(self.roster.name_of, peers))
        return {link: self._links[link] for each in subjects for link in self._expectant.get(each, ())}

    def _expect(self, state: LinkState, subjects: tuple[str, ...]) -> None:
        for each in state.expected:
            del self._expectant[each][state.number]
            if not self._expectant[each]:
                del self._expectant[each]
        state.expected = subjects
        for each in subjects:
            self._expectant.setdefault(each, {})[state.number] = None

    # Messages

    def _on_fleet_message(self, state: LinkState, message: FleetMessage, time: RealmTime) -> Sequence[LedgerMessage]:
        ledger, leaf = self.ledger, self.leaf
        match message:
            case LedgerLeaf():
                state.is_leaf, state.is_compared = True, leaf is not None
            case LedgerFetch():
                ids = dict.fromkeys(message.ids) if self._may_read(state.peer) else {}
                held = in_messages(ledger.entries[each] for each in ids if each in ledger.entries)
                if leaf is not None and not ids:
                    leaf.withheld(state)
                return held if leaf is None else [*held, LedgerDone()]
            case LedgerProof() if leaf is not None:
                leaf.proved(state, message.mac)
            case LedgerExcerpt() if leaf is not None:
                self._end_trial(state)
                leaf.answered(state, message)
            case LedgerNeed() if leaf is None and state.is_leaf:
                return self._on_need(state, message)
            case LedgerAnnounce() if leaf is None and self._may_read(state.peer):
                return self._news.announced(state, message.ids, time.now)
            case LedgerEnrol() if leaf is None and state.verdict == "" and ledger.is_admin(self._own):
                claim = self._checked_claim(message.entry)
                if claim.subject is not None and self._is_redeemable(claim, time):
                    self._certify(claim.subject, claim.signer, message.name, time)
            case _:
                pass
        return []

    def _on_need(self, state: LinkState, need: LedgerNeed) -> list[LedgerMessage]:
        """Note what a leaf asks for, and fetch what only the leaf has: this node may have been away."""
        from dep2p.protocols.realm.ledger.excerpt import LeafWatch

        is_first, state.watch = state.watch is None, state.watch or LeafWatch()
        state.watch.take(need)
        is_listed = self._may_read(state.peer)  # another peer does not learn which entries exist
        if not is_first and not (need.is_whole and state.asked_at is None):
            return []
        lacking = tuple(each for each in need.ids if not is_listed or each not in self.ledger.entries)
        state.peer_summary, state.is_compared = WITHHELD, not lacking
        state.watch.is_ahead |= bool(lacking)
        state.asked_at = (WITHHELD, WITHHELD) if lacking else None
        return [LedgerFetch(lacking)] if lacking else []

    def _checked_claim(self, encoded: bytes, peer: PeerId | None = None) -> LedgerEntry:
        claim = decode_entry(encoded)
        is_claim = isinstance(claim.content, InviteClaim) and peer in (None, claim.subject)
        if not is_claim or not claim.has_valid_signatures(self.ledger.realm_id):
            raise ProtocolError("a claim is forged, or is another peer's")
        return claim

    def _on_message(self, state: LinkState, message: LedgerMessage, time: RealmTime) -> Sequence[LedgerMessage]:
        match message:
            case LedgerSummary():
                state.peer_summary, state.owes_comparison = message.digest, self.leaf is None
                self._full_links[state.number] = state
                return self._compare_when_due(state)
            case LedgerHave():
                held = dict.fromkeys(message.ids)
                entries = self.ledger.entries.values() if self._may_read(state.peer) else ()
                return [*in_messages(each for each in entries if each.id not in held), LedgerDone()]
            case LedgerEntries():
                self._on_entries(state, message.entries, time)
            case LedgerDone():
                self._judge_forgotten(state)
                return self._on_done(state)
            case LedgerClaim():
                state.claim, state.forwarded_at = self._checked_claim(message.entry, state.peer), None
                state.verdict = None if state.verdict else state.verdict
            case LedgerWantKeys():
                state.wanted_keys, state.owes_keys = message.ids, True
            case LedgerKeys():
                wanted = dict.fromkeys(state.sent_want)
                self.keyring.put(key for key in message.keys if key.id in wanted)
                state.offered_key = next((key for key in message.keys if key.id not in wanted), None)
                state.awaits_keys = False
            case LedgerVerdict():
                state.peer_verdict = message.refusal
            case LedgerName():
                state.proposed_name = message.name
            case LedgerClock():
                self._observe(time)
                state.clock_offset_ms, state.has_told_clock = message.now_ms - time.now_ms, True
                return [_clock(time, wants_reply=False)] if message.wants_reply else []
            case _:
                pass
        return []

    def _has_heard(self, state: LinkState) -> bool:
        # A leaf knows of other members' removals only by their epochs.
        hides_news = state.is_leaf and self.ledger.current_epoch() not in self.ledger.ranked_epochs()[:1]
        return state.is_compared and state.peer in self.roster.valid and not hides_news

    def _on_witness(self, link: int, message: WitnessMessage, time: RealmTime) -> list[SendLedger]:
        state, wait = self._links[link], self._wait
        if state.peer not in self.roster.valid:
            return []
        if isinstance(message, LedgerChallenge):
            if time.now < state.peer_challenge_at:
                return []
            others = [each.number for each in self._listed_links() if each.peer != state.peer and self._has_heard(each)]
            others.sort(key=lambda each: (self._links[each].is_leaf, self._rng.random()))
            state.peer_nonce, state.asked_vouchers = message.nonce, tuple(others[:ASKED_MAX])
            state.peer_challenge_at = time.now + CHALLENGE_INTERVAL_S / 2
            return [SendLedger(each, LedgerWantVoucher(message.nonce)) for each in state.asked_vouchers]
        signed = vouched_bytes(self.ledger.realm_id, message.nonce, state.peer)
        if isinstance(message, LedgerWantVoucher):
            # Also while this node waits itself: after the restart of a relay, all behind it do.
            if not state.is_compared:
                return []
            return [SendLedger(link, LedgerVoucher(message.nonce, self._own, self._identity.sign(signed)))]
        if wait.until is not None and message.nonce == wait.nonce and state.is_compared:
            if message.signer in wait.known and verify(message.signer, signed, message.signature):
                wait.vouchers[message.signer] = None
        passed: list[SendLedger] = []
        for number, each in self._full_links.items():
            if each.peer_nonce == message.nonce and link in each.asked_vouchers:
                each.asked_vouchers = tuple(asked for asked in each.asked_vouchers if asked != link)
                passed.append(SendLedger(number, message))
        return passed

    def _compare_when_due(self, state: LinkState) -> list[LedgerMessage]:
        if not state.owes_comparison or self._news.is_fetching_for(state):
            return []
        state.owes_comparison = False
        return self._compare(state, None) if state.asked_at is None else []

    def _compare(self, state: LinkState, asked_at: tuple[bytes, bytes] | None) -> list[LedgerMessage]:
        """Ask for entries while the ledgers differ and the last answer, or the peer, has changed something."""
        if state.peer_summary == WITHHELD:
            state.asked_at = None
            return []
        if self.ledger.revision != self.roster.revision:
            self.ledger.prune()
        both = (self.ledger.summary, state.peer_summary)
        if both[0] == both[1] or both == asked_at:
            state.asked_at, state.is_compared = None, True
            return []
        state.asked_at = both
        return [LedgerHave(self.ledger.ids_for(state.peer))]

    def _on_entries(self, state: LinkState, entries: Sequence[bytes], time: RealmTime) -> None:
        ledger = self.ledger
        if self._invitation and not ledger.entries:
            ledger = state.trial = state.trial or RealmLedger(ledger.realm_id, ledger.charter_id)
        for encoded in entries:
            # An unlisted peer needs neither a large entry nor a claim to show that it is a member.
            is_listed = ledger is not self.ledger or self.leaf is not None or self._may_read(state.peer)
            entry = decode_entry(encoded) if is_listed or len(encoded) <= UNLISTED_ENTRY_BYTES_MAX else None
            if entry is None or (isinstance(entry.content, InviteClaim) and not is_listed):
                self.counts["ledger_entry_of_unlisted"] += 1
                continue
            if self.leaf is not None and not self.leaf.takes(state, entry):
                continue
            outcome = ledger.add(entry, time.now_ms)
            if outcome == "added" and self.leaf is None and len(ledger.entries) == 1:
                self.has_only_excerpts = state.is_leaf
            if outcome == "added" and self.leaf is None and state.verdict == "" and not state.is_leaf:
                state.has_entries[entry.id] = None
            if outcome == "added":
                self._note_if_forgotten(state, entry)
            if (key := state.offered_key) and (epoch := ledger.epochs.get(entry.id)) and epoch.key_id == key.id:
                self.keyring.put([key])
            self.counts[f"ledger_entry_{outcome}"] += 1
            if outcome == "forged":
                raise ProtocolError("a ledger entry has a wrong signature")

    def _on_done(self, state: LinkState) -> list[LedgerMessage]:
        if state.asked_at is None:
            raise ProtocolError("a ledger stream received a response that was not requested")
        self._end_trial(state)
        state.is_compared = state.is_compared or state.is_leaf
        return self._compare(state, state.asked_at)

    def _note_if_forgotten(self, state: LinkState, entry: LedgerEntry) -> None:
        """A node stores its entries before it sends them, so one that comes back shows that its ledger was set back."""
        self._wait.received(entry)
        if state.is_leaf and entry.id in self.ledger.epochs:
            # A restored admin outranks another admin's epoch too, and then nothing shows what it lacks.
            if entry.signer == self._own or (self.is_outdated and self.ledger.is_admin(self._own)):
                state.forgotten.append(entry.id)

    def _judge_forgotten(self, state: LinkState) -> None:
        """Set `has_lost_changes` if the newest forgotten epoch was more than a rotation."""
        ledger, forgotten, state.forgotten = self.ledger, state.forgotten, []
        if not forgotten:
            return
        newest = next((each for each in ledger.ranked_epochs()[:EPOCHS_MAX] if each in forgotten), None)
        known = {
            ledger.exclusions,
            *(epoch.exclusions for each, epoch in ledger.epochs.items() if each not in forgotten),
        }
        self.has_lost_changes |= newest is not None and ledger.epochs[newest].exclusions not in known

    def _end_trial(self, state: LinkState) -> None:
        trial, state.trial = state.trial, None
        if trial is not None and self._invitation in trial.entries:
            self.ledger.restore(trial.entries.values())
            self._catch_up_until = None

    def _may_read(self, peer: PeerId) -> bool:
        """Whether the peer gets entries: also with an expired certificate, whose renewal is among them."""
        ledger = self.ledger
        return ledger.may_read(peer) or (peer in self.roster.valid and peer not in ledger.removals)

    # Conclusions

    def _observe(self, time: RealmTime) -> None:
        last, self._time = self._time, time
        step_ms = 0.0 if last is None else time.now_ms - last.now_ms - (time.now - last.now) * 1000
        if abs(step_ms) > SLEPT_MS:
            self._has_slept = self._has_slept or step_ms > 0
            self._has_clock_stepped = True
            self._rotate_at = None  # the members' answers come first
            for state in self._links.values():
                state.clock_offset_ms = None
            self._ask_clocks_again()

    def _ask_clocks_again(self) -> None:
        for state in self._links.values():
            state.has_asked_clock = state.has_told_clock = False

    def _refresh(self, time: RealmTime) -> bool:
        """Bring the roster and the keys up to date; return whether anything has changed."""
        ledger, roster, keyring = self.ledger, self.roster, self.keyring
        if self.leaf is not None:
            self.leaf.trim()
        elif roster.revision != ledger.revision:
            ledger.prune()  # first: any former member can send old envelopes again, which must count as no change
        joined = roster.follow(ledger, time.now_ms)
        is_stale = joined is None
        if joined:
            self._lapsing |= self._find_lapsing(joined, time)
        if is_stale:
            self.has_ledger = self.has_ledger or bool(ledger.entries)
            self.roster = Roster(ledger, time.now_ms)
            current = self._current_epoch = ledger.current_epoch()
            self._epoch_issued_ms = None if current is None else ledger.entries[current].issued_ms
            self._is_outlasted = bool(ledger.outlasting())
        if is_stale or self._has_clock_stepped:
            self._lapsing, self._has_clock_stepped = self._find_lapsing(self.roster.listed, time), False
        has_changed: bool = is_stale or keyring.version != self._keys_version or self._own in (joined or ())
        if has_changed:
            keyring.follow(ledger, self._identity, time.now)
            self._keys_version = keyring.version
            if keyring.current is not None:
                self._keyless_since = None
            elif self._keyless_since is None:
                self._keyless_since = time.now
            own = self.roster.valid.get(self._own)
            self._missing_keys = () if own is None else keyring.missing(ledger, level_of(own.role))
        before, self._member_keys = self._member_keys, keyring.member_keys(time.now)
        lacked, self._lacked_epoch = self._lacked_epoch, self.leaf is not None and self.leaf.lacks_epoch
        has_changed = has_changed or before != self._member_keys or lacked != self._lacked_epoch
        self._is_revised = self._is_revised or has_changed
        return has_changed or bool(joined)

    def _find_lapsing(self, peers: Iterable[PeerId], time: RealmTime) -> dict[PeerId, None]:
        """Return the members past half of their time. The last epoch's signer may have missed them, or the time."""
        ledger = self.ledger
        if ledger.charter is None:
            return {}
        soon_ms = time.now_ms + ledger.charter.certificate_life_ms // 2
        ending = (peer for peer in peers if self.roster.listed[peer].not_after_ms < soon_ms)
        return {peer: None for peer in ending if peer in ledger.certificates}

    def _ends_catch_up(self, time: RealmTime) -> bool:
        if self._catch_up_until is None:
            return False
        valid = self.roster.valid
        witnesses = {each.peer for each in self._full_links.values() if each.is_compared and each.peer in valid}
        is_alone = self._own in valid and len(self.roster.listed) == 1
        needed = 0 if is_alone else min(WITNESSES, len(self._witnesses) or 1)
        has_enough = len(self._witnesses.keys() & witnesses) >= needed
        if has_enough or time.now >= self._catch_up_until:
            self._catch_up_until = None
        return self._catch_up_until is None

    def _ends_wait(self, time: RealmTime) -> bool:
        wait = self._wait
        if wait.until is None:
            return False
        compared = [each.peer for each in self._listed_links() if self._has_heard(each)]
        if wait.has_enough(self.ledger, compared):
            wait.end()
        elif time.now >= wait.until:
            wait.end()
            self.counts["witnesses_too_few"] += 1
        return wait.until is None

    def _redeem(self, links: Iterable[LinkState], time: RealmTime, *, with_bearers: bool) -> list[SendLedger]:
        """Answer the claims of peers. An admin also certifies the bearers that other members have let in."""
        ledger = self.ledger
        is_admin = ledger.is_admin(self._own)
        forwarded: list[SendLedger] = []
        for state in links:
            claim = state.claim
            if claim is None or not self._is_redeemable(claim, time):
                continue
            admins = (n for n, each in self._full_links.items() if ledger.is_admin(each.peer))
            is_bearer = not state.is_leaf and ledger.invitations[claim.signer][1].is_bearer
            if is_admin:
                self._certify(state.peer, claim.signer, state.proposed_name, time)
            elif is_bearer or (admin := next(filter(self.is_admitted, admins), None)) is None:
                self._has_signed = True
                ledger.add(claim, time.now_ms)
                self.needs_admin |= claim.id not in ledger.entries
            elif state.forwarded_at is None or time.now >= state.forwarded_at + 2 * ENROL_TIMEOUT_S:
                state.forwarded_at = time.now
                forwarded.append(SendLedger(admin, LedgerEnrol(claim.encoded, state.proposed_name)))
        if is_admin and with_bearers and self._wait.until is None:
            for peer, key in ledger.bearers().items():
                if peer in self.roster.valid:
                    self._certify(peer, key, "", time)
        return forwarded

    def _is_redeemable(self, claim: LedgerEntry, time: RealmTime) -> bool:
        ledger, peer = self.ledger, claim.subject
        if peer is None or self._may_read(peer) or peer in ledger.removals:
            return False
        return self._is_open(claim, time.now_ms) and self._wait.trusts_invite(ledger, claim.signer)

    def _certify(self, peer: PeerId, invite: PeerId, name: str, time: RealmTime) -> None:
        self._has_signed = True
        try:
            self.signer(time).redeem(peer, invite, name)
        except GovernanceError:
            self.counts["ledger_signing_failed"] += 1

    def _name_members(self, links: Iterable[LinkState], time: RealmTime) -> None:
        """As an admin, name the members that joined without their name."""
        ledger = self.ledger
        if not ledger.is_admin(self._own) or self._wait.until is not None:
            return
        unnamed = {each.peer: each.proposed_name for each in links if self._awaits_name(each)}
        if not unnamed or self.clock_doubt(time) or ledger.fill >= 1.0:
            return
        signer, late = self.signer(time), ledger.late_users()  # a change would confirm these
        try:
            for peer, proposed in unnamed.items():
                if peer not in late and (name := signer.free_name(peer, proposed)):
                    self._has_signed = True
                    signer.admit(peer, MemberTerms(name=name))
        except GovernanceError:
            self.counts["ledger_signing_failed"] += 1

    def _awaits_name(self, state: LinkState) -> bool:
        """Whether the peer proposes a name and has none: it joined as a bearer, or another peer got that name."""
        if not state.proposed_name or not state.is_compared or self.roster.name_of(state.peer):
            return False
        held = self.ledger.certificates.get(state.peer)
        return held is not None and held[1].invite is not None and state.peer in self.roster.valid

    def _epoch_interval_ms(self) -> int:
        charter = self.ledger.charter
        life_ms = NEVER_MS if charter is None else charter.certificate_life_ms
        return min(EPOCH_INTERVAL_MS, life_ms // RENEWALS_PER_LIFE)

    def _trusts_clock(self, time: RealmTime) -> bool:
        """Whether this node may renew by itself. No later epoch revokes the time that a fast clock grants."""
        if self.clock_doubt(time):
            return False
        if self.clock_offsets(time) or not self.ledger.envelopes:
            return True
        # No member confirms the clock, so it must fit the ledger. Otherwise the renewal waits for the first member.
        earliest_ms = (self._epoch_issued_ms or 0) - self._epoch_interval_ms()
        return earliest_ms <= time.now_ms < self.ledger.renewed_until_ms

    def _is_renewal_due(self, time: RealmTime) -> bool:
        interval_ms, last_ms = self._epoch_interval_ms(), self._scheduled_ms
        is_old = abs(time.now_ms - (self._epoch_issued_ms or 0)) >= interval_ms
        # Admins whose clocks are days apart would outbid each other without the pause.
        is_paused = last_ms is not None and abs(time.now_ms - last_ms) < interval_ms // 2
        is_due = (is_old and not is_paused) or any(peer not in self._unrenewable for peer in self._lapsing)
        return is_due and self._trusts_clock(time)

    def _rotate_when_due(self, links: Iterable[LinkState], time: RealmTime) -> None:
        if not self.ledger.is_admin(self._own) or self.is_sealing:
            self._rotate_at = None
            return
        is_key_lost = self._keyless_since is not None and time.now >= self._keyless_since + KEYLESS_S
        is_renewal = self._is_renewal_due(time)
        is_rested = self._outranked_ms is None or abs(time.now_ms - self._outranked_ms) >= OUTRANKING_INTERVAL_MS
        is_outranked = is_rested and bool(self.ledger.epochs_above_current())
        if not (is_renewal or is_key_lost or is_outranked or self._is_outlasted or self._epoch_issued_ms is None):
            self._rotate_at = None
            return
        if self._rotate_at is None:
            self._rotate_at = time.now + self._rotation_delay_s(time)
        expired = (each.peer for each in (*links, *self._full_links.values()) if each.peer not in self.roster.valid)
        is_awaited = is_renewal and any(peer in self._lapsing and peer not in self._unrenewable for peer in expired)
        if is_awaited or time.now >= self._rotate_at:
            self._scheduled_ms = time.now_ms
            self._outranked_ms = time.now_ms if is_outranked else self._outranked_ms
            self._rotate(time)

    def _rotation_delay_s(self, time: RealmTime) -> float:
        """One epoch is enough, so admins stagger their rotations. One that has just signed goes first."""
        if time.now - self._signed_at < ROTATION_DELAY_MAX_S:
            return 0.5 + self._rng.random()
        admins = sum(self.ledger.is_admin(peer) for peer in self.roster.valid)
        return 2.0 + self._rng.random() * min(float(admins), ROTATION_DELAY_MAX_S)

    def _rotate(self, time: RealmTime) -> None:
        self._rotate_at = None
        self._has_signed = True
        try:
            self.signer(time).rotate(renews=self._trusts_clock(time))
        except GovernanceError:
            self.counts["ledger_signing_failed"] += 1

    def _entries_owed(self, state: LinkState, news: Sequence[LedgerEntry], now: float) -> Sequence[LedgerMessage]:
        if self.leaf is not None:
            return self.leaf.owed(state)
        if state.may_be_leaf:
            return []
        out = self._compare_when_due(state)
        if not state.is_leaf and self._may_read(state.peer):
            out += self._news.owed(state, news)
        elif state.sent_summary != WITHHELD:
            state.sent_summary = WITHHELD
            out.append(LedgerSummary(WITHHELD))
        state.active_at = now if out else state.active_at
        return out if state.watch is None else [*out, *self._excerpt_owed(state, state.watch)]

    def _excerpt_owed(self, state: LinkState, watch: "LeafWatch") -> list[LedgerMessage]:
        from dep2p.protocols.realm.ledger.excerpt import key_proof

        if not self._may_read(state.peer) or state.asked_at is not None:
            self._expect(state, (state.peer,))
            return []
        key, watch.key_id = self.keyring.keys.get(watch.key_id), b""
        out: list[LedgerMessage] = [] if key is None else [LedgerProof(key_proof(key, self._own, state.peer))]
        out += watch.owed(self.ledger, [self._own, state.peer, *([state.claim.signer] if state.claim else [])])
        if watch.unknown != state.expected:
            self._expect(state, watch.unknown)
        return out

    def _advance(self, state: LinkState, news: Sequence[LedgerEntry], time: RealmTime) -> list[LedgerMessage]:
        """Return what this node owes the peer now."""
        ledger = self.ledger
        out: list[LedgerMessage] = []
        if not state.has_asked_clock:
            state.has_asked_clock = True
            out.append(_clock(time, wants_reply=True))
        if state.sent_name != self._proposed_name and not self.roster.name_of(self._own):
            state.sent_name = self._proposed_name
            out.append(LedgerName(self._proposed_name))
        if self._claim is not None and state.sent_claim is not self._claim and self._own not in ledger.certificates:
            state.sent_claim = self._claim
            out.append(LedgerClaim(self._claim.encoded))
        out += self._entries_owed(state, news, time.now)
        verdict = self._judge(state, time)
        if self._wait.until is not None and self._catch_up_until is None and time.now >= state.challenge_at:
            if self._has_heard(state) and not state.is_leaf:
                state.challenge_at = time.now + CHALLENGE_INTERVAL_S
                out.append(LedgerChallenge(self._wait.nonce))
        if verdict == "":
            self.has_only_excerpts &= state.is_leaf
            out += self._exchange_keys(state)
            if state.awaits_keys and state.verdict != "":
                return out
        if verdict is not None and verdict != state.verdict:
            state.verdict = verdict
            if verdict:
                self.counts["admission_refused"] += 1
                self._count_refused_enrolment(state, time)
                out += self._proof_of_removal(state)
            out.append(LedgerVerdict(verdict))
        return out

    def _count_refused_enrolment(self, state: LinkState, time: RealmTime) -> None:
        """Count only claims on known invites: any holder of the realm's secret can make up another."""
        ledger, claim = self.ledger, state.claim
        if claim is not None and claim.signer in ledger.invitations and state.peer not in ledger.certificates:
            invite_state = ledger.invite_state(claim.signer, time.now_ms)
            if invite_state == "open":
                self.counts["enrolments_refused_not_certified"] += 1
            else:
                self.counts[f"enrolments_refused_invite_{invite_state}"] += 1

    def _judge(self, state: LinkState, time: RealmTime) -> str | None:
        """Return why the peer is refused, "" to admit it, or None when it is too early to say."""
        ledger, valid = self.ledger, self.roster.valid
        if state.peer in ledger.removals:
            return "it was removed from the realm"
        if self._own in ledger.removals:
            return "the node that it contacted was removed from the realm"
        if self.leaf is None:
            has_heard = bool(state.peer_summary and ledger.entries) and state.asked_at is None
        else:
            has_heard = bool(ledger.entries) and not self.leaf.is_undecided(state, time.now)
        if state.verdict != "" and (self._catch_up_until is not None or not has_heard):
            return None
        waits = self._wait.until is not None and state.verdict != ""
        if state.peer not in valid:
            waits = waits or (state.forwarded_at is not None and time.now < state.forwarded_at + ENROL_TIMEOUT_S)
            return None if waits and self._is_open(state.claim, time.now_ms) else self._why_not_valid(state, time)
        if self._own not in valid:
            return "the node that it contacted has no valid certificate"
        if waits and not self._wait.is_own_guest(ledger, state.peer):
            return None
        return "" if state.is_compared or state.verdict == "" else None

    def _why_not_valid(self, state: LinkState, time: RealmTime) -> str:
        ledger = self.ledger
        if state.peer in ledger.certificates:
            return "its certificate is not valid now; start an admin's node, which renews it, and check the clocks"
        if self.leaf is not None:
            return "the node that it contacted is a leaf, and has no hub that lists it; connect to a hub"
        if state.claim is None and self.has_only_excerpts:
            return "the node that it contacted has only a leaf's part of the ledger; start a member that has all of it"
        if state.claim is None:
            return "it has no certificate; ask an admin for an invite"
        if state.claim.signer not in ledger.invitations:
            return "its invite is not known there; start the node that created the invite"
        invite_state = ledger.invite_state(state.claim.signer, time.now_ms)
        if invite_state != "open":
            return f"its invite is {invite_state}; ask an admin for a new one"
        if ledger.is_admin(self._own) and self.clock_doubt(time):
            return "the admin that it contacted has a clock that disagrees with other members'; check the clocks"
        return "the ledger is full" if ledger.fill >= 1.0 else "only an admin's node can redeem its invite; start one"

    def _exchange_keys(self, state: LinkState) -> list[LedgerMessage]:
        out: list[LedgerMessage] = []
        keyring, level = self.keyring, level_of(self.roster.valid[state.peer].role)
        held = {each: None for each in state.wanted_keys if each in keyring.shareable and each in keyring.keys}
        if held or state.owes_keys:
            out.append(LedgerKeys(tuple(keyring.keys[each].at(level) for each in held)))
            state.wanted_keys = tuple(each for each in state.wanted_keys if each not in held)
            state.owes_keys = False
        if state.is_leaf and not (state.watch and state.watch.is_ahead):
            return out
        if self._missing_keys and self._missing_keys != state.sent_want:
            state.awaits_keys = True
            out.append(LedgerWantKeys(self._missing_keys))
        state.sent_want = self._missing_keys
        return out

    def _proof_of_removal(self, state: LinkState) -> list[LedgerEntries]:
        """Return a peer's removal and its signer's certificate: a node that is not hostile then stops by itself."""
        if state.peer not in self.ledger.removals:
            return []
        removal = self.ledger.removals[state.peer][0]
        held = self.ledger.certificates.get(removal.signer)
        return in_messages([removal] if held is None else [held[0], removal])
