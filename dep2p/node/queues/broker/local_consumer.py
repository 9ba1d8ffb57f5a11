"""A consumer of a queue that this node stores."""

import contextlib
import copy
import logging
from collections.abc import Callable, Sequence

import trio

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.errors import Dep2pError, NotInFlightError, QueueConsumerClosedError
from dep2p.node.queues.broker.inbox import DeliveryInbox
from dep2p.node.queues.broker.interfaces import ConsumerEngine
from dep2p.node.queues.broker.result_pieces import ResultPieces
from dep2p.node.queues.consumer import BATCH_ITEMS, Consumer
from dep2p.node.queues.types import MessageDelivery
from dep2p.protocols.queues import consumer as core
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.failure_history import BEGUN, FAILED
from dep2p.protocols.queues.wire.frames import DeliveryResult, QueueCode, Settle, Settled

logger: logging.Logger = logging.getLogger("dep2p.queues")

_FINISH = int(Settle.FINISH)
_REQUEUE = int(Settle.REQUEUE)
_TOUCH = int(Settle.TOUCH)
_RELEASE = int(Settle.RELEASE)


class LocalConsumer(Consumer):
    """Made by `QueueEngine.subscribe`."""

    max_in_flight: int

    def __init__(
        self,
        engine: ConsumerEngine,
        channel: Channel,
        consumer_id: str,
        window: core.ConsumerWindow,
    ) -> None:
        self.queue: str = channel.queue.name
        self.channel: str = channel.name
        self.max_in_flight = window.max_in_flight
        self.core: core.ChannelConsumer = core.ChannelConsumer(
            consumer_id,
            window,
            on_deliver=self._on_deliver,
            on_closed=self.stop_because,
            withdraw_unread=self._withdraw_unread,
        )
        self.error: Dep2pError | None = None
        self._engine = engine
        self._channel = channel
        self._inbox = DeliveryInbox(engine.shared_deliveries)
        self._pieces = ResultPieces()
        self._waiting = WaitQueue()
        """The tasks in `receive`."""

    @property
    def consumer_id(self) -> str:
        """Unique in its engine."""
        return self.core.id

    @property
    def msg_timeout_s(self) -> float:
        """The longest time that a message is held, in seconds."""
        return self.core.msg_timeout_s

    def _on_deliver(self, runs: list[core.HeldRun]) -> None:
        self._inbox.runs.extend(runs)
        self._waiting.wake()

    def _withdraw_unread(self, now: float) -> list[tuple[int, int]]:
        runs = self._inbox.runs
        return [] if not runs or runs[0].deadline > now or self._waiting else self._inbox.clear()

    def heard(self) -> None:
        """Note a sign of life of a consumer on a connection. From the first one on, silence stalls the consumer."""
        self.core.heard_at = self._engine.now()
        if self.core.is_stalled:
            self._resume()

    def _resume(self) -> None:
        logger.info("the consumer %r of %r let messages time out unread, and has resumed", self.core.id, self.queue)
        self.core.is_stalled = False
        self._channel.wake()
        self._engine.changed()

    def receive_nowait(self) -> MessageDelivery | None:
        return self._inbox.take_one()

    def stop_because(self, reason: str) -> None:
        """End the consumer for a reason: nothing more comes."""
        self.stop(QueueConsumerClosedError(f"the consumer of {self.queue!r} has ended: {reason}"))

    def stop(self, error: Dep2pError) -> None:
        """End the consumer with an error for the caller."""
        if self.error is None:
            self.error = error
            self._inbox.clear()
            self._waiting.wake_all()
            if self.on_lost is not None:
                self.on_lost()

    async def receive(self, items_max: int = BATCH_ITEMS) -> list[MessageDelivery]:
        runs = self._inbox.runs
        if runs or self.error is not None:  # otherwise it waits anyway
            await trio.lowlevel.checkpoint()
        while True:
            if runs and (taken := self._inbox.take(max(1, items_max))):
                if runs:  # another waiter takes the rest
                    self._waiting.wake()
                return taken
            if self.error is not None:
                # A copy, because the stored error would hold this consumer and its caller through the traceback.
                raise copy.copy(self.error) from self.error.__cause__
            if self.core.is_stalled and self.core.heard_at is None:
                self._resume()
            await self._waiting.wait()

    def settle(self, results: Sequence[DeliveryResult]) -> list[tuple[int, int, int]]:
        return self.apply(results).refused

    def finish(self, keys: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
        """Finish many messages at once, by (partition, seq); return those that it does not hold."""
        self._engine.registry.at(self._engine.wall_us())
        refused = self._channel.finish(self.core, keys)
        self._engine.changed()
        return refused

    def renew(self, keys: list[tuple[int, int]]) -> None:
        """Restart the timeouts of those of these messages that it still holds."""
        now, held_max_s = self._engine.now(), self._channel.queue.options.msg_timeout_max_s
        for key in filter(self.core.held.__contains__, keys):
            self.core.touch(key, now, held_max_s)

    def apply(self, results: Sequence[DeliveryResult]) -> Settled:
        """Settle messages; return those refused, and the new times of touched ones."""
        return self.apply_for(self.core, results)

    def apply_for(self, consumer: core.ChannelConsumer, results: Sequence[DeliveryResult]) -> Settled:
        """Settle messages that ``consumer`` holds."""
        channel = self._channel
        finished: list[tuple[int, int]] = []
        of_jobs: dict[tuple[int, int], DeliveryResult] = {}
        refused: list[tuple[int, int, int]] = []
        touched: list[tuple[int, int, int]] = []
        now = self._engine.now()
        self._engine.registry.at(self._engine.wall_us())
        for result in results:
            kind, key = result.kind, (result.partition, result.seq)
            if kind == _FINISH:
                value = result.value
                if (whole := self._pieces.whole(result, value) if value and value.offset else result) is None:
                    refused.append((*key, QueueCode.NOT_IN_FLIGHT))
                    continue
                finished.append(key)
                if value is not None or result.reason:
                    of_jobs[key] = whole
                continue
            try:
                if kind == _REQUEUE:
                    delay_ms = result.delay_ms
                    delay_s = channel.usual_delay_s(consumer, key) if delay_ms is None else delay_ms / 1000
                    channel.requeue(consumer, key, delay_s, result.reason, now)
                elif kind == _TOUCH:
                    touched.append((*key, max(0, round((self._touch(consumer, result, now) - now) * 1000))))
                elif kind == _RELEASE:
                    channel.release(consumer, key, has_run=result.reason == BEGUN, has_failed=result.reason == FAILED)
                elif kind == Settle.LATE:
                    channel.late(consumer, key)
                else:
                    channel.reject(consumer, key, result.reason)
            except NotInFlightError:
                refused.append((*key, QueueCode.NOT_IN_FLIGHT))
        if finished:
            refused += [(*key, int(QueueCode.NOT_IN_FLIGHT)) for key in channel.finish(consumer, finished, of_jobs)]
        self._engine.changed()
        return Settled(0, refused, touched)

    def _touch(self, consumer: core.ChannelConsumer, result: DeliveryResult, now: float) -> float:
        key, piece = (result.partition, result.seq), result.value
        if piece is None:
            return self._channel.touch(consumer, key, now, result.reason)
        if key not in consumer.held or (piece.body and not self._pieces.add(result, piece)):
            raise core.not_in_flight(key)
        return self._channel.await_result(consumer, key, now)

    async def confirm(self, results: Sequence[DeliveryResult]) -> Settled:
        settled = self.apply(results)
        if any(result.kind != Settle.TOUCH for result in results) and len(settled.refused) < len(results):
            await self._engine.flush()
        else:
            await trio.lowlevel.checkpoint()
        return settled

    def when_durable(self, call: Callable[[], None]) -> None:
        """Call when all changes until now are durable; never, when the engine ends before that."""
        self._engine.when_durable(call)

    def holds(self, partition: int, seq: int, epoch: int = 0) -> bool:
        return (partition, seq) in self.core.held

    def set_ready(self, max_in_flight: int) -> None:
        self.max_in_flight = max_in_flight
        self._channel.set_ready(self.core, max_in_flight)
        self._engine.changed()

    def detach(self, now: float) -> None:
        """Leave the channel: its messages go to others."""
        for key in self.core.unanswered_at_loss(now):
            self._channel.release(self.core, key, has_run=True)
        self._channel.detach(self.core, now)

    def release_unreceived(self, on_their_way: Sequence[tuple[int, int]] = ()) -> None:
        """Give back the unreceived messages without an attempt: those on their way over a link, and those that wait
        here. The last one goes first, to keep their order."""
        for key in reversed([*on_their_way, *self._inbox.clear()]):
            with contextlib.suppress(NotInFlightError):
                self._channel.release(self.core, key)

    async def aclose(self) -> None:
        if self.error is None:
            self.release_unreceived()
            self.stop_because("it was closed")
            self._engine.detach(self._channel, self)
        if self._channel.consumers.get(self.core.id) is not self.core:
            self.core.release_callbacks()
        await trio.lowlevel.checkpoint()
