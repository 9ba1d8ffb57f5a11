"""Requests of a controller to the nodes of its partitions: few at once, with errors that name the node."""

from collections.abc import Callable, Mapping
from typing import Final

import trio

from dep2p.errors import ChannelNotFoundError, Dep2pError, QueueNotFoundError
from dep2p.errors.own_removal import reworded
from dep2p.node.queues.distributed.interfaces import QueueRequester
from dep2p.node.queues.distributed.partial_change import with_what_is_done
from dep2p.node.queues.types import UNREACHABLE_ERRORS
from dep2p.protocols.queues.admin import (
    AdminReply,
    AdminRequest,
    DeleteChannel,
    DescribeQueue,
    MayCreate,
    PartitionInfo,
    QueueRequest,
)
from dep2p.protocols.queues.ordering.placement import ShardLocation
from dep2p.protocols.queues.queue import Queue
from dep2p.types import PeerId

INSPECT_S: Final = 2.0
"""A node that does not answer within this time is shown as away."""
REFUSING_PROBLEMS: Final = ("moved", "narrowed")
"""The codes of the problems that make a shard refuse publishes until an operator acts."""
_ASKS_PER_NODE: Final = 8
"""Requests to one node at once. A link takes 16, and others use it, too."""


class ShardClient:
    """The nodes that store partitions of this node's queues."""

    def __init__(
        self,
        at: Callable[[str], QueueRequester],
        allowing_for: Callable[[str, float], float],
        is_removed: Callable[[PeerId], bool],
        is_connected: Callable[[str], bool],
    ) -> None:
        self.is_connected: Callable[[str], bool] = is_connected
        self.is_removed: Callable[[PeerId], bool] = is_removed
        """Whether an admin has removed a node from the realm."""
        self._allowing_for = allowing_for
        self._at = at
        self._limiters: dict[str, trio.CapacityLimiter] = {}
        self.away: dict[str, None] = {}
        """Nodes that did not answer the last time."""

    def inspect_s(self, node: str) -> float:
        """Return `INSPECT_S`, or more for a node behind a slow link."""
        return self._allowing_for(node, INSPECT_S)

    async def ask[R: AdminReply](self, node: str, request: AdminRequest[R]) -> R:
        """Ask a node, at most 8 requests at once. When it is away, the error names it."""
        limiter = self._limiters.setdefault(node, trio.CapacityLimiter(_ASKS_PER_NODE))
        try:
            async with limiter:
                # Payloads stay sealed, because the member that gets the reply may not have their key.
                reply = await self._at(node).ask_broker(request)
            self.away.pop(node, None)
            return reply
        except UNREACHABLE_ERRORS as error:
            self.away[node] = None
            raise reworded(error, f"the node {node}: {error}") from error
        finally:
            if not limiter.borrowed_tokens and self._limiters.get(node) is limiter:
                del self._limiters[node]

    async def reach(self, shards: Mapping[str, str]) -> None:
        """Raises unless each node answers. ``shards``: the name of a shard by node; it need not exist."""
        for node, shard in shards.items():
            try:
                await self.ask(node, DescribeQueue(queue=shard))
            except QueueNotFoundError:
                continue

    async def may_create(self, shards: Mapping[str, str], requester: PeerId | None) -> None:
        """Raise unless each node answers and lets this one create the queue for ``requester``. A controller with more
        rights than its requester must not make a queue that the requester may not make itself."""
        for node, shard in shards.items():
            await self.ask(node, MayCreate(queue=shard, requester=requester))

    async def ask_all[R: AdminReply](
        self,
        queue: Queue,
        request: Callable[[ShardLocation], QueueRequest[R]],
        *,
        gone: R | None = None,
        is_needed: bool = True,
        effect: tuple[str, str] | None = None,
    ) -> dict[int, R]:
        """Ask every shard, also those of an expansion that is not complete. Returns the replies by partition.

        ``gone``: the reply for a shard, or a channel, that is deleted already; without it that is an error. Raises the
        first error, as it is, when all are needed; else gives the replies that come within `INSPECT_S`.
        ``effect``: what the request changes and how, as for `with_what_is_done`.
        """
        found: dict[int, R] = {}
        errors: list[Exception] = []

        async def ask(partition: int, location: ShardLocation) -> None:
            wanted = request(location)
            try:
                with trio.move_on_after(float("inf") if is_needed else self.inspect_s(location.node)):
                    found[partition] = await self.ask(location.node, wanted)
            except (QueueNotFoundError, ChannelNotFoundError) as error:
                is_done = isinstance(error, QueueNotFoundError) or isinstance(wanted, DeleteChannel)
                if gone is not None and is_done:
                    found[partition] = gone
                else:
                    errors.append(error)
            except Exception as error:  # re-raised unwrapped, not in the nursery's exception group
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for partition, location in all_locations(queue).items():
                nursery.start_soon(ask, partition, location)
        if errors and is_needed:
            raise with_what_is_done(errors[0], *effect, found) if effect else errors[0]
        return found


def all_locations(queue: Queue) -> dict[int, ShardLocation]:
    """Return the locations of all shards, also those of an expansion that is not complete."""
    return {**queue.locations, **queue.pending_expansion}


def lost(queue: str, partition: int) -> str:
    """Return the text for a shard that its node does not have."""
    return (
        "its node has lost the shard. Restore that node's store, or discard the messages with "
        f"`dep2p queue replace {queue} {partition} NODE`"
    )


def refuses_publishes(partition: PartitionInfo) -> bool:
    """Whether a shard refuses publishes until an operator acts."""
    return partition.problem_code in REFUSING_PROBLEMS


def away(error: Dep2pError, queue: str, partition: int, node: str) -> Dep2pError:
    """Return the same error with partition and node in its text."""
    return reworded(error, f"partition {partition} of the queue {queue!r}, at {node}: {error}")
