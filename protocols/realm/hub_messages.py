"""The members messages of nodes with the feature `hubs` (docs/spec/realm.md §6.2 to §6.4)."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, convert

from dep2p.protocols.wire.cbor import encode_canonical
from dep2p.protocols.wire.frame import FrameType, encode_frame
from dep2p.types import PeerId, peer_id_bytes, peer_id_from_bytes

HOPS_MAX: Final = 4
"""How far calls, and presence without the feature `chains`, are passed on."""
CHAIN_HOPS_MAX: Final = 16
_PEERS_PER_MESSAGE_MAX: Final = 500

_ATTACH, _PRESENCE, _WATCH, _FOUND, _CALL = range(6, 11)
PeerBytes = Annotated[bytes, Meta(min_length=1, max_length=64)]
_Text = Annotated[str, Meta(max_length=255)]
_Hops = Annotated[int, Meta(ge=0, le=CHAIN_HOPS_MAX)]


class MemberQuery(Struct, frozen=True, array_like=True):
    """What a leaf asks its hub for. ``name`` is a peer id, a service, or a topic of ``group``, where "" means any."""

    kind: Literal["hubs", "peer", "service", "group", "up"]
    name: _Text = ""
    group: _Text = ""


class Attach(Struct, frozen=True):
    """The sender uses the receiver as its hub, or no longer does."""

    is_on: bool


class PresenceReport(Struct, frozen=True):
    """Members and their distance from the sender, in connections; 0 withdraws a member."""

    hops: dict[PeerId, int]


class WatchMembers(Struct, frozen=True):
    """A leaf wants the answer to a query and its changes, or no longer does."""

    query: MemberQuery
    is_on: bool


class MembersFound(Struct, frozen=True):
    """The members that match a query, and whether each is up."""

    query: MemberQuery
    members: dict[PeerId, bool]
    has_more: bool


class CallBack(Struct, frozen=True):
    """``caller`` cannot dial ``callee``, and asks to be dialed."""

    caller: PeerId
    callee: PeerId
    hops_left: int


HubMessage = Attach | PresenceReport | WatchMembers | MembersFound | CallBack


def members_frame(kind: int, items: object) -> bytes:
    """Encode one message of a members stream."""
    return encode_frame(FrameType.GOSSIP, encode_canonical([kind, items]))


def encode_attach(*, is_on: bool) -> bytes:
    """Encode ATTACH."""
    return members_frame(_ATTACH, [is_on])


def encode_presence(hops: Iterable[tuple[PeerId, int]]) -> tuple[bytes, ...]:
    """Encode PRESENCE; no frame for no members."""
    return tuple(members_frame(_PRESENCE, part) for part in _parts(hops))


def encode_watch(query: MemberQuery, *, is_on: bool) -> bytes:
    """Encode WATCH."""
    return members_frame(_WATCH, [[query.kind, query.name, query.group], is_on])


def encode_found(query: MemberQuery, members: Iterable[tuple[PeerId, bool]]) -> list[bytes]:
    """Encode FOUND, in at least one frame."""
    parts, asked = _parts(members) or [[]], [query.kind, query.name, query.group]
    return [members_frame(_FOUND, [asked, part is not parts[-1], *part]) for part in parts]


def encode_call(call: CallBack) -> bytes:
    """Encode CALL."""
    return members_frame(_CALL, [peer_id_bytes(call.caller), peer_id_bytes(call.callee), call.hops_left])


def decode_hub_message(kind: int, items: Sequence[object]) -> HubMessage | None:
    """Decode a message; None for another kind. Raises ``msgspec.ValidationError``."""
    if kind == _ATTACH:
        return Attach(*convert(items, tuple[bool]))
    if kind == _PRESENCE:
        pairs = convert(items, list[tuple[PeerBytes, _Hops]], builtin_types=(bytes,))
        return PresenceReport({peer_id_from_bytes(peer): hops for peer, hops in pairs})
    if kind == _WATCH:
        return WatchMembers(*convert(items, tuple[MemberQuery, bool]))
    if kind == _FOUND:
        query, has_more = convert(items[:2], tuple[MemberQuery, bool])
        found = convert(items[2:], list[tuple[PeerBytes, bool]], builtin_types=(bytes,))
        return MembersFound(query, {peer_id_from_bytes(peer): is_up for peer, is_up in found}, has_more)
    if kind == _CALL:
        caller, callee, left = convert(items, tuple[PeerBytes, PeerBytes, _Hops], builtin_types=(bytes,))
        return CallBack(peer_id_from_bytes(caller), peer_id_from_bytes(callee), left)
    return None


def _parts(pairs: Iterable[tuple[PeerId, int]]) -> list[list[object]]:
    flat: list[object] = [[peer_id_bytes(peer), value] for peer, value in pairs]
    return [flat[at : at + _PEERS_PER_MESSAGE_MAX] for at in range(0, len(flat), _PEERS_PER_MESSAGE_MAX)]
