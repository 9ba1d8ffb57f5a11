"""The names of members in administrative requests."""

from collections.abc import Callable

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from dep2p.protocols.queues.admin import AccessChange, AdminReply, AdminRequest, CreateQueue, ExpandQueue, Who
from dep2p.protocols.queues.operations.moves import MovePartition, ReplacePartition
from dep2p.types import PeerId


def with_peer_ids[R: AdminReply](request: AdminRequest[R], resolve: Callable[[str], PeerId]) -> AdminRequest[R]:
    """Return the request with a peer id for each name. Raises what ``resolve`` raises."""

    def node(text: str) -> str:
        return text if text == "home" else resolve(text)

    def who(value: Who | UnsetType) -> Who | UnsetType:
        if value is UNSET or value in ("members", "owner"):
            return value
        return tuple(resolve(each.strip()) for each in (value.split(",") if isinstance(value, str) else value))

    seen: object = request
    if isinstance(seen, CreateQueue) and (old := seen.access) is not None:
        access = AccessChange(publish=who(old.publish), consume=who(old.consume), administer=who(old.administer))
        request = replace(request, access=access)
    if isinstance(seen, CreateQueue | ExpandQueue):
        return replace(request, nodes=tuple(map(node, seen.nodes)))
    return replace(request, node=node(seen.node)) if isinstance(seen, MovePartition | ReplacePartition) else request
