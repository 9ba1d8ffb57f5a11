"""The interface of a consumer, the same for queues of this node and of others, and the messages that it gives to an
app."""

import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final, Self, cast, overload

import trio

from dep2p.base.arguments import WrongTypeError, check_number, checks_arguments, unchecked
from dep2p.base.callbacks import ignore
from dep2p.base.encoding.bodies import decoder_of
from dep2p.base.encoding.typed_handlers import DecodedQueueMessages
from dep2p.base.lateness import is_late
from dep2p.calls.queues.unsettled import UnsettledWatch, log_stale_result
from dep2p.errors import NotInFlightError
from dep2p.node.queues.call_watch import CallWatch
from dep2p.node.queues.sealing import QueueSealing
from dep2p.node.queues.types import CONFIRM_TIMEOUT_S, MessageDelivery, not_confirmed
from dep2p.protocols.queues.attributes import Attributes, decode_attributes, shown_attributes
from dep2p.protocols.queues.flow.retries import delay_ms_of
from dep2p.protocols.queues.names import message_id
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle, Settled
from dep2p.protocols.rights.seal_mark import MARK, MARK_BYTES
from dep2p.types import Headers

BATCH_ITEMS: Final = 64
_DELAY_MAX_MS: Final = 0xFFFF_FFFF
"""The longest delay of a result in milliseconds: its field in the frame has 32 bits. The broker cuts delays to
``delay_max_s`` of the queue."""
_DELAY_MAX_S: Final = _DELAY_MAX_MS / 1000


