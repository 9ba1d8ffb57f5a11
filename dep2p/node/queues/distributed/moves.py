"""The controller's part in moving a partition to another node. It stores each step before it takes it, and every step
may be repeated. Reasons: docs/design/ordering.md."""

import logging
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary

import trio
from msgspec.structs import replace

from dep2p.base.seams import entropy
from dep2p.errors import Dep2pError, QueueExistsError, QueueNotFoundError
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.distributed.failover_sync import create_shard
from dep2p.node.queues.distributed.shard_client import ShardClient, lost
from dep2p.node.queues.types import UNREACHABLE_ERRORS
from dep2p.protocols.queues.admin import AccessChange, DescribeQueue, QueueRoute
from dep2p.protocols.queues.flow.moves import MovePlan, MoveStep, QueueMoves, ShardStage
from dep2p.protocols.queues.operations.moves import CopyShard, ShardProgress, ShardTrail, StageShard, TrailShard
from dep2p.protocols.queues.ordering.placement import ShardLocation
from dep2p.protocols.queues.queue import Queue
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.queues")

_HOLDING: Final = ("serving", "copying", "draining", "frozen")
"""The stages in which a shard has its partition's messages."""
_FROZEN_MAX: Final = 64
"""Older ones keep their copies until the queue is deleted."""


