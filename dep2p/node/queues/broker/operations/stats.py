"""The figures of the channels of this node. The age of a channel's oldest message may need the store."""

import contextlib
from itertools import islice
from typing import Final
from weakref import WeakKeyDictionary

import trio

from dep2p.errors import Dep2pError
from dep2p.node.queues.broker.inspector import QueueInspector, due_us_in
from dep2p.node.queues.broker.interfaces import EngineCore
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.operations.stats import ChannelStats, QueueStats, latency_of
from dep2p.protocols.queues.partition_log import PartitionLog
from dep2p.protocols.queues.queue import Queue

QUEUES_MAX: Final = 1_000
"""Queues that a scrape loads and measures."""
_REFRESH_S: Final = 1.0
_AHEAD_ITEMS: Final = 1_024
"""How many unread messages of a partition are scanned for the oldest one that is due."""


class ChannelFigures:
    """The figures of the channels of one engine."""

    def __init__(self, engine: EngineCore, inspector: QueueInspector) -> None:
        self._engine = engine
        self._inspector = inspector
        self._oldest_us: WeakKeyDictionary[Channel, int] = WeakKeyDictionary()
        self._refreshed: trio.Event | None = None

    async def read(self, namespace: str, name: str) -> QueueStats:
        """Measure a queue. Raises QueueNotFoundError, StoreError."""
        await self._inspector.summary(namespace, name)  # counts the dead letters of earlier runs
        queue = await self._engine.loaded(namespace, name)
        await self._inspector.backlogs.scan([queue])
        for channel in list(queue.channels.values()):
            self._oldest_us[channel] = await self._oldest(queue, channel)
        return QueueStats(channels=tuple(map(self.of, queue.channels.values())))

    async def refresh(self) -> None:
        """Measure all queues, also those that no program has used since the start: their backlog matters most. It
        returns after a second at the latest and goes on beside the caller, so that a slow store stops no scrape."""
        done = self._refreshed
        if done is None:
            if not self._engine.start_soon(self._refresh, "measuring the channels"):
                return
            done = self._refreshed = trio.Event()
        with trio.move_on_after(_REFRESH_S):
            await done.wait()

    async def _refresh(self) -> None:
        try:
            for namespace, name in list(islice(self._engine.registry.queues, QUEUES_MAX)):
                with contextlib.suppress(Dep2pError):  # deleted meanwhile, or a store whose own metric shows the fault
                    await self.read(namespace, name)
                await trio.lowlevel.checkpoint()
        finally:
            done, self._refreshed = self._refreshed, None
            if done is not None:
                done.set()

    def of(self, channel: Channel) -> ChannelStats:
        """Return the figures of this moment, with the oldest message of the last measurement."""
        wall_us, oldest_us = self._engine.wall_us(), self._oldest_us.get(channel)
        depth, in_flight = max(0, channel.depth - self._inspector.backlogs.rejected(channel)), channel.in_flight
        return ChannelStats(
            name=channel.name,
            lag=depth + in_flight,
            ready=max(0, depth - channel.deferred),
            deferred=channel.deferred,
            in_flight=in_flight,
            dead=channel.dead_items,
            oldest_s=max(0, wall_us - oldest_us) / 1e6 if oldest_us else 0.0,
            finished=channel.counts["finished"],
            redelivered=channel.counts["redelivered"],
            finished_per_s=channel.meter.finished_per_s(wall_us),
            latency=latency_of(channel.meter.recent(wall_us)),
        )

    async def _oldest(self, queue: Queue, channel: Channel) -> int:
        """Look at the messages in flight, at those that are next in line, and at the first unread ones."""
        held = [run.messages[key] for consumer in channel.consumers.values() for key, run in consumer.held.items()]
        times = [message.due_us or message.published_us for message in held]
        for partition, seq in channel.next_in_line():
            times += await self._due_times(channel, queue.logs[partition], seq)
        for log in list(queue.logs.values()):
            position = channel.position(log.id)
            if position.undelivered:
                times += await self._due_times(channel, log, next(iter(position.undelivered)))
            else:
                times += await self._due_times(channel, log, max(position.read, position.cursor.ack_floor + 1))
        return min(times, default=0)

    async def _due_times(self, channel: Channel, log: PartitionLog, seq: int) -> list[int]:
        """Return when this message became due; if it is not due, return the due times of those that follow."""
        wall_us = self._engine.wall_us()

        def due(messages: list[QueuedMessage]) -> list[int]:
            found = [(each, due_us_in(channel, log.id, each)) for each in messages]
            return [
                min(each.due_us or each.published_us, at or wall_us)
                for each, at in found
                if at is not None and at <= wall_us
            ]

        if seq > log.visible:
            return []
        if first := due([log.rows[seq]] if seq in log.rows else await self._inspector.page(log, seq, 1, 1)):
            return first
        after = (channel.position(log.id).done.around(seq + 1) or (0, seq))[1]
        return due(await self._inspector.page(log, after + 1, _AHEAD_ITEMS, 1 << 20))
