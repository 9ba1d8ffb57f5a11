"""The parts of a node for one joined realm."""

import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import trio

from dep2p.base.arguments import check_text
from dep2p.calls.credentials import Realm, RealmChoice
from dep2p.calls.realms import NO_REALM, BaseRealm
from dep2p.control.governance import is_last_admin
from dep2p.errors import NotInRealmError
from dep2p.host.interface import Connection, Host
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.membership import Membership
from dep2p.node.wiring.services import RealmServices
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.types import PeerId, RealmId


@dataclass(slots=True)
class Joined:
    realm: Realm
    membership: Membership
    messaging: Messaging
    pubsub: PubSub
    services: RealmServices
    scope: trio.CancelScope
    ended: trio.Event


async def dial_if_member(realms: Iterable[Joined], peer: PeerId, timeout_s: float | None) -> None:
    """Connect to a peer if a realm reports it as up: the host lacks the addresses of members that it never dialed."""
    for membership in [each.membership for each in realms]:
        if membership.verified_connection(peer) is not None:
            return
        if membership.topology.hubs():
            with trio.move_on_after(math.inf if timeout_s is None else timeout_s):
                await membership.look_up(MemberQuery("peer", peer))
        if membership.topology.is_reachable(peer):
            await membership.connect(peer, timeout_s=timeout_s)
            return


async def meet_member(
    joined: Joined, connection: Connection, addrs: Sequence[str], timeout_s: float | None
) -> Connection:
    """Wait until a connected member and this node know each other's subscriptions, and return their connection.

    That round trip may show that an old connection had already ended, and the member is then dialed once more. Raises
    as `Membership.connect`.
    """
    with trio.move_on_after(math.inf if timeout_s is None else timeout_s):
        await joined.pubsub.meet(connection.peer)
        if connection.is_closed:
            connection = await joined.membership.connect(connection.peer, addrs, timeout_s=timeout_s)
            await joined.pubsub.meet(connection.peer)
    return connection


def warn_if_last_admin(joined: Joined) -> None:
    """Log what follows if this node leaves the realm as its last admin."""
    membership = joined.membership
    present = {each.peer for each in membership.members() if each.state != "left"}
    if is_last_admin(membership.governance.ledger(), membership.rights.own, present):
        logging.getLogger("dep2p.realm").warning(
            "realm %r: its last admin is leaving, so nobody can invite, remove or renew members. To undo that, join "
            "again with this identity and a copy of a member's realm file",
            joined.realm.name,
        )


def counters_of(host: Host, realms: Iterable[Joined]) -> dict[str, int]:
    """Sum the counters of the host, and of each part of the realms over all of them."""
    total = {f"host_{name}": count for name, count in host.counters().items()}
    for joined in realms:
        for prefix, counts in (
            ("realm", joined.membership.counters()),
            ("messaging", joined.messaging.counters()),
            ("pubsub", joined.pubsub.counters()),
            *((name, service.counters()) for name, service in joined.services.each()),
        ):
            for name, count in counts.items():
                key = f"{prefix}_{name}"
                total[key] = total.get(key, 0) + count
    return total


def chosen_realm(joined: Mapping[RealmId, Joined], realm: RealmChoice) -> Joined:
    """Return the realm that a caller names. Raises NotInRealmError, also when it names none."""
    if realm is None:
        if not joined:
            raise NotInRealmError(NO_REALM)
        names = ", ".join(each.realm.name for each in joined.values())
        raise NotInRealmError(f"this node is in {len(joined)} realms ({names}): specify one")
    if isinstance(realm, BaseRealm):
        found = [joined[realm.realm_id]] if realm.realm_id in joined else []
        realm = realm.name
    else:
        check_text(realm, "the realm")
        found = [
            each
            for each in joined.values()
            if each.realm.name == realm or (len(realm) >= 6 and each.realm.realm_id.startswith(realm))
        ]
    if len(found) == 1:
        return found[0]
    known = ", ".join(each.realm.name for each in joined.values()) or "none"
    if found:
        raise NotInRealmError(f"{realm!r} names {len(found)} realms: give the realm's id")
    raise NotInRealmError(f"this node is not in a realm {realm!r} (joined: {known})")
