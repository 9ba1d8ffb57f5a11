"""The rule by which the routes of a queue admit an issued token."""

from typing import Final

from dep2p.control.link import Op, QueuePublishOp
from dep2p.daemon.api.capture_rights import require_captured_topics
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import query_fields
from dep2p.daemon.api.queue_choice import broker_queues, following_queues
from dep2p.daemon.api.route_rights import InPath
from dep2p.daemon.api.routing import path_text
from dep2p.daemon.asgi import HttpRequest
from dep2p.daemon.tokens import IssuedToken
from dep2p.errors import QueueNotFoundError
from dep2p.protocols.queues.names import is_shard_of, queue_of_shard
from dep2p.protocols.rights.captured_topics import lacked_topic_right
from dep2p.protocols.rights.right_set import RightKind

_CONSUMING: Final = ("consume", "receive", "ack", "invisible")


class OnQueue(InPath):
    """The name is that of the queue in the path.

    A shard has the rights of its distributed queue, and a queue that captures topics needs their rights too.
    """

    def __init__(self, *kinds: RightKind) -> None:
        super().__init__("queue", *kinds)

    async def __call__(self, token: IssuedToken, control: Control, request: HttpRequest) -> None:
        queue, query = await self._name(control, request), query_fields(request)
        peer = query.optional_text("peer")
        if query.has("follow") and lacked_topic_right(token.rights, self._kinds, queue) is not None:
            self._require(token, queue)
            peer = await _followed_peer(control, request, queue) or peer
        await self._check(token, control, queue, query.optional_text("realm"), peer)

    async def check_op(self, token: IssuedToken, control: Control, op: Op) -> None:
        if not isinstance(op, QueuePublishOp):
            raise TypeError(f"the rule of a queue cannot check {type(op).__name__}")
        await self._check(token, control, op.queue, op.realm, op.peer)

    async def _check(
        self, token: IssuedToken, control: Control, queue: str, realm: str | None, peer: str | None
    ) -> None:
        def allows(name: str) -> bool:
            return any(token.rights.allows(kind, name) for kind in self._kinds)

        is_clear = allows(queue) == allows(queue_of_shard(queue))
        for name in [queue] if is_clear else await _rights_names(control, queue, realm, peer):
            self._require(token, name)
        await require_captured_topics(token, control, self._kinds, queue, realm, peer)


async def _followed_peer(control: Control, request: HttpRequest, queue: str) -> str | None:
    """Return the copy to which ``follow`` sends a call, if it does. The member in the query may be gone by now."""
    queues = await following_queues(control, query_fields(request))
    follower = None if queues is None else queues.follower
    if follower is None or follower.queue != queue or "channel" not in request.path_params:
        return None
    channel = path_text(request, "channel")
    is_consuming = request.scope["path"].endswith(tuple(f"/channels/{channel}/{each}" for each in _CONSUMING))
    return await follower.host_of(channel) if is_consuming or channel == follower.channel else None


async def _rights_names(control: Control, name: str, realm: str | None, peer: str | None) -> list[str]:
    """Ask the broker whether a queue whose name has the form of a shard's is one; return the names that need the right.

    A shard has one partition, its controllers alone administer it, and its name ends in the id of one of them.
    """
    distributed = queue_of_shard(name)
    if is_shard_of(name, control.node.peer_id):
        return [distributed]
    try:
        info = await (await broker_queues(control, realm, peer)).info(name)
    except QueueNotFoundError:
        return [name]
    if isinstance(info.access.administer, str) or info.options.partitions > 1:
        return [name]
    if any(is_shard_of(name, each) for each in info.access.administer):
        return [distributed]
    return [name, distributed]  # it may be the shard of a controller that was removed from the realm
