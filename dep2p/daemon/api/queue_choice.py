"""The broker that a call about queues means."""

from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import Fields
from dep2p.daemon.problems import Problem
from dep2p.protocols.queues.failover_group import NODES_MAX
from dep2p.protocols.queues.names import check_name
lazy from dep2p.node.queues.public.queues import Queues
lazy from dep2p.node.queues.service.realm_queues import RealmQueues


async def chosen_queues(control: Control, query: Fields) -> "Queues":
    """Return the queues that the query's ``realm``, ``peer`` and ``follow`` name."""
    if (following := await following_queues(control, query)) is not None:
        return following
    return await broker_queues(control, query.optional_text("realm"), query.optional_text("peer"))


async def following_queues(control: Control, query: Fields) -> "RealmQueues | None":
    """Return the queues of a query with ``follow``, which has the arguments of ``find`` as QUEUE or QUEUE/CHANNEL."""
    realm, peer, follow = (query.optional_text(each) for each in ("realm", "peer", "follow"))
    if follow is None:
        return None
    if realm is None and peer is None:
        raise query.wrong("follow", "needs a realm or a peer")
    name, has_channel, channel = follow.partition("/")
    try:
        check_name(name)
        if has_channel:
            check_name(channel, "channel")
    except ValueError as error:
        raise query.wrong("follow", f"is neither QUEUE nor QUEUE/CHANNEL: {error}") from None
    return control.node.queues.following(
        await broker_queues(control, realm, peer), name, channel or None, realm or None
    )


async def broker_queues(control: Control, realm: str | None, peer: str | None) -> "Queues":
    """Return the queues that these two parameters of a call choose."""
    if peer is None:
        return control.node.queues.of() if realm == "" else control.node.queues.select(realm)
    peers = peer.split(",", NODES_MAX)
    if len(peers) > NODES_MAX:
        raise Problem("D1005", f"more than {NODES_MAX} peers: a store cannot be shared by more")
    return control.node.queues.select(realm or None, *[await control.find_peer(each, realm or None) for each in peers])
