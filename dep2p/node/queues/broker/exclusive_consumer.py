"""A consumer of an exclusive channel at the broker: its partitions, and the results that count."""

from collections.abc import Callable, Sequence

import trio

from dep2p.errors import LockLostError
from dep2p.node.queues.broker.interfaces import ConsumerEngine
from dep2p.node.queues.broker.local_consumer import LocalConsumer
from dep2p.node.queues.consumer import BATCH_ITEMS
from dep2p.node.queues.types import MessageDelivery
from dep2p.protocols.queues.consumer import ChannelConsumer, ConsumerWindow
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel, ExclusiveChannelConsumer
from dep2p.protocols.queues.ordering.consumer_group import Lease
from dep2p.protocols.queues.wire.frames import DeliveryResult, QueueCode, Settled


class BrokerGroupMember(LocalConsumer):
    """Made by `QueueEngine.subscribe` with a member's name."""

    def __init__(
        self,
        engine: ConsumerEngine,
        channel: ExclusiveChannel,
        consumer_id: str,
        member: bytes,
        window: ConsumerWindow,
    ) -> None:
        super().__init__(engine, channel, consumer_id, window)
        self.member: ExclusiveChannelConsumer = ExclusiveChannelConsumer(
            consumer_id,
            member,
            window,
            on_deliver=self._on_deliver,
            on_closed=self.stop_because,
            on_lease=self._on_lease,
            on_recall=self._on_recall,
        )
        self.core: ChannelConsumer = self.member
        self.on_lease: Callable[[Lease], None] = lambda _lease: None
        """Called with each lease for the consumer; its link sets it."""
        self.is_leaving = False
        """Whether the consumer has said that it leaves: then it works on nothing, and others need not wait for its
        lease."""
        self._exclusive = channel

    def _on_lease(self, lease: Lease) -> None:
        self.on_lease(lease)

    def _on_recall(self) -> None:
        if self.on_recall is not None:
            self.on_recall()

    async def receive(self, items_max: int = BATCH_ITEMS) -> list[MessageDelivery]:
        epochs = self.member.epochs
        await trio.lowlevel.checkpoint()
        while True:
            while taken := self._inbox.take(items_max):
                # It may have lost a partition since.
                if own := [each for each in taken if epochs.get(each.partition) == each.epoch]:
                    return own
            if self.error is not None:
                raise self.error.with_traceback(None)
            await self._waiting.wait()

    def heartbeat(self, beat: int, seen: int, held: Sequence[tuple[int, int]]) -> None:
        """Take a heartbeat. Raises ``ValueError`` when the channel has too many consumers."""
        engine = self._engine
        if not engine.is_held():
            return  # an answer would promise a lease that another node may be giving to another consumer
        engine.registry.at(engine.wall_us())
        self._exclusive.heartbeat(self.member, beat, seen, dict(held), engine.now())
        engine.changed()

    def unlock(self, partition: int, epoch: int, on_their_way: Sequence[tuple[int, int]] = ()) -> None:
        """Free a partition that the consumer hands over. Its messages that have not reached it cost no attempt."""
        self._engine.registry.at(self._engine.wall_us())
        for key in reversed([*on_their_way, *self._inbox.unread()]):
            if key[0] == partition and (run := self.core.held.get(key)) is not None and run.epoch == epoch:
                self._exclusive.release(self.core, key)
        self._exclusive.unlock(self.member, partition, epoch)
        self._engine.changed()

    def apply_fenced(self, epoch: int, results: Sequence[DeliveryResult]) -> Settled:
        """Apply results for messages of one partition that were delivered under that epoch."""
        try:
            holder = self._exclusive.holder(results[0].partition, epoch, self.member.member)
        except LockLostError:
            self._exclusive.counts["refused_lock_lost"] += len(results)
            return Settled(0, [(each.partition, each.seq, int(QueueCode.LOCK_LOST)) for each in results], [])
        return self.apply_for(holder, results)

    def detach(self, now: float) -> None:
        if self.is_leaving:
            self._exclusive.leave(self.member, now)
        else:
            self._exclusive.detach(self.member, now)

    async def aclose(self) -> None:
        if self.error is None:
            if self.is_leaving:
                self.release_unreceived()
            self.stop_because("it was closed")
            self._engine.detach(self._channel, self)
        await trio.lowlevel.checkpoint()
