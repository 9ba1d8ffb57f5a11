"""The ledger of a realm: removals, epochs, certificates, invites, the authority."""

from collections.abc import Awaitable, Callable

from dep2p.calls.credentials import Realm
from dep2p.control.governance import (
    AdmitMember,
    CreateInvite,
    LedgerReport,
    ProposalReply,
    ProposeAuthority,
    RemoveMember,
    ReplaceAuthority,
    RotateRealm,
    TermsCall,
)
from dep2p.control.holdings import MemberHoldings, cut_off_by, may_cut_off
from dep2p.control.replies import InviteReply
from dep2p.control.reply import Reply
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import query_fields, read_call
from dep2p.daemon.api.route_rights import OBSERVE, Rule, owner_only
from dep2p.daemon.api.route_types import RouteTypes, returns, takes
from dep2p.daemon.api.routes.realms import check_invite_addrs
from dep2p.daemon.api.routing import ApiRoute, path_text
from dep2p.daemon.asgi import ASGIApp, HttpRequest
from dep2p.daemon.problems import Problem, json_response
from dep2p.identity import Identity
from dep2p.node.realm.ledger.governance import Governance
from dep2p.protocols.realm.ledger.terms import INVITE_LIFE_S, InviteTerms, MemberTerms, rights_after
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.rights.roles import Role
lazy from dep2p.node.wiring.queue_holdings import HoldingsSearch
lazy from dep2p.protocols.realm.ledger.proposal import AuthorityProposal


async def ledger(control: Control, request: HttpRequest) -> Reply:
    """Show the ledger."""
    return _governance(control, request).ledger()


async def remove(control: Control, request: HttpRequest) -> Reply:
    """Remove a member."""
    call = await read_call(request, control.bounds, RemoveMember)
    authority = _key(call.authority_seed)
    return await _governance(control, request).remove(call.peer, reason=call.reason, authority=authority)


async def holdings(control: Control, request: HttpRequest) -> Reply:
    """List the shards, queues and only copies of captures that a member's removal, or a new `role`, would cut off."""
    realm, queues = path_text(request, "realm"), control.node.queues
    (joined,) = control.node.joined_realms(realm)
    search = HoldingsSearch(
        joined.realm.name, joined.membership, await queues.hosts(realm=realm), lambda host: queues.at(host, realm=realm)
    )
    peer, role = await control.find_peer(path_text(request, "peer"), realm), query_fields(request).optional_text("role")
    present = next((each for each in _governance(control, request).ledger().members if each.peer == peer), None)
    if role is None or present is None:
        return await search.of(peer)
    old = RightSet(present.rights)
    new = rights_after(MemberTerms(role=Role.parse(role)), Role(present.role), old)
    change = old.for_name(present.name), new.for_name(present.name)
    return cut_off_by(await search.of(peer), *change) if may_cut_off(*change) else MemberHoldings(())


async def rotate(control: Control, request: HttpRequest) -> Reply:
    """Start a new epoch."""
    call = await read_call(request, control.bounds, RotateRealm)
    return await _governance(control, request).rotate(without=call.without, authority=_key(call.authority_seed))


async def admit(control: Control, request: HttpRequest) -> Reply:
    """Certify a peer, or change its terms."""
    call = await read_call(request, control.bounds, AdmitMember)
    return await _governance(control, request).admit(call.peer, _terms(call), authority=_key(call.authority_seed))


async def invite(control: Control, request: HttpRequest) -> Reply:
    """Create an invite with limits."""
    call = await read_call(request, control.bounds, CreateInvite)
    check_invite_addrs(call.addrs)
    expires_in_s = INVITE_LIFE_S if call.expires_in_s is None else call.expires_in_s
    terms = InviteTerms(
        member=_terms(call),
        expires_in_s=expires_in_s,
        uses=call.uses,
        is_bearer=call.is_bearer,
        replaces=call.replaces,
        is_leaf=call.is_leaf,
    )
    line = await _governance(control, request).invite(terms, call.addrs)
    made = Realm.from_invite(line)
    return InviteReply(invite=line, realm=made.realm.name, addrs=made.addrs)


async def withdraw(control: Control, request: HttpRequest) -> Reply:
    """Revoke an invite."""
    return await _governance(control, request).withdraw(path_text(request, "invite"))


async def propose(control: Control, request: HttpRequest) -> Reply:
    """Draft the next authority."""
    call = await read_call(request, control.bounds, ProposeAuthority)
    proposal = _governance(control, request).propose_authority(
        call.keys, threshold=call.threshold, certificate_life_s=call.certificate_life_s
    )
    return ProposalReply(proposal=str(proposal))


async def replace_authority(control: Control, request: HttpRequest) -> Reply:
    """Apply a signed proposal."""
    call = await read_call(request, control.bounds, ReplaceAuthority)
    return await _governance(control, request).replace_authority(AuthorityProposal.parse(call.proposal))


def _governance(control: Control, request: HttpRequest) -> Governance:
    return control.node.governance(path_text(request, "realm"))


def _key(seed: bytes | None) -> Identity | None:
    return None if seed is None else Identity(seed)


def _terms(call: TermsCall) -> MemberTerms:
    role = None if call.role is None else Role.parse(call.role)
    return MemberTerms(role=role, rights=None if call.rights is None else RightSet.parse(call.rights), name=call.name)


def _route(
    method: str, path: str, action: Callable[[Control, HttpRequest], Awaitable[Reply]], rule: Rule, types: RouteTypes
) -> ApiRoute:
    async def answer(control: Control, request: HttpRequest) -> ASGIApp:
        try:
            return json_response(await action(control, request))
        except ValueError as error:
            raise Problem("D1005", str(error)) from None

    answer.__doc__ = action.__doc__
    return ApiRoute(method, path, answer, rule, types)


ROUTES: list[ApiRoute] = [
    _route("GET", "/v1/realms/{realm}/ledger", ledger, OBSERVE, returns(LedgerReport)),
    _route(
        "GET",
        "/v1/realms/{realm}/members/{peer}/holdings",
        holdings,
        owner_only,
        returns(MemberHoldings, {"role": str}),
    ),
    _route("POST", "/v1/realms/{realm}/removals", remove, owner_only, takes(RemoveMember, LedgerReport)),
    _route("POST", "/v1/realms/{realm}/epochs", rotate, owner_only, takes(RotateRealm, LedgerReport)),
    _route("POST", "/v1/realms/{realm}/certificates", admit, owner_only, takes(AdmitMember, LedgerReport)),
    _route("POST", "/v1/realms/{realm}/invites", invite, owner_only, takes(CreateInvite, InviteReply)),
    _route("DELETE", "/v1/realms/{realm}/invites/{invite}", withdraw, owner_only, returns(LedgerReport)),
    _route("POST", "/v1/realms/{realm}/proposals", propose, owner_only, takes(ProposeAuthority, ProposalReply)),
    _route(
        "POST", "/v1/realms/{realm}/authority", replace_authority, owner_only, takes(ReplaceAuthority, LedgerReport)
    ),
]
