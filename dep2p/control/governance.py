"""The calls and replies about the ledger of a realm. Times are Unix seconds."""

from collections.abc import Collection, Mapping
from typing import Annotated, Literal

from msgspec import Meta

from dep2p.control.calls import INVITE_ADDRS_MAX, Call
from dep2p.control.reply import Reply
from dep2p.types import PeerId, RealmId

_Seed = Annotated[bytes, Meta(min_length=32, max_length=32)]


class CertifiedMember(Reply, frozen=True, kw_only=True):
    """A member, as the ledger lists it."""

    peer: PeerId
    name: str
    role: str
    rights: tuple[str, ...]
    admitted_by: PeerId
    """The admin, or the key of the authority, that signed the admission."""
    not_after_s: float | None
    """When its certificate expires, unless an admin's node renews it; None when there is no expiry."""
    is_valid: bool
    has_conflict: bool = False
    """Whether two admins changed the member concurrently. It then has the lesser rights until an admin admits it
    again."""


class RemovedMember(Reply, frozen=True, kw_only=True):
    """A removal."""

    peer: PeerId
    name: str
    number: int
    reason: str
    removed_by: PeerId
    removed_s: float
    learned_s: float | None
    """When this node learned of the removal; None if that was before the node started."""


class InviteSummary(Reply, frozen=True, kw_only=True):
    """An invite, without its secret."""

    id: str
    state: Literal["open", "used", "expired", "withdrawn"]
    name: str
    role: str
    expires_s: float
    uses: int
    used_by: tuple[PeerId, ...]
    is_bearer: bool
    invited_by: PeerId


class AuthoritySummary(Reply, frozen=True, kw_only=True):
    """The authority of a governed realm: ``threshold`` of its ``keys`` can replace it."""

    number: int
    keys: tuple[PeerId, ...]
    threshold: int
    certificate_life_s: float


class LedgerReport(Reply, frozen=True, kw_only=True):
    """The ledger of a realm, as one node has it."""

    realm: str
    realm_id: RealmId
    kind: Literal["open", "governed"]
    has_ledger: bool
    """False for an open realm before its first rotation: every holder of its secret is a member."""
    digest: str
    """A digest that is the same on all nodes that have the same entries."""
    epoch: int | None
    """0 without a ledger; None while no epoch covers all removals."""
    epoch_since_s: float | None
    authority: AuthoritySummary | None
    members: tuple[CertifiedMember, ...]
    removals: tuple[RemovedMember, ...]
    invites: tuple[InviteSummary, ...]
    is_partial: bool = False
    """Whether the node is a leaf that holds only the entries that it needs."""


def is_last_admin(ledger: LedgerReport, own: PeerId, present: Collection[PeerId]) -> bool:
    """Whether other members would have no admin without this node.

    ``present``: the other members that have not left. One that leaves keeps its certificate.
    """
    others = [each for each in ledger.members if each.peer != own and each.peer in present]
    is_admin = any(each.peer == own and each.role == "admin" for each in ledger.members)
    return is_admin and bool(others) and not any(each.role == "admin" for each in others)


def shown_name(kind: str, certified: str, fields: Mapping[str, str]) -> str:
    """Return a member's name for the dashboard and for commands: that of its certificate, else its field ``name``."""
    # In a governed realm the field is ignored, so that a member cannot use it to impersonate another.
    return certified or ("" if kind == "governed" else fields.get("name", ""))


class ProposalReply(Reply, frozen=True, kw_only=True):
    """POST /v1/realms/{realm}/proposals."""

    proposal: str


class RemoveMember(Call, frozen=True, kw_only=True):
    """POST /v1/realms/{realm}/removals."""

    peer: str
    reason: str = ""
    authority_seed: _Seed | None = None


class RotateRealm(Call, frozen=True, kw_only=True):
    """POST /v1/realms/{realm}/epochs."""

    without: Annotated[tuple[str, ...], Meta(max_length=4_096)] = ()
    authority_seed: _Seed | None = None


class TermsCall(Call, frozen=True, kw_only=True):
    """A call that names the terms of a member."""

    role: str | None = None
    rights: tuple[str, ...] | None = None
    name: str | None = None


class AdmitMember(TermsCall, frozen=True, kw_only=True):
    """POST /v1/realms/{realm}/certificates."""

    peer: str
    authority_seed: _Seed | None = None


class CreateInvite(TermsCall, frozen=True, kw_only=True):
    """POST /v1/realms/{realm}/invites."""

    expires_in_s: float | None = None
    uses: int = 1
    is_bearer: bool = False
    replaces: str = ""
    is_leaf: bool = False
    addrs: Annotated[tuple[str, ...], Meta(max_length=INVITE_ADDRS_MAX)] = ()


class ProposeAuthority(Call, frozen=True, kw_only=True):
    """POST /v1/realms/{realm}/proposals."""

    keys: Annotated[tuple[str, ...], Meta(max_length=16)]
    threshold: int = 1
    certificate_life_s: float | None = None


class ReplaceAuthority(Call, frozen=True, kw_only=True):
    """POST /v1/realms/{realm}/authority."""

    proposal: str
