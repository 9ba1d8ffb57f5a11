"""The wait of ``join_realm`` for the members' answer, on a node and on a client."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import anyio

from dep2p.control.replies import RealmSummary
from dep2p.errors import NotInRealmError, NotMemberError, PeerNotFoundError

_POLL_S: Final = 0.1
"""Daemons of all releases report a refusal only in the list of realms, and by no event."""


async def until_admitted(
    realm: RealmSummary, joined_realms: Callable[[], Awaitable[Sequence[RealmSummary]]], wait_s: float
) -> RealmSummary:
    """Wait until a member has accepted this node. Raises NotMemberError, PeerNotFoundError, NotInRealmError."""
    with anyio.move_on_after(wait_s):
        while not _is_decided(realm):
            await anyio.sleep(_POLL_S)
            realm = _same_in(await joined_realms(), realm)
    reasons = "; ".join(realm.problems)
    if realm.is_refused:
        raise NotMemberError(f"the realm {realm.name!r} has not admitted this node: {reasons}")
    if not realm.members_up:
        reasons = reasons or "check that one is running, and that the invite has its current address"
        raise PeerNotFoundError(f"no member of the realm {realm.name!r} has answered within {wait_s:g} s: {reasons}")
    return realm


def _is_decided(realm: RealmSummary) -> bool:
    if realm.is_refused:  # by the peers that have answered so far; another of the invite may be the admin
        return len(realm.problems) >= realm.introducers
    return realm.members_up > 0


def _same_in(joined: Sequence[RealmSummary], realm: RealmSummary) -> RealmSummary:
    for each in joined:
        if each.realm_id == realm.realm_id:
            return each
    raise NotInRealmError(f"this node has left the realm {realm.name!r} while it waited for admission")
