"""The calls by which a program admits, invites and removes the members of a realm."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Protocol

from dep2p.base.arguments import checks_arguments
from dep2p.base.text.member_names import is_member_name
from dep2p.calls.credentials import Realm
from dep2p.calls.mqtt_hint import warn_of_filters_in_rights
from dep2p.control.governance import LedgerReport
from dep2p.errors import GovernanceError, PeerNotFoundError
from dep2p.host.interface import Host
from dep2p.identity import Identity, public_key_from_peer_id
from dep2p.node.realm.ledger.report import ledger_report
from dep2p.node.realm.ledger.service import AdmissionService
from dep2p.protocols.addresses.dialable import addrs_for_others
from dep2p.protocols.realm.address_book import AddressBook
from dep2p.protocols.realm.ledger.entries import decode_entry, invite_id
from dep2p.protocols.realm.ledger.signer import InviteTicket, LedgerSigner
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.realm.marks import HUB_MARK, LEAF_MARK
from dep2p.protocols.realm.member_table import RealmMember
from dep2p.protocols.realm.overlay import Overlay
from dep2p.types import PeerId, parse_peer_id
lazy from dep2p.node.realm.invite_addrs import check_invitable, warn_if_only_loopback
lazy from dep2p.protocols.realm.ledger.proposal import AuthorityProposal, proposal_of

_REDEEMERS_MAX: Final = 3
"""Other nodes whose addresses an invite names."""
_ADDRS_PER_REDEEMER_MAX: Final = 2


class GovernedMembers(Protocol):
    """The member table, as governance uses it."""

    def members(self) -> list[RealmMember]: ...

    @property
    def overlay(self) -> Overlay: ...

    @property
    def book(self) -> AddressBook:
        """What is kept of members after their records have expired."""
        ...


@checks_arguments
class Governance:
    """The ledger of one realm: ``await node.governance().remove("laptop", reason="stolen")``.

    A change takes effect on this node immediately, is on disk when the call returns, and propagates automatically.
    ``peer`` is a peer id or a member's name. ``authority`` is a key of a governed realm's authority: only the authority
    appoints, changes and removes admins. Changes raise GovernanceError when this node may not make them,
    PeerNotFoundError for an unknown name, RealmFileError when writing to disk fails, or ``ValueError``. Rules:
    docs/spec/realm.md §9.
    """

    def __init__(self, realm: Realm, host: Host, admission: AdmissionService, table: GovernedMembers) -> None:
        self._realm = realm
        self._host = host
        self._admission = admission
        self._core = admission.core
        self._table = table

    def ledger(self) -> LedgerReport:
        """Return the members, removals, invites, epoch and authority, as this node knows them."""
        return ledger_report(self._core, self._realm.name, self._admission.learned_s, self._admission.time().now_ms)

    def resolve(self, peer: str) -> PeerId:
        """Return the peer id for a member's name or a peer id. Raises PeerNotFoundError, ``ValueError``."""
        if not is_member_name(peer):
            return parse_peer_id(peer)
        found = self._core.roster.names.get(peer)
        if found is None:
            raise PeerNotFoundError(f"no member of the realm {self._realm.name!r} has the name {peer!r}")
        return found

    async def remove(self, peer: str, *, reason: str = "", authority: Identity | None = None) -> LedgerReport:
        """Remove a member permanently, and start an epoch without it.

        ``reason`` (up to 256 bytes) is also sent to that member. In an open realm without a ledger this is the first
        rotation: see `rotate`.
        """
        peers = [self.resolve(peer)]
        await self._admission.sign(lambda signer: self._remove(signer, peers, reason, authority))
        return self.ledger()

    async def rotate(self, *, without: Sequence[str] = (), authority: Identity | None = None) -> LedgerReport:
        """Start an epoch: every member, even if offline, is sent a new key. Removes the peers in ``without``.

        The first rotation of an open realm lists the members that this node knows, all but leaves as admins. From
        then on the realm's secret, its passphrase and its earlier invites admit no other node.
        """
        peers = [self.resolve(peer) for peer in without]

        def act(signer: LedgerSigner) -> None:
            self._remove(signer, peers, "left out of a rotation", authority)
            signer.rotate()

        await self._admission.sign(act)
        return self.ledger()

    async def admit(
        self, peer: str, terms: MemberTerms | None = None, *, authority: Identity | None = None
    ) -> LedgerReport:
        """Change the role, rights or name of a member, or certify a node that already has the realm's secret."""
        if terms is not None and terms.rights is not None:
            warn_of_filters_in_rights(terms.rights.to_wire())
        found = self.resolve(peer)

        def act(signer: LedgerSigner) -> None:
            self._require_ledger(signer)
            signer.admit(found, terms or MemberTerms(), authority=authority)

        await self._admission.sign(act)
        return self.ledger()

    async def invite(self, terms: InviteTerms | None = None, addrs: Sequence[str] = ()) -> str:
        """Create an invite that expires: by default for one node and 24 hours. Send it as you would a password.

        Without ``addrs`` it names this node, and up to three others that can redeem it. Raises ``ValueError`` for an
        address that no node can dial.
        """
        check_invitable(addrs)
        wanted = terms or InviteTerms()
        if wanted.member.rights is not None:
            warn_of_filters_in_rights(wanted.member.rights.to_wire())
        replaced = self._core.roster.names.get(wanted.replaces)
        if replaced is not None and (entry := self._table.book.get(replaced)) is not None and entry.is_leaf:
            wanted = replace(wanted, is_leaf=True)

        def act(signer: LedgerSigner) -> InviteTicket:
            self._require_ledger(signer)
            return signer.invite(wanted)

        ticket = await self._admission.sign(act)
        addrs = addrs or self._redeemers(wanted)
        warn_if_only_loopback(self._realm.name, addrs)
        return replace(self._realm, ticket=ticket).invite(addrs, leaf=wanted.is_leaf)

    async def withdraw(self, invite: str) -> LedgerReport:
        """Revoke an invite, identified by its id or by the name that it assigns. Members with a certificate stay."""
        invitations = self._core.ledger.invitations.items()
        keys = [key for key, (_, each) in invitations if invite and invite in (invite_id(key), each.grant.name)]
        if not keys:
            raise GovernanceError(f"unknown invite {invite[:80]!r}: `dep2p realm invites` lists them")

        def act(signer: LedgerSigner) -> None:
            for key in keys:
                signer.withdraw(key)

        await self._admission.sign(act)
        return self.ledger()

    def propose_authority(
        self, keys: Sequence[str], *, threshold: int = 1, certificate_life_s: float | None = None
    ) -> "AuthorityProposal":
        """Draft the next authority from the ids of 1 to 16 keys; nothing changes until `replace_authority`.

        ``certificate_life_s``: 1 hour to 366 days; unchanged by default.
        """
        signer = self._core.signer(self._admission.time())
        entry = signer.propose([parse_peer_id(key) for key in keys], threshold, certificate_life_s)
        return proposal_of(self._realm.realm_id, entry)

    async def replace_authority(self, proposal: "AuthorityProposal") -> LedgerReport:
        """Apply a proposal that enough keys of the current authority have signed. Any member can do it."""
        if proposal.realm_id != self._realm.realm_id:
            raise GovernanceError(f"the proposal is for the realm {proposal.realm_id}: name that realm")
        await self._admission.sign(lambda signer: signer.enact(decode_entry(proposal.encoded)))
        return self.ledger()

    def _remove(self, signer: LedgerSigner, peers: Sequence[PeerId], reason: str, authority: Identity | None) -> None:
        first = self._first()
        leaves = {peer for peer in first if self._table.overlay.has_mark(peer, LEAF_MARK)}
        signer.remove(peers, reason, authority=authority, first=first, leaves=leaves)

    def _first(self) -> list[PeerId]:
        """Return the peers that a first rotation lists; none when the realm has a ledger."""
        if self._core.has_ledger:
            return []
        known = (member.peer for member in self._table.members() if member.state != "left")
        return [self._host.peer_id, *(peer for peer in known if public_key_from_peer_id(peer) is not None)]

    def _require_ledger(self, signer: LedgerSigner) -> None:
        first = self._first()
        # Only the founder of a realm that is still empty shuts no node out.
        if first and (len(first) > 1 or self._realm.bootstrap):
            raise GovernanceError(
                "every holder of this realm's secret is a member, so a limit could not be enforced: run `dep2p realm "
                "rotate` first, which lists the current members and revokes all earlier invites"
            )
        signer.remove([], "", first=first)

    def _redeemers(self, terms: InviteTerms) -> list[str]:
        up = [each for each in self._table.members() if each.state == "up" and each.addrs]
        overlay = self._table.overlay
        up = [each for each in up if not overlay.has_mark(each.peer, LEAF_MARK)]
        up.sort(key=lambda each: (not overlay.has_mark(each.peer, HUB_MARK), each.peer not in overlay.hubs))
        if terms.is_leaf:  # a leaf tries the addresses in turn, so one that is away delays its start
            up = [each for each in up if not each.is_intermittent]
        if not (terms.is_bearer or terms.is_leaf):  # any other member must first pass the claim to an admin
            up.sort(key=lambda each: not self._core.ledger.is_admin(each.peer))
        others = up[:_REDEEMERS_MAX]
        addrs = list(addrs_for_others(self._host.listen_addrs()))
        for member in others:
            addrs += [addr for addr in member.addrs if addr.endswith(f"/p2p/{member.peer}")][:_ADDRS_PER_REDEEMER_MAX]
        return addrs