class Consumer(ABC):
    """Takes messages of one channel. For one trio task, except that settling may be done from any.

    A message that was received is *held* until it is settled, its time is over, or the consumer ends. When the consumer
    ends, or the connection to the queue does, held messages go to others at once.

    Whoever has opened it sets the ``on_…`` functions afterwards. As arguments they would also be called during an
    opening that may still fail, about a consumer that its owner does not have yet. `receive` cannot return these
    events either: they must be acted on while the window is full, and nobody receives.
    """

    queue: str
    channel: str
    max_in_flight: int
    on_lost: Callable[[], None] | None = None
    """Called when all held messages were lost at once: the connection is gone, or the consumer is over."""
    on_revoke: Callable[[int], None] | None = None
    """Called by an exclusive consumer with a partition that it has to hand over or has lost. Start nothing more of that
    partition, and release messages that were received and not started."""
    on_recall: Callable[[], None] | None = None
    """Called when the broker begins to stop or to move its shard. Release the messages that are not running."""
    on_moved: Callable[[], None] | None = None
    """Called when the channel has moved to another copy of a capture, where the same ids mean other messages."""
    log_id: int = 0
    """For a consumer that follows its channel: the id of the present copy's log."""
    sealing: QueueSealing | None = None
    """Opens sealed payloads for `receive_opened`; None outside of a realm."""
    is_exclusive = False
    """Whether it has partitions of its own, in which the messages of a key come one after the other."""

    @abstractmethod
    async def receive(self, items_max: int = BATCH_ITEMS) -> list[MessageDelivery]:
        """Wait for messages: at least one, at most ``items_max``.

        Raises QueueConsumerClosedError when the queue or channel was deleted or the consumer closed, and what makes
        a subscription impossible (QueueAccessError, NotMemberError …).
        """

    def holder(self) -> "Consumer":
        """Return the consumer that takes the results of the messages that were received last."""
        return self

    def receive_nowait(self) -> MessageDelivery | None:
        """Return a message that is here already, without a checkpoint; None when `receive` has to be asked."""
        return None

    async def receive_opened(self, items_max: int = BATCH_ITEMS) -> list[MessageDelivery]:
        """As `receive`, for apps: open sealed payloads, and fail the messages that this node cannot open."""
        while True:
            deliveries = await self.receive(items_max)
            opened = self.opened(deliveries)
            if opened or not deliveries:
                return opened

    def opened(self, deliveries: list[MessageDelivery]) -> list[MessageDelivery]:
        """Return deliveries with their payloads opened; settle and leave out those that are late or stay sealed."""
        if late := {id(each): each for each in deliveries if each.late_at_s is not None and is_late(each.late_at_s)}:
            self.settle([DeliveryResult(Settle.LATE, each.partition, each.seq) for each in late.values()])
            deliveries = [each for each in deliveries if id(each) not in late]
        if self.sealing is None:
            return deliveries
        opened, results = self.sealing.open_deliveries(self.queue, deliveries)
        if results:
            self.settle(results)
        return opened

    def sealed(self, result: DeliveryResult) -> DeliveryResult:
        """Return a result with its value, if it has one, as it may go to the broker."""
        if result.value is None or self.sealing is None:
            return result
        return self.sealing.outgoing_result(self.queue, result)

    @abstractmethod
    def settle(self, results: Sequence[DeliveryResult]) -> list[tuple[int, int, int]]:
        """Report the results of held messages. Returns at once, with those that it does not hold.

        Results are written soon and not waited for: one that is lost in a crash brings its message again.
        """

    def write_results(self) -> None:
        """Write the results of `settle` to the connection now, so that they reach a broker on another node even if
        this process blocks or dies next."""
        return

    @abstractmethod
    async def confirm(self, results: Sequence[DeliveryResult]) -> Settled:
        """Report results, and wait until they are durable. Returns the new time of each touched message, too."""

    async def confirm_in_time(self, results: Sequence[DeliveryResult]) -> Settled:
        """Do as `confirm`. Raises StoreUnknownError if the broker does not answer, as when its store hangs."""
        with CallWatch().running(CONFIRM_TIMEOUT_S):  # large results may take longer, while their link moves
            return await self.confirm(results)
        raise not_confirmed(self.queue)

    @abstractmethod
    def holds(self, partition: int, seq: int, epoch: int = 0) -> bool:
        """Whether this consumer has that message, as far as it knows. ``epoch``: that of its delivery."""

    def scope(self, delivery: MessageDelivery) -> trio.CancelScope:
        """Return a scope for work on a delivery: it ends when the delivery is not this consumer's any more, as far as
        time tells."""
        return trio.CancelScope(deadline=delivery.deadline_s)

    def limit_s(self, delivery: MessageDelivery) -> float:
        """The time on trio's clock until which a delivery may be worked on, whatever is touched."""
        return float("inf")

    def drop(self, delivery: MessageDelivery) -> None:
        """Stop counting a delivery that has no result: it timed out, or was lost."""
        return

    def prepare_give_up(self, partition: int, seq: int) -> Callable[[], None]:
        """Return a function that ends the wait for a result of the message's present delivery, for when its program is
        told that it is lost. A later delivery is not affected: the broker waits for its result."""
        return ignore

    @abstractmethod
    def set_ready(self, max_in_flight: int) -> None:
        """Set the number of messages that may be held; 0 takes no more. Those that are held stay."""

    def keep_partitions(self) -> None:
        """Let an exclusive consumer's `aclose` keep its partitions, as a crash would. Call it only if the node stops
        while a program still works on a message, since no other worker may begin that key meanwhile."""
        return

    @abstractmethod
    async def aclose(self) -> None:
        """Release the held messages and close. Idempotent."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        with trio.CancelScope(shield=True):
            await self.aclose()


def _for_frame(delay_s: object, reason: object) -> tuple[int | None, str]:
    """Fit a delay and a reason into a frame of results: one that could not be written would end the link for all."""
    if delay_s is not None:
        check_number(delay_s, "delay_s")
    if not isinstance(reason, str):
        raise WrongTypeError(f"reason must be text (str), not {type(reason).__name__}")
    delay_ms = delay_ms_of(None if delay_s is None else max(0.0, min(cast(float, delay_s), _DELAY_MAX_S)))
    return delay_ms, reason.encode("utf-8", "replace").decode()  # often an error's text, with arbitrary characters


@checks_arguments
class QueueMessage[BodyT = bytes]:
    """A message that a consumer holds. Settle it once: finish, requeue, release or reject."""

    __slots__ = (
        "_attributes",
        "_consumer",
        "_delivery",
        "_has_result",
        "_is_back",
        "_is_retried",
        "_scopes",
        "body",
        "deadline_s",
        "late_at_s",
    )

    def __init__(self, consumer: Consumer, delivery: MessageDelivery) -> None:
        self._consumer = consumer
        self._delivery = delivery
        self.body: BodyT = delivery.body  # type: ignore[assignment]
        """The body as the producer published it, or the decoded body if the consumer specified a type."""
        self._attributes: Attributes | None = None
        self.late_at_s: float | None = delivery.late_at_s
        """Its deadline, on a clock that only dep2p reads."""
        self._has_result = self._is_back = self._is_retried = False
        self._scopes: list[trio.CancelScope] = []
        self.deadline_s: float = delivery.deadline_s
        """When the message times out and goes to another consumer, on the clock of ``trio.current_time()``."""

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self._consumer.queue

    @property
    def channel(self) -> str:
        """The channel's name."""
        return self._consumer.channel

    @property
    def id(self) -> str:
        """The id, 16 hex digits. It is the same for every channel and every delivery, and its node never reuses it."""
        return message_id(self._delivery.partition, self._delivery.seq)

    @property
    def attempts(self) -> int:
        """The number of this delivery, starting at 1. Above 1, an earlier delivery was not finished, so the message may
        already have been processed."""
        return self._delivery.attempts

    @property
    def is_redelivered(self) -> bool:
        """Whether this is not the first delivery."""
        return self._delivery.attempts > 1

    @property
    def published_s(self) -> float:
        """When the message was published, in Unix seconds on the clock of the node that hosts the queue."""
        return self._delivery.published_us / 1e6

    @property
    def attributes(self) -> Attributes:
        """Key, tags, priority and headers."""
        if self._attributes is None:
            self._attributes = shown_attributes(decode_attributes(self._delivery.attributes))
        return self._attributes

    @property
    def key(self) -> str:
        """The order key; empty when there is none."""
        return self.attributes.key

    @property
    def tags(self) -> tuple[str, ...]:
        """The tags, for filters."""
        return self.attributes.tags

    @property
    def priority(self) -> int:
        """The priority; higher ones are delivered first."""
        return self.attributes.priority

    @property
    def headers(self) -> Headers:
        """The app's own headers."""
        return self.attributes.headers

    @property
    def _was_sealed(self) -> bool:
        return self._delivery.was_sealed

    @property
    def expired(self) -> bool:
        """Whether the message has timed out or its connection was lost. If so, another consumer gets it: stop working
        on it."""
        delivery = self._delivery
        is_held = self._consumer.holds(delivery.partition, delivery.seq, delivery.epoch)
        return trio.current_time() >= self.deadline_s or not is_held

    def scope(self) -> trio.CancelScope:
        """Return a cancel scope that is cancelled when the message times out.

        Touching the message extends the scope's deadline too::

            with message.scope() as scope:
                await work(message.body)
            if not scope.cancelled_caught:
                await message.finish()
        """
        scope = self._consumer.scope(self._delivery)
        scope.deadline = min(scope.deadline, self.deadline_s)
        self._scopes.append(scope)
        return scope

    async def finish(self, *, durable: bool = False) -> None:
        """Report success, and return when the result is with the broker, or written to the connection to it. With
        ``durable``, also wait until it is on the broker's disk, so that the message cannot be redelivered. Raises
        NotInFlightError."""
        await self._settle(Settle.FINISH, durable=durable)

    async def finish_buffered(self) -> None:
        """Report success, and let the result travel to a broker on another node in a batch with later ones. If the
        program dies first, the message is redelivered. Raises NotInFlightError."""
        await self._settle(Settle.FINISH, is_buffered=True)

    @unchecked
    async def requeue(self, delay_s: float | None = None, reason: str = "") -> None:
        """Report a failure: the message is redelivered after ``delay_s``; by default after 1, 10, 100 and 900 s, or at
        once if ``max_attempts`` or a channel's back-off is set, or if the message expires within an hour.

        Raises NotInFlightError.
        """
        await self._settle(Settle.REQUEUE, delay_s, reason)

    async def release(self) -> None:
        """Return the message to the queue without counting an attempt. Raises NotInFlightError."""
        await self._settle(Settle.RELEASE)

    @unchecked
    async def reject(self, reason: str = "") -> None:
        """Report that the message can never be processed: it becomes a dead letter at once. Raises NotInFlightError."""
        await self._settle(Settle.REJECT, reason=reason)

    async def touch(self) -> float:
        """Restart the message's timeout while you are still working on it. Returns the new ``deadline_s``. Raises
        NotInFlightError."""
        delivery = self._delivery
        self._require_held()
        settled = await self._consumer.confirm_in_time([DeliveryResult(Settle.TOUCH, delivery.partition, delivery.seq)])
        self._refuse(settled.refused)
        left_ms = settled.touched[0][2] if settled.touched else 0
        self.move_deadline(trio.current_time() + left_ms / 1000)
        return self.deadline_s

    def move_deadline(self, deadline_s: float) -> None:
        """Take a new deadline of a renewed message: its scopes end then."""
        self.deadline_s = deadline_s
        for scope in self._scopes:
            scope.deadline = min(deadline_s, self._consumer.limit_s(self._delivery))

    async def _settle(
        self,
        kind: Settle,
        delay_s: float | None = 0.0,
        reason: str = "",
        *,
        durable: bool = False,
        is_buffered: bool = False,
    ) -> None:
        if self._is_back:
            if self._is_retried:  # a plain `requeue()` has not asked for the next delivery to be late
                await trio.lowlevel.checkpoint()
            else:
                await self.touch()  # raises, unless the next delivery is here
            log_stale_result(self.queue)
            return
        self._has_result = True
        delivery = self._delivery
        self._require_held()
        delay_ms: int | None = 0
        if delay_s != 0.0 or reason != "":
            delay_ms, reason = _for_frame(delay_s, reason)
        result = DeliveryResult(kind, delivery.partition, delivery.seq, delay_ms, reason)
        if durable:
            self._refuse((await self._consumer.confirm_in_time([result])).refused)
        else:
            refused = self._consumer.settle([result])
            self._is_back = not refused and kind in (Settle.REQUEUE, Settle.RELEASE)
            self._is_retried = delay_s is None
            if not is_buffered:
                self._consumer.write_results()
            await trio.lowlevel.checkpoint()
            self._refuse(refused)

    def _require_held(self) -> None:
        # After its timeout the message may have been redelivered here, and this delivery must not settle that one.
        if self.expired:
            self._consumer.drop(self._delivery)
            self._refuse([(self._delivery.partition, self._delivery.seq, 0)])

    def _refuse(self, refused: Sequence[tuple[int, int, int]]) -> None:
        if refused:
            raise NotInFlightError(
                f"the message {self.id} is not held here any more: it timed out, or was already settled"
            )


