"""The push consumer: calls a handler for each message of a channel, in normal or FIFO mode, and settles for it.

The shell of `dep2p.protocols.queues.clients.push_consumer`, which decides; docs/howto/consumers.md shows how to use it.
"""

import logging
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, NoReturn, cast

import trio

from dep2p.base.system.clocks import asleep_s
from dep2p.calls.queues.push_consumer import BasePushConsumer, PushedItem
from dep2p.calls.queues.shard_results import ShardResults
from dep2p.errors import Dep2pError
from dep2p.node.queues.consumer import Consumer, QueueMessage
from dep2p.node.queues.public.broker import QueueBroker
from dep2p.node.queues.public.trio_library import TRIO
from dep2p.node.queues.types import MessageDelivery, SubscribeOptions
from dep2p.protocols.queues.admin import DescribeQueue, QueueInfo
from dep2p.protocols.queues.attributes import JOB_MARK, readable_attributes
from dep2p.protocols.queues.clients.process_queue import Phase, ProcessQueueEntry
from dep2p.protocols.queues.clients.push_consumer import (
    SETTLE_RETRY_S,
    Arrived,
    PushCore,
    ResultOutcome,
    SendResult,
    has_timed_out,
)
from dep2p.protocols.queues.clients.settings import ConsumerSettings
from dep2p.protocols.queues.flow.retries import delay_ms_of
from dep2p.protocols.queues.jobs import RESULT_BYTES_MAX
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle

logger: logging.Logger = logging.getLogger("dep2p.queues")

_RECEIVE_ITEMS: Final = 256
_CONFIRM_ITEMS: Final = 1_024

Handler = Callable[[Any], Awaitable[object]]
"""Takes a `PushedMessage`, or what its annotation asks for (docs/howto/typed-payloads.md)."""


class PushedMessage[BodyT = bytes](QueueMessage[BodyT]):
    """The message passed to a handler. The consumer settles it: return on success, and raise on failure.

    Raise RejectMessage for a message that can never be processed, and RetryMessage to choose when it is retried.
    """

    __slots__ = ("_entry",)

    def __init__(self, consumer: Consumer, delivery: MessageDelivery, entry: ProcessQueueEntry) -> None:
        super().__init__(consumer, delivery)
        self._entry = entry

    @property
    def attempts(self) -> int:
        """The number of this attempt, starting at 1."""
        return self._entry.attempts

    @property
    def is_redelivered(self) -> bool:
        """Whether an earlier attempt failed, so that the message may already have been processed."""
        return self._entry.attempts > 1

    @property
    def _has_timed_out(self) -> bool:
        """For `dep2p.otel`. Unlike `expired`, reading it changes nothing."""
        return has_timed_out(self._entry, trio.current_time())

    @property
    def expired(self) -> bool:
        """Whether the message may have gone to another consumer. If so, stop working on it: once you have read True, it
        is delivered again, whatever the handler returns."""
        # Trio's clock stands still while the machine sleeps, and the broker's does not.
        now = trio.current_time() + asleep_s() - _item(self._entry).asleep_s
        is_lost = self._entry.phase is Phase.GONE or super().expired
        if is_lost or now >= min(self.deadline_s, self._consumer.limit_s(self._delivery)):
            self._entry.was_told_to_stop = True
        return self._entry.was_told_to_stop

    async def _settle(
        self,
        kind: Settle,
        delay_s: float | None = 0.0,
        reason: str = "",
        *,
        durable: bool = False,
        is_buffered: bool = False,
    ) -> NoReturn:
        await trio.lowlevel.checkpoint()
        raise RuntimeError(
            "the consumer settles this message: return when it is done; raise RejectMessage, RetryMessage or any other "
            "exception when it is not"
        )

    async def touch(self) -> float:
        """Return ``deadline_s``. You need not call this: the message's timeout is extended while the handler runs."""
        await trio.lowlevel.checkpoint()
        return self.deadline_s


class _Item(PushedItem):
    __slots__ = ("delivery",)

    def __init__(self, delivery: MessageDelivery, asleep_s: float) -> None:
        super().__init__(asleep_s)
        self.delivery = delivery

    @property
    def result_bytes_max(self) -> int | None:
        return RESULT_BYTES_MAX if JOB_MARK in self.delivery.attributes else None

    @property
    def was_sealed(self) -> bool:
        return self.delivery.was_sealed

    def id_and_published_s(self) -> tuple[str, float]:
        message = cast(PushedMessage, self.message)
        return message.id, message.published_s


def _item(entry: ProcessQueueEntry) -> _Item:
    """The delivery of an entry of the core."""
    assert isinstance(entry.item, _Item)
    return entry.item


