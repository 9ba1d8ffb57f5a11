"""Gives the shards in a controller's store a node again, when the one that the queue names has left that store.

A failover group forgets a node after a day, and a replacement node never knew its predecessor.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial

from msgspec.structs import replace

from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.distributed.failover_sync import nodes_of_group
from dep2p.node.queues.distributed.pending_deletions import PendingDeletions
from dep2p.protocols.queues.flow.moves import MovePlan, QueueMoves
from dep2p.protocols.queues.names import is_shard_of
from dep2p.protocols.queues.queue import Queue
from dep2p.types import PeerId


class ShardAdoption:
    """The adoption of one realm's shards by this node."""

    def __init__(
        self,
        ownership: StoreOwnership,
        own: PeerId,
        alone: Callable[[str], AbstractAsyncContextManager[None]],
        deletions: PendingDeletions,
    ) -> None:
        """``alone``: makes a block in which nothing else changes the queue of that name."""
        self._ownership = ownership
        self._own = own
        self._alone = alone
        self._deletions = deletions

    async def adopt(self, queue: Queue) -> None:
        """Name this node wherever a queue's table or moves name a former node of this store. Raises StoreError."""
        if self._changes(queue) is None:
            return
        async with self._alone(queue.name):
            if not queue.is_deleted and (found := self._changes(queue)) is not None:
                edit = partial(self._apply, *found)
                await self._ownership.engine.change(queue.namespace, queue.name, lambda changes: changes.edit(edit))

    def _apply(self, partitions: list[int], moves: QueueMoves, queue: Queue) -> None:
        queue.moves = moves
        for partition in partitions:
            queue.relocate(partition, self._own)

    def _changes(self, queue: Queue) -> tuple[list[int], QueueMoves] | None:
        """Return the partitions to adopt and the moves with their new nodes, or None if there is nothing to change."""
        group, before = nodes_of_group(self._ownership, self._own), queue.moves
        gone = {
            partition: node
            for partition in queue.locations
            if (node := self._named_for(queue, partition)) and node not in group
        }
        if not gone:
            return None

        def renamed(plan: MovePlan) -> MovePlan:
            node = gone.get(plan.partition)
            source, target = (self._own if each == node else each for each in (plan.source, plan.target))
            return replace(plan, source=source, target=target)

        frozen = tuple((number, renamed(plan)) for number, plan in before.frozen)
        moves = replace(before, plan=None if before.plan is None else renamed(before.plan), frozen=frozen)
        for plan in (moves.plan, *(plan for _number, plan in frozen)):
            if plan is not None and plan.partition in gone:  # so that the remains of the move go with the queue
                moves = moves.visiting(plan.partition, self._own)
        return [each for each, node in gone.items() if queue.locations[each].node == node], moves

    def _named_for(self, queue: Queue, partition: int) -> str:
        """Return the node by which a queue means the partition's shard in this store; "" if it means none here."""
        (node, name), moves = queue.locations[partition], queue.moves
        shard = self._ownership.engine.registry.queues.get((queue.namespace, name))
        if shard is None or shard.made_by:
            return ""
        move, plan = shard.move, moves.plan
        if plan is not None and plan.partition == partition and move.secret == plan.secret:
            if move.stage in ("arriving", "arrived"):
                return plan.target
            if move.stage == "serving":
                return plan.target if plan.step == "finishing" else plan.source
            return "" if move.stage == "left" else plan.source
        if move.stage == "frozen":
            return next((each.source for _number, each in moves.frozen if each.secret == move.secret), "")
        if move.stage != "serving" or shard.serves is None:
            return ""
        is_about_to_leave = plan is not None and (plan.partition, plan.source) == (partition, node)
        if is_about_to_leave or (partition, node) not in moves.visited or is_shard_of(name, node):
            return node
        # An operator has chosen that node. The shard here is that node's if a move or a replacement has numbered it,
        # unless a release without adoption has replaced it since.
        return node if move.number and not self._deletions.has_undated_former(name) else ""
