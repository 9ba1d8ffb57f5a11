"""The calls and replies of the control API about tokens and blocked peers. Pure."""

from typing import Annotated, Final

from msgspec import Meta

from dep2p.control.calls import Call
from dep2p.control.reply import Reply
from dep2p.types import PeerId

_LIFE_MAX_S: Final = 10 * 365 * 86_400.0


class CreateToken(Call, frozen=True, kw_only=True):
    """POST /v1/tokens."""

    name: str
    rights: tuple[str, ...]
    expires_s: Annotated[float, Meta(gt=0, le=_LIFE_MAX_S)] | None = None
    member: str | None = None


class TokenSummary(Reply, frozen=True, kw_only=True):
    """A token that the daemon has issued, without its secret. Times are seconds since 1970."""

    name: str
    rights: tuple[str, ...]
    created_at_s: float
    expires_at_s: float | None
    """None for a token that lasts until it is revoked."""
    expired: bool
    used_at_s: float | None
    """The last use since the daemon's start; None when there was none."""
    open_calls: int
    """Calls, subscriptions and connections that use it now."""
    member: PeerId | None = None
    """The member whose machine holds it: the token counts as expired while that peer is not a member."""


class CreatedToken(Reply, frozen=True, kw_only=True):
    """A new token. The daemon keeps a hash of the secret, so it shows the secret only here."""

    token: TokenSummary
    secret: str

    def __repr__(self) -> str:
        return f"CreatedToken(token={self.token!r}, secret=<hidden>)"


class TokenList(Reply, frozen=True, kw_only=True):
    """GET /v1/tokens."""

    tokens: tuple[TokenSummary, ...]


class BlockPeer(Call, frozen=True, kw_only=True):
    """POST /v1/blocks."""

    peer: str
    reason: str = ""


class BlockedPeer(Reply, frozen=True, kw_only=True):
    """A peer that a node blocks."""

    peer: PeerId
    reason: str
    blocked_at_s: float
    """Seconds since 1970."""


class BlockedPeers(Reply, frozen=True, kw_only=True):
    """GET /v1/blocks."""

    peers: tuple[BlockedPeer, ...]


class OwnerTokenReplaced(Reply, frozen=True, kw_only=True):
    """The new token is in a file on the daemon's machine."""

    token_file: str


class PeerUnblocked(Reply, frozen=True, kw_only=True):
    """DELETE /v1/blocks/{peer}."""

    peer: PeerId
    was_blocked: bool
