"""Shards and channels that the controller of distributed queues deletes when their nodes are back."""

import logging
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Final

import trio

from dep2p.base.flag import Flag
from dep2p.errors import ChannelNotFoundError, Dep2pError, QueueNotFoundError
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.distributed.handover import ShardHandover
from dep2p.node.queues.distributed.shard_client import ShardClient
from dep2p.node.queues.types import UNREACHABLE_ERRORS
from dep2p.protocols.queues.admin import DeleteChannel, DeleteQueue, DescribeQueue
from dep2p.protocols.queues.ordering.placement import ShardLocation
from dep2p.protocols.queues.queue import Queue
from dep2p.types import RealmId

logger: logging.Logger = logging.getLogger("dep2p.queues")

_FORMER: Final = "@"
"""A prefix that no channel name can have. The node follows, and for a replaced shard another one and the time."""
_TRY_S: Final = 15.0
"""The interval between retries at a node."""
_DELETIONS_MAX: Final = 10_000
"""The most deletions; above it the oldest is forgotten. The owner of its node can remove the shard (`dep2p queue
rm`)."""


class PendingDeletions:
    """Shards of deleted queues, and channels of shards that were not made everywhere."""

    def __init__(
        self,
        ownership: StoreOwnership,
        realm_id: RealmId,
        shards: ShardClient,
        alone: Callable[[str], AbstractAsyncContextManager[None]],
    ) -> None:
        """``alone``: makes a block in which nothing else changes the queue of that name."""
        self._ownership = ownership
        self._realm_id = realm_id
        self._shards = shards
        self._alone = alone
        self._wake = Flag(trio.Event)
        self._handovers: dict[tuple[str, str], ShardHandover] = {}

    @property
    def _engine(self) -> QueueEngine:
        """The engine. Raises NotOwnerError while another node is the broker of the queues."""
        return self._ownership.engine

    def remember(self, locations: Iterable[ShardLocation], channel: str = "") -> None:
        """Add shards, or their channel, to delete. Durable with the next commit."""
        registry = self._engine.registry
        for location in locations:
            while len(registry.pending_deletions) >= _DELETIONS_MAX:
                oldest = next(iter(registry.pending_deletions))
                logger.warning("too many deletions are waiting for offline nodes: %r will not be removed", oldest[1])
                registry.set_pending_deletion(*oldest, None)
            registry.set_pending_deletion(self._realm_id, location.shard, channel, location.node)
            self._engine.changed()
            self._wake.set()

    def remember_former(self, locations: Iterable[ShardLocation]) -> None:
        """Add shards that moves have left. They have one name on several nodes, so the node stands for the channel."""
        for location in locations:
            self.remember([location], _FORMER + location.node)

    def remember_replaced(self, location: ShardLocation) -> None:
        """Add a shard that was replaced by force just now. It hands over the jobs that it takes from now on."""
        self.remember([location], f"{_FORMER}{location.node}{_FORMER}{self._engine.wall_us()}")

    def replaced(self, queue: Queue) -> list[ShardLocation]:
        """List the shards of a queue that were replaced by force, and that their nodes may still have."""
        names = {each.shard for each in queue.locations.values()}
        found = (
            ShardLocation(node, shard)
            for (namespace, shard, channel), node in self._engine.registry.pending_deletions.items()
            if namespace == self._realm_id and shard in names and channel.startswith(_FORMER)
        )
        return [each for each in found if not self._is_in_use(queue.name, each)]

    def has_undated_former(self, shard: str) -> bool:
        """Whether a release that stored no time for it has replaced a shard of that name by force."""
        return any(
            (namespace, name) == (self._realm_id, shard) and channel == _FORMER + node
            for (namespace, name, channel), node in self._engine.registry.pending_deletions.items()
        )

    def forget(self, locations: Iterable[ShardLocation], channel: str = "") -> None:
        """Drop deletions of shards that may be there again."""
        for location in locations:
            self._engine.registry.set_pending_deletion(self._realm_id, location.shard, channel, None)
        self._engine.changed()

    def has(self, location: ShardLocation, channel: str) -> bool:
        """Whether a channel of a shard is to be deleted."""
        return (self._realm_id, location.shard, channel) in self._engine.registry.pending_deletions

    def _by_node(self) -> dict[str, list[tuple[str, str]]]:
        found: dict[str, list[tuple[str, str]]] = {}
        for (namespace, shard, channel), node in self._engine.registry.pending_deletions.items():
            if namespace == self._realm_id:
                found.setdefault(node, []).append((shard, channel))
        return found

    @property
    def items(self) -> int:
        """The number of pending deletions."""
        return sum(map(len, self._by_node().values()))

    async def run(self) -> None:
        """Delete shards and channels when their node is reachable."""
        while True:
            self._wake.clear()
            by_node = self._by_node()
            async with trio.open_nursery() as nursery:
                for node, each in by_node.items():
                    nursery.start_soon(self._remove_all, node, each)
            if by_node:
                await trio.sleep(_TRY_S)
            else:
                await self._wake.wait()

    async def _remove_all(self, node: str, pending: list[tuple[str, str]]) -> None:
        for shard, channel in pending:
            try:
                if not await self._hand_over(ShardLocation(node, shard), channel):
                    continue
                await self._remove(node, shard, channel)
            except QueueNotFoundError, ChannelNotFoundError:
                pass  # removed by others
            except (Dep2pError, trio.TooSlowError) as error:
                logger.debug("%r is still at %s: %s", shard, node, error)
                return  # also for the others: the node is away
            except Exception:
                logger.exception("the shard %r cannot be removed from %s; retrying", shard, node)
                return
            self._handovers.pop((shard, channel), None)
            self._engine.registry.set_pending_deletion(self._realm_id, shard, channel, None)
            self._engine.changed()

    async def _hand_over(self, location: ShardLocation, channel: str) -> bool:
        """Save the jobs of a replaced shard. Returns whether the deletion may go on. Raises what its node raises."""
        name, (node, shard) = location.shard.rsplit(".", 2)[0], location
        queue = self._engine.registry.queues.get((self._realm_id, name))
        if queue is None or not channel.startswith(_FORMER) or location not in self.replaced(queue):
            return True
        await self._shards.ask(node, DescribeQueue(queue=shard))  # a node that is away must not hold the lock
        if (handover := self._handovers.get((shard, channel))) is None:
            replaced_us = int(channel[1:].partition(_FORMER)[2] or 0)
            handover = ShardHandover(self._shards, location, replaced_us, lambda: self._engine.wall_us())
            self._handovers[shard, channel] = handover
        async with self._alone(name):
            if queue.is_deleted or self._is_in_use(name, location):  # a new queue of that name must get no old job
                return True
            with trio.fail_after(_TRY_S + self._shards.inspect_s(node)):
                await handover.freeze()
        try:
            return await handover.save(self._engine.realms[self._realm_id].distributed(name))
        except (Dep2pError, ValueError) as error:  # also the QueueNotFoundError of a new shard that is lost
            level = logging.DEBUG if isinstance(error, UNREACHABLE_ERRORS) else logging.WARNING
            logger.log(level, "the replaced shard %r at %s keeps its jobs for now: %s", shard, node, error)
            return False

    def _is_in_use(self, name: str, location: ShardLocation) -> bool:
        """Whether a partition has come back to a node from which it was taken by force."""
        queue = self._engine.registry.queues.get((self._realm_id, name))
        if queue is None:
            return False
        plan = queue.moves.plan
        arriving = None if plan is None else queue.locations[plan.partition]._replace(node=plan.target)
        return location == arriving or location in queue.locations.values()

    async def _remove(self, node: str, shard: str, channel: str) -> None:
        name = shard.rsplit(".", 2)[0]
        if not channel or channel.startswith(_FORMER):
            await self._shards.ask(node, DescribeQueue(queue=shard))  # a node that is away must not hold the lock
            async with self._alone(name):
                if not self._is_in_use(name, ShardLocation(node, shard)):
                    with trio.fail_after(self._shards.inspect_s(node)):
                        await self._shards.ask(node, DeleteQueue(queue=shard, force=True))
                    logger.info("the shard %r was removed from %s: no queue uses it", shard, node)
            return
        async with self._alone(name):
            if (self._realm_id, shard, channel) in self._engine.registry.pending_deletions:  # else it is wanted again
                with trio.fail_after(self._shards.inspect_s(node)):
                    await self._shards.ask(node, DeleteChannel(queue=shard, channel=channel))