class PushConsumer(BasePushConsumer):
    """A push consumer, created by ``queue.consumer(…)``. It runs until its ``async with`` block ends."""

    _opening = "node"
    _logger = logger
    flow_kind = "consumer"
    handovers = None

    def __init__(
        self, broker: QueueBroker, queue: str, channel: str, handler: Handler, settings: ConsumerSettings
    ) -> None:
        super().__init__(TRIO, queue, channel, handler, settings)
        self._broker = broker
        self._consumer: Consumer | None = None
        self._starts: deque[ProcessQueueEntry] = deque()
        self._workers = 0
        self._idle_workers = trio.lowlevel.ParkingLot()
        self._results: ShardResults[SendResult] | None = None
        self._renewals: ShardResults[ProcessQueueEntry] | None = None
        self._given_back: list[DeliveryResult] = []
        """The results of the current effects for which nothing waits."""
        self._room = trio.lowlevel.ParkingLot()

    # Life

    @asynccontextmanager
    async def working(self) -> AsyncGenerator["PushConsumer"]:
        """Consume while the block runs. When it is left, handlers that run may finish (`drain_timeout_s`) and what was
        not begun goes back at once; when the block is cancelled, so are they."""
        core = self._new_core(await self._describe(), self._describe)
        consumer = await self._open(core.window)
        failed: BaseException | None = None
        try:
            async with consumer:
                async with trio.open_nursery() as nursery:
                    self._group = nursery
                    confirm, renew = partial(self._confirm, consumer), partial(self._renew, consumer)
                    self._results = ShardResults(
                        nursery, confirm, items_max=_CONFIRM_ITEMS, calls_max=self._result_calls_max
                    )
                    self._renewals = ShardResults(nursery, renew, items_max=_CONFIRM_ITEMS)
                    if self._broker.flows is not None:
                        self._broker.flows.add(self)
                    nursery.start_soon(self._receive_all, consumer)
                    nursery.start_soon(self._timer.run, core, self._do)
                    try:
                        yield self
                    except (Exception, KeyboardInterrupt, SystemExit, GeneratorExit) as error:  # not in a group
                        failed = error
                    self._do(core.stop(trio.current_time()))
                    await self._wait_for_handlers(core)
                    nursery.cancel_scope.cancel()
                if self.error is None:
                    # These handlers have not failed, and have ended by now.
                    unfinished = core.unfinished()
                    consumer.settle(
                        [
                            DeliveryResult(Settle.RELEASE, each.partition, each.seq, 0, each.reason_at_the_end)
                            for each in unfinished
                        ]
                    )
        finally:
            self._group = None
        if failed is not None:
            raise failed
        if self.error is not None:
            raise self.error

    async def _describe(self) -> QueueInfo:
        return await self._broker.ask(DescribeQueue(queue=self.queue))

    async def _open(self, window: int) -> Consumer:
        settings = self.settings
        consumer = await self._broker.open_consumer(
            self.queue,
            self.channel,
            SubscribeOptions(
                max_in_flight=window,
                from_start=settings.from_start,
                bytes_max=settings.cache_bytes,
                filter=settings.filter,
                exclusive=settings.mode == "fifo",
                concurrency=settings.concurrency,
            ),
        )
        consumer.on_lost = self._lost_all
        consumer.on_moved = self._moved
        consumer.on_recall = self._recalled
        if consumer.is_exclusive:
            consumer.on_revoke = self._revoked
        self._consumer = consumer
        return consumer

    # Effects

    def _send_result(self, result: SendResult) -> None:
        if result.confirmed:
            assert self._results is not None
            self._results.add(self._shard_of(result.entry), result)
        else:
            self._given_back.append(_result(result))

    def _after_effects(self, core: PushCore) -> None:
        consumer, given_back, self._given_back = self._consumer, self._given_back, []
        if consumer is not None and consumer.max_in_flight != core.window:
            consumer.set_ready(core.window)  # first, or what goes back could come again at once
        if consumer is not None and given_back:
            consumer.settle(list(map(consumer.sealed, given_back)))
        if core.room_items:
            self._room.unpark()

    def _tell_failure(self, entry: ProcessQueueEntry, reason: str) -> None:
        assert self._consumer is not None
        self._consumer.settle([DeliveryResult(Settle.TOUCH, entry.partition, entry.seq, 0, reason)])

    def _note_no_result(self, entry: ProcessQueueEntry) -> None:
        assert self._consumer is not None
        self._consumer.drop(_item(entry).delivery)

    def _renew_soon(self, entries: list[ProcessQueueEntry]) -> None:
        assert self._renewals is not None
        for entry in entries:
            self._renewals.add(self._shard_of(entry), entry)

    def _start(self, entry: ProcessQueueEntry) -> None:
        self._starts.append(entry)
        if self._idle_workers:
            self._idle_workers.unpark()
        elif self._workers < self.settings.concurrency and self._group is not None:
            self._workers += 1
            self._group.start_soon(self._keep_working)

    # Tasks

    async def _receive_all(self, consumer: Consumer) -> None:
        core = self._core
        assert core is not None
        try:
            while True:
                while not core.room_items:
                    await self._room.park()
                deliveries = await consumer.receive_opened(min(core.room_items, _RECEIVE_ITEMS))
                now, slept_s = trio.current_time(), asleep_s()
                self._do(core.arrived([_arrived(each, core.is_fifo, slept_s) for each in deliveries], now))
        except Dep2pError as error:
            if not core.is_stopping:
                self._fail(error)

    async def _keep_working(self) -> None:
        core = self._core
        assert core is not None
        while True:
            while not self._starts:
                await self._idle_workers.park()
            entry = self._starts.popleft()
            await trio.lowlevel.checkpoint()  # a handler may have none
            await self._work(core, entry)

    def _begin(self, entry: ProcessQueueEntry) -> trio.CancelScope:
        assert self._consumer is not None
        item = _item(entry)
        message = item.message = PushedMessage(self._consumer.holder(), item.delivery, entry)
        message.deadline_s = entry.deadline
        scope = message.scope()
        message.move_deadline(entry.deadline)  # it may have been renewed since it was delivered
        return scope

    def _is_failure(self, error: BaseException) -> bool:
        if not isinstance(error, Exception):
            raise error
        return True

    async def _confirm(self, consumer: Consumer, sends: list[SendResult]) -> None:
        core = self._core
        assert core is not None
        open_ = [send for send in sends if send.entry.phase is Phase.SETTLING]
        if not open_:
            return
        try:
            settled = await consumer.confirm([consumer.sealed(_result(send)) for send in open_])
            refused = {(partition, seq): None for partition, seq, _code in settled.refused}
        except Dep2pError as error:
            # The connection is gone: a result that is still owed is sent when the message comes again.
            logger.debug("results of %r were not confirmed: %s", self.queue, error)
            refused = None
        now = trio.current_time()
        for send in open_:
            outcome = ResultOutcome.FAILED
            if refused is not None:
                key = (send.entry.partition, send.entry.seq)
                outcome = ResultOutcome.NOT_HELD if key in refused else ResultOutcome.CONFIRMED
            self._do(core.result_sent(send.entry, outcome, now))

    async def _renew(self, consumer: Consumer, due: list[ProcessQueueEntry]) -> None:
        core = self._core
        assert core is not None
        entries = [entry for entry in due if entry.phase is not Phase.GONE]
        if not entries:
            return
        try:
            settled = await consumer.confirm(
                [DeliveryResult(Settle.TOUCH, each.partition, each.seq) for each in entries]
            )
        except Dep2pError as error:  # a lease outlasts a link, and a store may come back
            logger.debug("messages of %r were not renewed: %s", self.queue, error)
            await trio.sleep(SETTLE_RETRY_S)
            self._renew_soon(entries)
            return
        now = trio.current_time()
        left_ms = {(partition, seq): ms for partition, seq, ms in settled.touched}
        for entry in entries:
            ms = left_ms.get((entry.partition, entry.seq))
            self._renewed(core, entry, None if ms is None else ms / 1000, now)

    def _revoked(self, partition: int) -> None:
        """Act on a partition that is another consumer's soon, or already: running handlers may finish, or their scopes
        cancel them."""
        core = self._core
        if core is not None and self._group is not None:
            self._do(core.stop_partition(partition, trio.current_time()))

    def _recalled(self) -> None:
        assert self._core is not None
        for partition in list(self._core.queues):
            self._revoked(partition)

    def _moved(self) -> None:
        assert self._core is not None
        self._do(self._core.moved(trio.current_time()))

    def _lost_all(self) -> None:
        core = self._core
        if core is not None and self._group is not None:
            self._do(core.lost_all(trio.current_time()))


def _arrived(delivery: MessageDelivery, needs_key: bool, slept_s: float) -> Arrived:
    item = _Item(delivery, slept_s)
    key = readable_attributes(delivery.attributes).key if needs_key else ""
    return Arrived(
        delivery.partition, delivery.seq, key, len(delivery.body), delivery.attempts, delivery.deadline_s, item
    )


def _result(send: SendResult) -> DeliveryResult:
    entry = send.entry
    return DeliveryResult(send.fate, entry.partition, entry.seq, delay_ms_of(entry.delay_s), entry.reason, entry.value)
