"""Looks for jobs of a distributed queue that wait behind an expansion's barrier. Only its controller knows those."""

from collections.abc import Iterator, Mapping
from contextlib import suppress

import trio

from dep2p.errors import Dep2pError
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.distributed.shard_client import ShardClient
from dep2p.protocols.queues.admin import AckFloors, ChannelInfo, DescribeQueue, QueueInfo, ReadAckFloors
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel
from dep2p.protocols.queues.names import message_id
from dep2p.protocols.queues.operations.moves import ExpectWorkers
from dep2p.protocols.queues.ordering.placement import ShardLocation
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.stalls import LOOK_S, Stall, StallCause


async def watch_barriers(engine: QueueEngine, realm_id: str, shards: ShardClient) -> None:
    """Watch the distributed queues of a realm until cancelled. It asks shards only while a partition is closed."""

    async def look(queue: Queue, signs: list[Stall]) -> None:
        await announce_workers(queue, shards)
        infos = await shards.ask_all(queue, lambda each: DescribeQueue(queue=each.shard), is_needed=False)
        floors = await shards.ask_all(queue, lambda each: ReadAckFloors(queue=each.shard), is_needed=False)
        for channel in _closed_channels(queue):
            signs.extend(_signs(queue, channel, infos, floors))

    try:
        while True:
            await trio.sleep(LOOK_S)
            signs: list[Stall] = []
            async with trio.open_nursery() as nursery:
                for queue in engine.registry.queues.values():
                    if queue.locations and queue.namespace == realm_id and _closed_channels(queue):
                        nursery.start_soon(look, queue, signs)
            engine.stalls.clock.observe(realm_id, signs, engine.now())
    finally:
        engine.stalls.clock.observe(realm_id, (), 0.0)


async def announce_workers(queue: Queue, shards: ShardClient) -> None:
    """Tell the shards behind a barrier of the workers that wait for them, or `check` there would miss a consumer."""

    async def announce(location: ShardLocation, channel: str) -> None:
        with trio.move_on_after(shards.inspect_s(location.node)), suppress(Dep2pError, ValueError):
            await shards.ask(location.node, ExpectWorkers(queue=location.shard, channel=channel))

    async with trio.open_nursery() as nursery:
        for channel in _closed_channels(queue):
            for partition, location in queue.locations.items() if channel.consumers else ():
                if partition not in channel.group.coordinator.partitions:
                    nursery.start_soon(announce, location, channel.name)


def _closed_channels(queue: Queue) -> list[ExclusiveChannel]:
    """Return the channels that should deliver, and may not read all partitions."""
    return [
        each
        for each in queue.channels.values()
        if isinstance(each, ExclusiveChannel)
        and not (queue.is_paused or each.is_paused)
        and len(each.group.coordinator.partitions) < len(queue.locations)
    ]


def _signs(
    queue: Queue, channel: ExclusiveChannel, infos: Mapping[int, QueueInfo], floors: Mapping[int, AckFloors]
) -> Iterator[Stall]:
    def sign(cause: StallCause, subject: str, progress: int = 0) -> Stall:
        return Stall(queue.namespace, queue.name, channel.name, cause, subject, progress)

    parts: dict[int, ChannelInfo] = {
        partition: each for partition, info in infos.items() for each in info.channels if each.name == channel.name
    }
    floor = {partition: each.floors.get(channel.name, 0) for partition, each in floors.items()}
    is_idle = bool(channel.group.coordinator.members) and not any(each.in_flight for each in parts.values())
    for partition, part in parts.items():
        if not part.ready or partition in channel.group.coordinator.partitions:
            continue
        barrier = queue.routes.barrier_before(partition, lambda each: floor.get(each, 0))
        old = partition if barrier is None else barrier.partition
        if old not in floors:
            yield sign("shard_away", str(old))
        elif barrier is not None and (seq := floors[old].deferred.get(channel.name)):
            yield sign("delayed_barrier", message_id(old, seq))
        elif is_idle and not channel.delays_on_purpose:
            yield sign("barrier", str(old), floor[old])