class PartitionMoves:
    """The moves of one realm's distributed queues. The caller lets nothing else change a queue during a call."""

    def __init__(
        self,
        ownership: StoreOwnership,
        shards: ShardClient,
        access: Callable[[Queue, str], AccessChange],
        on_change: Callable[[], None],
    ) -> None:
        """``access``: the access of a queue's shard at a node. ``on_change`` is called when a plan has changed,
        also after its caller was cancelled."""
        self._on_change = on_change
        self._ownership = ownership
        self._shards = shards
        self._access = access
        self._waits_for: WeakKeyDictionary[Queue, str] = WeakKeyDictionary()
        self._reported: WeakKeyDictionary[Queue, QueueMoves] = WeakKeyDictionary()
        """The step whose first error is in the log."""

    async def begin(self, queue: Queue, partition: int, node: str, requester: PeerId | None) -> None:
        """Plan a move, or its undoing. Raises ``ValueError``, QueueExistsError, and what the two nodes raise."""
        location, plan = queue.locations.get(partition), queue.moves.plan
        if location is None:
            raise ValueError(f"the queue {queue.name!r} has no partition {partition}: see `dep2p queue route`")
        if plan is not None:
            if (partition, node) == (plan.partition, plan.source) and plan.step != "finishing":
                await self._go_to(queue, plan, "undoing")
            elif (partition, node) != (plan.partition, plan.target) or plan.step == "undoing":
                raise _busy(queue, plan)
            return
        if node == location.node:
            return
        try:
            await self._shards.ask(location.node, DescribeQueue(queue=location.shard))
        except QueueNotFoundError:
            raise QueueNotFoundError(f"partition {partition} cannot move: {lost(queue.name, partition)}") from None
        try:
            await self._shards.may_create({node: location.shard}, requester)
        except QueueExistsError:
            if (partition, node) not in queue.moves.visited:
                raise
            # Another node of this failover group may have made the shard that an earlier move has left there.
            await self._shards.ask(node, create_shard(queue, location, self._access(queue, node)))
            await self._shards.may_create({node: location.shard}, requester)
        await self.forget(queue, await self.release_frozen(queue, node))
        if any(each.source == node for _number, each in queue.moves.frozen):
            raise QueueExistsError(f"{node} has not emptied its shard of an earlier move yet: try again")
        plan = MovePlan(partition=partition, source=location.node, target=node, secret=entropy.token_hex(16))
        # Shards refuse a number that they have seen, and a restored controller does not know its latest ones.
        number = max(queue.moves.number, self._ownership.engine.registry.fresh.epoch) + 1
        await self._store(queue, replace(queue.moves.visiting(partition, plan.source, node), number=number))
        try:
            await self._stage(queue, plan, node, "arriving")
        except QueueNotFoundError:
            await self._define_target(queue, plan)
            await self._stage(queue, plan, node, "arriving")
        await self._shards.ask(plan.source, TrailShard(queue=location.shard, target=node))
        await self._go_to(queue, plan, "copying")
        logger.info("partition %d of the queue %r is moving from %s to %s", partition, queue.name, plan.source, node)

    async def number_replacement(self, queue: Queue, location: ShardLocation) -> None:
        """Give a replacement in this node's store a move's number, by which `ShardAdoption` later knows it."""
        shard = self._ownership.engine.registry.queues.get((queue.namespace, location.shard))
        if shard is None or shard.move.number or location.node not in self._ownership.nodes:
            return
        if not queue.moves.number:
            await self._store(queue, replace(queue.moves, number=1))
        stage = StageShard(queue=shard.name, number=queue.moves.number, stage="serving", secret=entropy.token_hex(16))
        await self._shards.ask(location.node, stage)

    async def reconcile(self, queue: Queue, partition: int) -> None:
        """Catch up with moves of a partition that this store is too old to know: follow those that are complete, and
        undo one that is not. Raises what the nodes raise."""
        location, before = queue.locations[partition], queue.moves
        if before.plan is not None and before.plan.partition != partition:
            return
        *passed, (node, last) = await self._trail(location)
        if last.stage not in _HOLDING or not (passed or before.is_behind(last.number, last.stage)):
            return

        def plan_of(source: str, trail: ShardTrail, step: MoveStep) -> MovePlan:
            secret = entropy.token_hex(16)
            return MovePlan(partition=partition, source=source, target=trail.target, secret=secret, step=step)

        moves = before.replaced(partition, location.node, node).visiting(partition, *(each for each, _ in passed))
        frozen = [(each.number, plan_of(at, each, "finishing")) for at, each in passed if each.stage == "frozen"]
        moves = replace(moves, number=max(before.number, last.number), frozen=(*moves.frozen, *frozen)[-_FROZEN_MAX:])
        if last.stage != "serving":
            if not last.target:  # a controller of 0.2.0 began it
                return
            undoing = plan_of(node, last, "undoing")
            moves = replace(moves.visiting(partition, last.target), number=last.number, plan=undoing)
        await self._store(queue, moves, (partition, node) if passed else None)
        logger.warning(
            "partition %d of the queue %r is at %s: recovered a move that was not recorded", partition, queue.name, node
        )

    async def _trail(self, location: ShardLocation) -> list[tuple[str, ShardTrail]]:
        """Ask a shard, and each node that it has moved to, for the latest move. The last one is the end of the trail.

        Only nodes that the controller once chose are asked: any member could make a queue with the shard's name.
        """
        request = TrailShard(queue=location.shard)
        trail = await self._shards.ask(location.node, request)
        found = {location.node: trail}
        while trail.stage not in ("serving", "copying", "draining") and trail.target and trail.target not in found:
            following = await self._shards.ask(trail.target, request)
            has_served = following.number > trail.number or (
                following.number == trail.number and following.stage == "serving"
            )
            if trail.stage == "frozen" and not has_served:
                break
            found[trail.target] = following
            trail = following
        return list(found.items())

    async def step(self, queue: Queue) -> None:
        """Go on with the move as far as is possible now. An error waits for the next call, and `shown` has it."""
        try:
            while (plan := queue.moves.plan) is not None and not queue.is_deleted:
                self._waits_for[queue] = await self._step(queue, plan)
                if self._waits_for[queue]:
                    return
        except (Dep2pError, ValueError) as error:
            self._waits_for[queue] = str(error)[:300]
            if self._reported.get(queue) != queue.moves:
                self._reported[queue] = queue.moves
                logger.warning("the move of a partition of the queue %r is stalled: %s", queue.name, error)

    async def _step(self, queue: Queue, plan: MovePlan) -> str:
        """Take one step; return what it waits for, or "" when it is complete."""
        if plan.step in ("finishing", "undoing"):
            await self._end(queue, plan)
            return ""
        stage: ShardStage = "frozen" if plan.step == "freezing" else "copying" if plan.step == "copying" else "draining"
        source = await self._stage(queue, plan, plan.source, stage)
        shard, is_frozen = queue.locations[plan.partition].shard, stage == "frozen" and source.is_ready
        # The new node may not know that this one has taken over the source's store.
        source_node = self._ownership.owner if plan.source in self._ownership.nodes else plan.source
        copy = CopyShard(queue=shard, source=source_node, secret=plan.secret, is_frozen=is_frozen)
        target = await self._shards.ask(plan.target, copy)
        if not target.is_ready:
            return f"about {target.left} messages to copy" if target.left else "dead letters to copy"
        if stage != "copying" and not source.is_ready:
            return f"{source.left} messages in flight" if source.left else "a commit, or an absent consumer's lease"
        if is_frozen:
            await self._define_target(queue, plan)  # the access may have changed meanwhile
        await self._go_to(queue, plan, "finishing" if is_frozen else "draining" if stage == "copying" else "freezing")
        return ""

    async def _end(self, queue: Queue, plan: MovePlan) -> None:
        kept, left = (plan.target, plan.source) if plan.step == "finishing" else (plan.source, plan.target)
        await self._stage(queue, plan, kept, "serving")
        frozen = queue.moves.frozen
        if plan.step == "finishing":
            if not await self._release(queue, queue.moves.number, plan):
                frozen = (*frozen, (queue.moves.number, plan))[-_FROZEN_MAX:]
                logger.warning(
                    "%s is down: its old shard of the queue %r will be emptied when it is back", left, queue.name
                )
        else:
            try:
                with trio.fail_after(self._shards.inspect_s(plan.target)):
                    await self._stage(queue, plan, left, "left")
            except Dep2pError, ValueError, trio.TooSlowError:
                shard = queue.locations[plan.partition].shard
                logger.warning("an unused copy of %r stays at %s until it or its queue is deleted", shard, left)
        await self._store(queue, replace(queue.moves, plan=None, frozen=frozen))
        logger.info("partition %d of the queue %r is at %s", plan.partition, queue.name, kept)

    async def _release(self, queue: Queue, number: int, plan: MovePlan) -> bool:
        """Empty the old shard, which sends its consumers on. Returns False when its node is away."""
        shard = queue.locations[plan.partition].shard
        try:
            with trio.fail_after(self._shards.inspect_s(plan.source)):
                await self._shards.ask(
                    plan.source, StageShard(queue=shard, number=number, stage="left", secret=plan.secret)
                )
        except QueueNotFoundError:
            logger.info("the old shard of partition %d of %r was deleted already", plan.partition, queue.name)
        except (*UNREACHABLE_ERRORS, trio.TooSlowError):
            return False
        return True

    async def release_frozen(self, queue: Queue, node: str = "") -> list[int]:
        """Empty the old shards of nodes that are back, or of one node; return the numbers of their moves for `forget`.
        Others may change the queue meanwhile."""
        wanted = [each for each in queue.moves.frozen if node in ("", each[1].source)]
        return [number for number, plan in wanted if await self._release(queue, number, plan)]

    async def forget(self, queue: Queue, released: list[int]) -> None:
        """Store that the old shards of these moves are empty."""
        if released:
            frozen = tuple(each for each in queue.moves.frozen if each[0] not in released)
            await self._store(queue, replace(queue.moves, frozen=frozen))

    async def _stage(self, queue: Queue, plan: MovePlan, node: str, stage: ShardStage) -> ShardProgress:
        shard, number = queue.locations[plan.partition].shard, queue.moves.number
        return await self._shards.ask(node, StageShard(queue=shard, number=number, stage=stage, secret=plan.secret))

    async def _define_target(self, queue: Queue, plan: MovePlan) -> None:
        request = create_shard(queue, queue.locations[plan.partition], self._access(queue, plan.target))
        await self._shards.ask(plan.target, request)

    async def _go_to(self, queue: Queue, plan: MovePlan, step: MoveStep) -> None:
        await self._store(queue, replace(queue.moves, plan=replace(plan, step=step)))

    async def _store(self, queue: Queue, moves: QueueMoves, found_at: tuple[int, str] | None = None) -> None:
        before = queue.moves

        def edit(changed: Queue) -> None:
            if changed.moves != before:  # a commit that was in doubt has been written since
                raise QueueExistsError(f"the move in {queue.name!r} has advanced meanwhile: try again")
            changed.moves = moves
            self._on_change()
            if moves.plan is not None and moves.plan != before.plan and moves.plan.step == "finishing":
                changed.relocate(moves.plan.partition, moves.plan.target)
            if found_at is not None:
                changed.relocate(*found_at)

        await self._ownership.engine.change(queue.namespace, queue.name, lambda changes: changes.edit(edit))

    def shown(self, queue: Queue, route: QueueRoute) -> QueueRoute:
        """Return a route table with the move in progress."""
        plan, waits_for = queue.moves.plan, self._waits_for.get(queue)
        if plan is None:
            return route
        text = f"to {plan.target}: {plan.step}" + (f" ({waits_for})" if waits_for else "")
        partitions = [
            replace(each, moving=text) if each.partition == plan.partition else each for each in route.partitions
        ]
        return replace(route, partitions=tuple(partitions))


def require_unfrozen(queue: Queue) -> None:
    """Raises QueueExistsError while a shard would refuse its part of a change to all shards."""
    if queue.moves.plan is not None and queue.moves.plan.step == "freezing":
        raise _busy(queue, queue.moves.plan)


def former_locations(queue: Queue) -> list[ShardLocation]:
    """Return the shards that moves have left, or have not completed."""
    found = [(queue.locations[partition], node) for partition, node in queue.moves.visited]
    return [location._replace(node=node) for location, node in found if node != location.node]


def _busy(queue: Queue, plan: MovePlan) -> QueueExistsError:
    return QueueExistsError(
        f"partition {plan.partition} of {queue.name!r} is moving ({plan.step}): try again when `dep2p queue route` "
        "shows no move"
    )
