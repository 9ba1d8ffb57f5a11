"""The client's calls about the ledger of a realm."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final
from urllib.parse import quote

from dep2p.base.arguments import checks_arguments
from dep2p.base.text.member_names import is_member_name
from dep2p.calls.mqtt_hint import warn_of_filters_in_rights
from dep2p.client.transport import Transport
from dep2p.control.calls import Call
from dep2p.control.governance import (
    AdmitMember,
    CreateInvite,
    LedgerReport,
    ProposalReply,
    ProposeAuthority,
    RemoveMember,
    ReplaceAuthority,
    RotateRealm,
)
from dep2p.control.holdings import MemberHoldings
from dep2p.control.replies import InviteReply
from dep2p.errors import PeerNotFoundError
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.types import PeerId, parse_peer_id
lazy from dep2p.identity import Identity
lazy from dep2p.protocols.realm.ledger.proposal import AuthorityProposal

_DISK_TIMEOUT_S: Final = 120.0


@checks_arguments
class ClientGovernance:
    """The ledger of one realm of the daemon: ``await client.governance().remove("laptop", reason="stolen")``.

    Calls and errors are those of :class:`Governance`; a malformed argument raises ControlError D1005. A key given as
    ``authority`` goes to the daemon, which signs with it and does not keep it.
    """

    def __init__(self, transport: Transport, realm_path: Callable[[], Awaitable[str]]) -> None:
        self._transport = transport
        self._realm_path = realm_path

    async def ledger(self) -> LedgerReport:
        """Return the members, removals, invites, epoch and authority, as the daemon knows them."""
        return await self._transport.ask("GET", f"{await self._realm_path()}/ledger", LedgerReport)

    async def resolve(self, peer: str) -> PeerId:
        """Return the peer id for a member's name or a peer id. Raises PeerNotFoundError, ``ValueError``."""
        if not is_member_name(peer):
            return parse_peer_id(peer)
        ledger = await self.ledger()
        for member in ledger.members:
            if member.name == peer:
                return member.peer
        raise PeerNotFoundError(f"no member of the realm {ledger.realm!r} has the name {peer!r}")

    async def remove(self, peer: str, *, reason: str = "", authority: "Identity | None" = None) -> LedgerReport:
        """Remove a member permanently, and begin a new epoch without it."""
        return await self._change("removals", RemoveMember(peer=peer, reason=reason, authority_seed=_seed(authority)))

    async def _holdings(self, peer: str) -> MemberHoldings:
        """List what a member's removal would cut off of the realm's queues."""
        path = f"{await self._realm_path()}/members/{quote(peer, safe='')}/holdings"
        return await self._transport.ask("GET", path, MemberHoldings)

    async def rotate(self, *, without: Sequence[str] = (), authority: "Identity | None" = None) -> LedgerReport:
        """Begin a new epoch, and remove the peers listed in ``without``."""
        return await self._change("epochs", RotateRealm(without=tuple(without), authority_seed=_seed(authority)))

    async def admit(
        self, peer: str, terms: MemberTerms | None = None, *, authority: "Identity | None" = None
    ) -> LedgerReport:
        """Change the role, rights or name of a member, or certify a node that has the realm's secret already."""
        terms = terms or MemberTerms()
        call = AdmitMember(
            peer=peer, role=terms.role, rights=_rights(terms), name=terms.name, authority_seed=_seed(authority)
        )
        return await self._change("certificates", call)

    async def invite(self, terms: InviteTerms | None = None, addrs: Sequence[str] = ()) -> str:
        """Create an invite that expires. By default it is valid for one node and for 24 hours."""
        terms = terms or InviteTerms()
        call = CreateInvite(
            role=terms.member.role,
            rights=_rights(terms.member),
            name=terms.member.name,
            expires_in_s=terms.expires_in_s,
            uses=terms.uses,
            is_bearer=terms.is_bearer,
            replaces=terms.replaces,
            is_leaf=terms.is_leaf,
            addrs=tuple(addrs),
        )
        path = f"{await self._realm_path()}/invites"
        return (await self._transport.ask("POST", path, InviteReply, call, timeout_s=_DISK_TIMEOUT_S)).invite

    async def withdraw(self, invite: str) -> LedgerReport:
        """Withdraw an invite, identified by its id or by the member name that it assigns."""
        path = f"{await self._realm_path()}/invites/{quote(invite, safe='')}"
        return await self._transport.ask("DELETE", path, LedgerReport, timeout_s=_DISK_TIMEOUT_S)

    async def propose_authority(
        self, keys: Sequence[str], *, threshold: int = 1, certificate_life_s: float | None = None
    ) -> "AuthorityProposal":
        """Draft the next authority; nothing changes until `replace_authority`."""
        call = ProposeAuthority(keys=tuple(keys), threshold=threshold, certificate_life_s=certificate_life_s)
        reply = await self._transport.ask("POST", f"{await self._realm_path()}/proposals", ProposalReply, call)
        return AuthorityProposal.parse(reply.proposal)

    async def replace_authority(self, proposal: "AuthorityProposal") -> LedgerReport:
        """Apply a proposal that enough keys of the current authority have signed."""
        return await self._change("authority", ReplaceAuthority(proposal=str(proposal)))

    async def _change(self, resource: str, call: Call) -> LedgerReport:
        path = f"{await self._realm_path()}/{resource}"
        return await self._transport.ask("POST", path, LedgerReport, call, timeout_s=_DISK_TIMEOUT_S)


def _seed(key: "Identity | None") -> bytes | None:
    return None if key is None else key.private_seed


def _rights(terms: MemberTerms) -> tuple[str, ...] | None:
    if terms.rights is None:
        return None
    texts = tuple(terms.rights.to_wire())
    warn_of_filters_in_rights(texts)
    return texts
