"""Keeps a shard from being deleted as if it were a queue, which would break its distributed queue.

A controller deletes its shards with ``force``. One of 0.14.0 does not, so a broker also obeys a shard's controller
without it. That request looks like one of an operator on the controller's node, so the sending node checks too.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from dep2p.errors import QueueAccessError
from dep2p.node.queues.access import Access, rights_name
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, DeleteQueue, DescribeQueue, QueueInfo
from dep2p.protocols.queues.names import is_shard_of, queue_of_shard
from dep2p.protocols.queues.queue import Queue


def require_deletable(request: DeleteQueue, stored: Queue | None, access: Access, peer: str | None) -> None:
    """Check a deletion at the queue's broker. Raises QueueAccessError. ``peer``: None for this node's programs."""
    if request.force or stored is None or rights_name(stored.name, stored) == stored.name:
        return
    if peer is None or not (peer in (stored.made_by, *_listed(access.administer)) or is_shard_of(stored.name, peer)):
        raise _refusal(stored.name, stored.made_by or "the same node")


async def require_deletable_there(
    request: AdminRequest[AdminReply], ask: Callable[[DescribeQueue], Awaitable[QueueInfo]]
) -> None:
    """Check a deletion before it goes to another node. Raises QueueAccessError, and what ``ask`` raises."""
    if not isinstance(request, DeleteQueue) or request.force or queue_of_shard(request.queue) == request.queue:
        return
    name, info = request.queue, None
    with suppress(QueueAccessError):  # the deletion itself then gets the right error
        info = await ask(DescribeQueue(queue=name))
    if info is None:
        return
    # A broker of 0.14.0 does not say that a queue is a shard, but it lists the controller.
    controllers = [each for each in _listed(info.access.administer) if is_shard_of(name, each)]
    if info.shard_of or controllers:
        raise _refusal(name, next(filter(None, [info.controller, *controllers]), "the same node"))


def _listed(who: str | tuple[str, ...]) -> tuple[str, ...]:
    return () if isinstance(who, str) else who


def _refusal(shard: str, controller: str) -> QueueAccessError:
    return QueueAccessError(
        f"{shard!r} is a shard of the queue {queue_of_shard(shard)!r} on {controller}, which would break without it: "
        "delete that queue there. If that queue is gone or no longer uses the shard, delete the shard with force "
        "(`dep2p queue rm --force`)"
    )
