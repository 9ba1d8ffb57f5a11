"""The calls and replies of the control API about the traces of a realm's members."""

from typing import Annotated

from msgspec import Meta

from dep2p.control.calls import Call
from dep2p.control.reply import Reply
from dep2p.protocols.traces.collection import Count, MemberTrace, TraceRead
from dep2p.types import PeerId


class StopMemberTraces(Call, frozen=True, kw_only=True):
    """POST /v1/trace/members/stop."""

    realm: str | None = None


class StartMemberTraces(Call, frozen=True, kw_only=True):
    """POST /v1/trace/members/start. For a setting that is left out, each member uses its own [trace]."""

    realm: str | None = None
    rpcs: bool | None = None
    sample: Annotated[float, Meta(gt=0, le=1)] | None = None
    roll_s: Annotated[float, Meta(ge=1, le=1e9)] | None = None
    snapshot_s: Annotated[float, Meta(ge=0, le=1e9)] | None = None


class ReadMemberTrace(Call, frozen=True, kw_only=True):
    """POST /v1/trace/members/read."""

    peer: Annotated[str, Meta(min_length=1, max_length=128)]
    realm: str | None = None
    read: TraceRead = TraceRead()
    writes_failed: Count = 0
    """The collector's failed writes since its last call, for `dep2p check`."""


class MemberTraces(Reply, frozen=True, kw_only=True):
    """The state of each member's trace, this node's first."""

    members: tuple[MemberTrace, ...]


class TracePeers(Reply, frozen=True, kw_only=True):
    """GET /v1/trace/peers: the members that a collector reads."""

    peers: tuple[PeerId, ...]