class Messages:
    """An async iterator over a consumer's messages; created by ``queue.consume(…)``."""

    def __init__(self, consumer: Consumer, count: int | None = None) -> None:
        """``count``: the iterator ends after this many messages; they can be settled until the block ends."""
        self.consumer = consumer
        """The underlying consumer, for working with whole batches: `Consumer.receive_opened`, `Consumer.settle`."""
        self._left = sys.maxsize if count is None else count
        self._since_checkpoint = 0
        self._waits: set[trio.CancelScope] = set()
        self._unsettled = UnsettledWatch(trio.current_time)

    @overload
    def decoded[T](self, body_type: type[T]) -> AsyncIterator[QueueMessage[T]]: ...

    @overload
    def decoded(self, body_type: object) -> AsyncIterator[QueueMessage[Any]]: ...

    def decoded(self, body_type: object) -> AsyncIterator[QueueMessage[Any]]:
        """Iterate with each body decoded and validated as ``body_type``. A message that fails validation is logged, and
        becomes a dead letter whose reason names the field. Raises ``TypeError`` for a type that cannot be decoded."""
        return DecodedQueueMessages[QueueMessage[Any]](self, decoder_of(body_type))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> QueueMessage:
        consumer = self.consumer
        while self._left > 0:
            # One at a time: messages that still wait in the consumer go back without an attempt.
            self._since_checkpoint += 1
            delivery = consumer.receive_nowait() if self._since_checkpoint < BATCH_ITEMS else None
            if delivery is not None and (delivery.body[:MARK_BYTES] == MARK or delivery.late_at_s is not None):
                delivery = next(iter(consumer.opened([delivery])), None)
            if delivery is None:
                self._since_checkpoint = 0
                with trio.CancelScope() as wait:
                    self._waits.add(wait)
                    try:
                        (delivery,) = await consumer.receive_opened(1)
                    finally:
                        self._waits.remove(wait)
                if delivery is None:
                    break
            if consumer.holds(delivery.partition, delivery.seq, delivery.epoch):
                self._left -= 1
                if not self._left:
                    consumer.set_ready(0)
                    for other in self._waits:  # of tasks that share the loop
                        other.cancel()
                message: QueueMessage = QueueMessage(consumer.holder(), delivery)
                self._unsettled.on_message(message)
                return message
            consumer.drop(delivery)  # it timed out before it was received
        raise StopAsyncIteration
