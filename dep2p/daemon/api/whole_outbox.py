"""A daemon's outbox: that of its node, and the messages of its MQTT bridges."""

from msgspec.structs import replace

from dep2p.control.replies import OutboxList, OutboxMessage
from dep2p.daemon.api.context import Control
lazy from dep2p.daemon.mqtt.bridge_backlog import BridgeBacklog


def bridge_backlog(control: Control, realm: str | None = None) -> "BridgeBacklog | None":
    """Return the bridges' part, if they serve this realm. Raises NotInRealmError."""
    found = None if control.mqtt is None else control.mqtt.outbox
    return found if found is None or realm is None or control.node.realm(realm).name == found.realm else None


def oldest_of_bridges(control: Control, realm: str | None = None) -> list[OutboxMessage]:
    """List the oldest message that waits for each bridge."""
    bridges = bridge_backlog(control, realm)
    oldest: dict[str, OutboxMessage] = {}
    for each in () if bridges is None else bridges.waiting():
        oldest.setdefault(each.peer, each)
    return list(oldest.values())


def outbox_listing(control: Control, *, failed: bool, realm: str | None = None) -> OutboxList:
    """List the waiting or the lost messages of both parts."""
    listed = control.node.outbox.listing(failed=failed, realm=realm)
    if (bridges := bridge_backlog(control, realm)) is None:
        return listed
    more = bridges.failed() if failed else bridges.waiting()
    return replace(listed, items=(*listed.items, *more), lost=listed.lost + bridges.failed_count)
