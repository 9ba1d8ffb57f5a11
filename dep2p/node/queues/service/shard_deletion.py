"""Keeps a shard from being deleted as if it were a queue, which would break its distributed queue.

A controller deletes its shards with ``force``. The sending node checks too, so that a member who may not administer
the shard also learns which queue to delete.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from dep2p.errors import QueueAccessError
from dep2p.node.queues.access import rights_name
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, DeleteQueue, DescribeQueue, QueueInfo
from dep2p.protocols.queues.names import queue_of_shard
from dep2p.protocols.queues.queue import Queue


def require_deletable(request: DeleteQueue, stored: Queue | None) -> None:
    """Check a deletion at the queue's broker. Raises QueueAccessError."""
    if not request.force and stored is not None and rights_name(stored.name, stored) != stored.name:
        raise _refusal(stored.name, stored.made_by)


async def require_deletable_there(
    request: AdminRequest[AdminReply], ask: Callable[[DescribeQueue], Awaitable[QueueInfo]]
) -> None:
    """Check a deletion before it goes to another node. Raises QueueAccessError, and what ``ask`` raises."""
    if not isinstance(request, DeleteQueue) or request.force or queue_of_shard(request.queue) == request.queue:
        return
    info = None
    with suppress(QueueAccessError):  # the deletion itself then gets the right error
        info = await ask(DescribeQueue(queue=request.queue))
    if info is not None and info.shard_of:
        raise _refusal(request.queue, info.controller)


def _refusal(shard: str, controller: str) -> QueueAccessError:
    return QueueAccessError(
        f"{shard!r} is a shard of the queue {queue_of_shard(shard)!r} on {controller or 'the same node'}, which "
        "would break without it: delete that queue there. If that queue is gone or no longer uses the shard, "
        "delete the shard with force (`dep2p queue rm --force`)"
    )
