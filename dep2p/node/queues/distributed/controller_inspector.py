"""Read-only requests to the controller of distributed queues: it asks the nodes of their partitions."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.errors import Dep2pError, ProtocolError, QueueNotFoundError
from dep2p.node.queues.distributed.shard_client import ShardClient, all_locations, lost
from dep2p.protocols.queues.admin import (
    AckFloors,
    ChannelConsumers,
    ChannelInfo,
    ChannelLocks,
    DescribeQueue,
    ListLocks,
    QueueInfo,
    QueueRoute,
    QueueSummary,
    ReadAckFloors,
)
from dep2p.protocols.queues.jobs import summed_batches
from dep2p.protocols.queues.ordering.placement import Placement, ShardLocation
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.read_marks import summed_lags

_AWAY_S: Final = 0.25
"""The timeout for a node that did not answer last time. Producers and consumers ask for the totals when they start."""
_QUEUE_SUMS: Final = ("messages", "bytes", "kept", "kept_bytes", "in_flight", "deferred", "dead")
_CHANNEL_SUMS: Final = ("ready", "in_flight", "deferred", "dead", "delivered", "finished", "requeued", "timed_out")
"""Consumers are not added up: each one subscribes at the controller, too."""


class ControllerInspector:
    """Describes the distributed queues of a controller, and changes nothing."""

    def __init__(self, shards: ShardClient) -> None:
        self._shards = shards

    async def route(self, queue: Queue, local: QueueRoute, *, is_brief: bool) -> QueueRoute:
        """Return the route table, with the counts of each partition's node unless it is to be brief. ``local``: the
        table as this node has it."""
        placement = Placement(queue.routes, queue.locations, "strict" if queue.keeps_keys_in_place else "best_effort")
        shown = {each.partition: each for each in local.partitions}
        located = {partition: location for partition, location in queue.locations.items() if partition in shown}
        for partition, location in located.items():
            shown[partition] = replace(shown[partition], node=location.node, shard=location.shard)

        async def inspect(partition: int, location: ShardLocation) -> None:
            found: AckFloors | None = None
            with trio.move_on_after(self._shards.inspect_s(location.node)):
                try:
                    found = await self._shards.ask(location.node, ReadAckFloors(queue=location.shard))
                except QueueNotFoundError:
                    shown[partition] = replace(shown[partition], problem=lost(queue.name, partition))
                except Dep2pError, ValueError:
                    found = None
            before = shown[partition]
            shown[partition] = replace(before, is_up=False)
            if found is not None:
                shown[partition] = replace(
                    before,
                    messages=found.messages,
                    bytes=found.bytes,
                    last_seq=found.last_seq,
                    off_partition=found.off_partition,
                    is_up=True,
                )

        if not is_brief:
            async with trio.open_nursery() as nursery:
                for partition, location in located.items():
                    nursery.start_soon(inspect, partition, location)
        return replace(local, partitions=tuple(shown.values()), placement=placement.to_value())

    async def totals[S: QueueSummary](self, queue: Queue, local: S) -> S:
        """Add the numbers of the shards to the controller's own, and name the partitions that are missing."""
        found: dict[int, QueueInfo] = {}

        async def inspect(partition: int, location: ShardLocation) -> None:
            with trio.move_on_after(
                _AWAY_S if location.node in self._shards.away else self._shards.inspect_s(location.node)
            ) as scope:
                with suppress(Dep2pError, ValueError):
                    found[partition] = await self._shards.ask(location.node, DescribeQueue(queue=location.shard))
            if scope.cancelled_caught:
                self._shards.away[location.node] = None

        locations = dict(queue.locations)
        async with trio.open_nursery() as nursery:
            for partition, location in locations.items():
                nursery.start_soon(inspect, partition, location)
        total = _added(local, list(found.values()), _QUEUE_SUMS)
        changed: dict[str, object] = {"away": tuple(sorted(each for each in locations if each not in found))}
        if isinstance(local, QueueInfo):
            changed["readers"] = summed_lags(each for shard in found.values() for each in shard.readers)
            changed["batches"] = summed_batches(each for shard in found.values() for each in shard.batches)
            changed["ended_batches"] = summed_batches(each for shard in found.values() for each in shard.ended_batches)
            changed["result_bytes"] = sum(shard.result_bytes for shard in found.values())
            parts = [channel for shard in found.values() for channel in shard.channels]
            changed["channels"] = tuple(
                _added(own, [each for each in parts if each.name == own.name], _CHANNEL_SUMS) for own in local.channels
            )
        return replace(total, **changed)

    async def consumers(self, queue: Queue, channel: str, local: ChannelConsumers) -> ChannelConsumers:
        """List the consumers that the controller knows, with the locks at the nodes of the partitions."""
        locks = await self.locks(queue, channel, local)
        return replace(local, locks=locks.locks, away=locks.away)

    async def locks(self, queue: Queue, channel: str, local: ChannelLocks) -> ChannelLocks:
        """List the holders of partitions: ask the node of each partition."""
        locations = dict(queue.locations)
        found = await self._shards.ask_all(
            queue, lambda location: ListLocks(queue=location.shard, channel=channel), is_needed=False
        )
        locks = [
            replace(lock, partition=partition, node=locations[partition].node)
            for partition, reply in found.items()
            if partition in locations
            for lock in reply.locks
        ]
        return ChannelLocks(
            exclusive=local.exclusive, locks=tuple(locks), away=tuple(sorted(set(locations) - set(found)))
        )

    async def ack_floors(self, queue: Queue) -> dict[str, dict[int, int]]:
        """Return by channel and partition the ack floor, for partitions with barriers whose nodes answer. Raises
        ProtocolError for a malformed answer."""
        ack_floors: dict[str, dict[int, int]] = {name: {} for name in queue.channels}
        malformed: list[Exception] = []

        async def inspect(partition: int, location: ShardLocation) -> None:
            try:
                with trio.fail_after(self._shards.inspect_s(location.node)):
                    found = await self._shards.ask(location.node, ReadAckFloors(queue=location.shard))
                for name in ack_floors:
                    if name in found.floors:
                        ack_floors[name][partition] = found.floors[name]
            except ProtocolError as error:
                malformed.append(error)
            except Dep2pError, trio.TooSlowError:
                pass  # nothing is known: the barrier stands

        async with trio.open_nursery() as nursery:
            for partition in {barrier.partition: None for route in queue.routes.routes for barrier in route.after}:
                nursery.start_soon(inspect, partition, queue.locations[partition])
        if malformed:
            raise malformed[0]
        return ack_floors

    def values(self, queues: Sequence[Queue], to_remove: int, to_repair: int) -> dict[str, int]:
        """Return numbers on present work: queues, creations and expansions that are not complete, ranges that a channel
        may not read yet, nodes, nodes that did not answer the last time, pending deletions, and shards that
        need an operator."""
        nodes = {location.node: None for queue in queues for location in all_locations(queue).values()}
        steps = [queue.moves.plan.step for queue in queues if queue.moves.plan is not None]
        return {
            "moves": len(steps),
            "moves_holding": sum(step != "copying" for step in steps),
            "queues": len(queues),
            "expanding": sum(bool(queue.pending_expansion) for queue in queues),
            "barriers": sum(bool(route.after) for queue in queues for route in queue.routes.routes),
            "nodes": len(nodes),
            "nodes_away": sum(node in self._shards.away for node in nodes),
            "to_remove": to_remove,
            "to_repair": to_repair,
        }


def _added[N: QueueSummary | ChannelInfo](
    own: N, parts: Sequence[QueueSummary | ChannelInfo], fields: Sequence[str]
) -> N:
    counts = Counter(own.counts)
    for each in parts:
        counts.update(each.counts)
    sums = {name: sum(getattr(each, name) for each in (own, *parts)) for name in fields}
    return replace(own, counts=dict(counts), **sums)
