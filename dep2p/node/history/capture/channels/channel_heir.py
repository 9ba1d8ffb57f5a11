"""Lets a channel survive the loss of the copy that hosted it, by recreating it with its progress in this node's
copy."""

import logging
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import convert
from msgspec.structs import replace

from dep2p.base.seams import threads
from dep2p.control.losses import ACCEPTED_MESSAGES, DataLoss
from dep2p.node.history.capture.channels.channel_shadows import ChannelShadows
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.capture.shadows import Shadow
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.flow.limits import ChannelLimits, DeliveryPace
from dep2p.protocols.queues.hosts import unknown_progress
from dep2p.protocols.queues.operations.copies import ChannelSighting
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.registry.changes import QueueChanges
from dep2p.storage.losses import OnLoss

_logger = logging.getLogger("dep2p.queues")


class ChannelHeir:
    """Lets the broker find, continue or dismiss the channels of other copies. It implements `ShadowedChannels`."""

    def __init__(
        self,
        engine: QueueEngine,
        queue: Queue,
        shadows: ChannelShadows,
        compare_now: Callable[[], Awaitable[None]],
        on_loss: OnLoss,
    ) -> None:
        self._engine = engine
        self._queue = queue
        self._shadows = shadows
        self._table = shadows.table
        self._compare_now = compare_now
        self._on_loss = on_loss
        self._has_sent_workers_away = False

    @property
    def strands_publishes(self) -> bool:
        """Whether a message that is put directly into this queue may miss its workers, because they consume another
        copy."""
        return bool(self._table.active()) and (self._has_sent_workers_away or not self._queue.channels)

    def sightings(self, channel: str, member: str) -> tuple[ChannelSighting, ...]:
        found = tuple(
            ChannelSighting(
                lineage=each.terms.record.lineage,
                host=each.terms.host,
                log=each.terms.log,
                moves=each.terms.record.moves,
                is_worker=each.terms.record.has_worker(member),
                is_gone=self._table.is_gone(each),
            )
            for each in self._table.active(channel)
        )
        self._has_sent_workers_away |= any(each.is_worker for each in found)
        return found

    def dismiss(self, channel: str) -> bool:
        gone = list(filter(self._table.is_gone, self._table.active(channel)))
        for shadow in gone:
            shadow.is_dismissed = True
        self._shadows.save()
        return bool(gone)

    async def continue_for(self, channel: str, member: str) -> None:
        def consumed() -> list[Shadow]:
            gone = filter(self._table.is_gone, self._table.active(channel))
            return [each for each in gone if each.terms.record.has_worker(member)]

        if len(found := consumed()) != 1:  # a member that has read several copies may mean any of them
            return
        await self.continue_lineage(channel, found[0].terms.record.lineage)
        if channel not in self._queue.channels and consumed():
            raise unknown_progress(self._queue.name, channel)

    async def continue_lineage(self, channel: str, lineage: str) -> None:
        await self._compare_now()  # another copy may know of more progress, or may have continued the channel
        shadow = self._table.shadows.get((channel, lineage))
        if shadow is None or shadow.is_dismissed or not shadow.is_complete or not self._table.is_gone(shadow):
            return
        queue = self._queue
        continued = await self._engine.change(queue.namespace, queue.name, partial(self._plan, shadow))
        self._shadows.save()
        if continued is None:
            return
        _logger.warning(
            "the channel %r of %r continues here with %d unfinished messages, because its copy on %s is gone",
            *(channel, queue.name, continued.depth, shadow.terms.host),
        )
        if shadow.may_lack_messages and not queue.options.capture_last:
            cause = (
                f"retention removed them here, and the channel {channel} may not have finished them at its lost copy"
            )
            if not (shadow.lacks_oldest or shadow.has_removed):
                cause = f"they were dead letters of the channel {channel}, which only its lost copy still had"
            loss = DataLoss(place="captured history", what=ACCEPTED_MESSAGES, cause=cause, count=None)
            await threads.run_sync(self._on_loss, loss)

    def _plan(self, shadow: Shadow, changes: QueueChanges) -> Callable[[], Channel | None]:
        queue, terms = self._queue, shadow.terms
        if changes.queue is not queue or terms.name in queue.channels:
            return lambda: None
        channel = queue.new_channel(terms.name, terms.filter, exclusive=terms.is_exclusive)
        known = {name: value for name, value in terms.limits.items() if name in ChannelLimits.__struct_fields__}
        channel.is_paused, channel.pace = terms.is_paused, DeliveryPace(convert(known, ChannelLimits))
        log = queue.logs[queue.partition_ids[0]]
        shadow.observe(log)
        record = replace(terms.record, moves=terms.record.moves + 1)
        return changes.continue_channel(channel, record, shadow.finished(log.visible))
