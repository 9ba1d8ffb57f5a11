"""The calls on the queues of one broker: this node, or another member."""

import logging
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from pathlib import Path
from typing import Final, Unpack

from dep2p.base.arguments import check_options, checks_arguments
from dep2p.base.encoding.bodies import Payload, encode_all, encode_with_options
from dep2p.base.seams import time
from dep2p.calls.app_outbox.app_outbox import DEFAULT_TABLE
from dep2p.calls.mqtt_hint import warn_of_mqtt_filter
from dep2p.calls.queues.batch_room import BatchRoom, import_in_parts
from dep2p.calls.queues.handle import BaseQueueHandle
from dep2p.calls.queues.job_batch import BatchBroker
from dep2p.calls.unentered import MustBeEntered
from dep2p.control.queues import PublishedMessage
from dep2p.node.queues.consumer import Messages
from dep2p.node.queues.public.broker import QueueBroker
from dep2p.node.queues.public.outbox import OutboxRelay
from dep2p.node.queues.public.producer import Producer
from dep2p.node.queues.public.push_consumer import Handler, PushConsumer
from dep2p.node.queues.public.simple_consumer import SimpleConsumer
from dep2p.node.queues.public.trio_library import TRIO
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, ExportMessages, MessageInfo, OptionValue
from dep2p.protocols.queues.attributes import encode_options, with_dedup_id
from dep2p.protocols.queues.clients.operations import BaseQueues
from dep2p.protocols.queues.clients.producer import Order
from dep2p.protocols.queues.clients.push_consumer import Mode
from dep2p.protocols.queues.clients.replay import chosen_messages, delay_left_s
from dep2p.protocols.queues.clients.settings import ConsumerOptions, ConsumerSettings, ProducerOptions, ProducerSettings
from dep2p.protocols.queues.hosts import second_queue_warning
from dep2p.protocols.queues.names import ALREADY, message_id
from dep2p.protocols.queues.options import DEFAULT_IN_FLIGHT, Access, ConsumeOptions, MessageOptions, QueueOptions
from dep2p.protocols.queues.wire.frames import WireMessage

EXPORT_ITEMS: Final = 256


@checks_arguments
class Queues(QueueBroker, BaseQueues):
    """The queues of one broker. Results are plain values, the same as in the control API
    (docs/reference/control-api.md).

    Every method raises QueueAccessError if the owner does not allow the operation. For another member's queues, methods
    also raise the errors of a request: PeerNotFoundError, NotMemberError, RequestTimeoutError, StreamClosedError.
    """

    # Publishing

    async def publish(
        self,
        name: str,
        body: Payload,
        *,
        timeout_s: float | None = None,
        **options: Unpack[MessageOptions],
    ) -> str:
        """Publish one message; returns its id when it is durable.

        ``options`` are those of :class:`MessageOptions`: ``key``, ``tags``, ``priority``, ``delay_s`` and ``headers``.
        Messages with the same ``key`` go to the same partition. The message is delivered ``delay_s`` after it is
        published. If the queue is full, the call waits for at most ``timeout_s`` (None: no limit, or
        ``Limits.request_timeout_s`` for another member's queue), then raises QueueFullError. Raises QueueNotFoundError,
        MessageTooLargeError, StoreFullError, StoreError. If the call is cancelled or times out for another reason, the
        message may or may not have been published.
        """
        if type(body) is not bytes:
            body = encode_with_options(body, options)
        attributes = encode_options(**options) if options else b""
        ((partition, seq),) = await self.publish_batch(name, [WireMessage(attributes, body)], timeout_s)
        return message_id(partition, seq)

    async def publish_many(
        self,
        name: str,
        bodies: Sequence[Payload],
        *,
        timeout_s: float | None = None,
        **options: Unpack[MessageOptions],
    ) -> list[str]:
        """Publish several messages, all or none. Otherwise the same as :meth:`publish`."""
        if not bodies:
            return []
        encoded = encode_all(bodies, options)
        attributes = encode_options(**options) if options else b""
        points = await self.publish_batch(name, [WireMessage(attributes, body) for body in encoded], timeout_s)
        return [message_id(partition, seq) for partition, seq in points]

    async def publish_once(
        self,
        name: str,
        body: Payload,
        dedup_id: str,
        *,
        timeout_s: float | None = None,
        **options: Unpack[MessageOptions],
    ) -> PublishedMessage:
        """Publish one message under the caller's own id (1 to 255 characters), so that the call is safe to repeat.

        Within the queue's ``dedup_window_s``, even across restarts, a repeated call stores nothing: its result has
        ``already`` set and the first message's id. Bodies are not compared. Raises the same errors as :meth:`publish`.
        """
        body = encode_with_options(body, options)
        message = WireMessage(with_dedup_id(encode_options(**options), dedup_id), body)
        ((partition, seq),) = await self.publish_batch(name, [message], timeout_s)
        return PublishedMessage(id=message_id(partition, seq), already=bool(seq & ALREADY))

    def producer(
        self,
        name: str,
        *,
        order: Order = "best_effort",
        other_brokers: Sequence[Queues] = (),
        **settings: Unpack[ProducerOptions],
    ) -> AbstractAsyncContextManager[Producer]:
        """Open a producer that retries, with a separate send queue for each key; it runs until the block ends::

            async with queues.producer("orders", order="strict") as producer:
                await producer.publish(b"paid", key="customer 7")

        ``other_brokers``: other brokers that have a queue of this name. Messages without a key go to the brokers in
        turn, and each key is assigned to one broker. In best-effort order, a message may go to another broker if its
        own fails. ``settings`` are those of :class:`ProducerOptions`. Raises ``ValueError`` for an invalid setting.
        """
        check_options("producer", settings, ProducerOptions)
        return Producer([self, *other_brokers], name, ProducerSettings(order=order, **settings)).working()

    def relay(
        self, address: str | Path, *, table: str = DEFAULT_TABLE, poll_s: float = 0.2
    ) -> AbstractAsyncContextManager[OutboxRelay]:
        """Relay the messages that apps published in their own transactions (`dep2p.publish_in`) to this
        broker's queues, exactly once, until the block ends.

        ``address``: the app's database, an SQLite file or ``postgresql://…``; ``table``: its outbox table, which is
        created if it does not exist; ``poll_s``: the polling interval. Raises ``ValueError``, and the database's own
        error if it cannot be opened.
        """
        return MustBeEntered(OutboxRelay(self, address, table=table, poll_s=poll_s).working(), "the outbox relay")

    # Consuming

    def consume(
        self,
        name: str,
        channel: str,
        **options: Unpack[ConsumeOptions],
    ) -> AbstractAsyncContextManager[Messages]:
        """Consume messages: ``async with queues.consume("jobs", "workers") as messages: async for m in messages: …``.

        The channel is created if it does not exist. A new channel gets the messages published from now on, or all
        stored messages with ``from_start``; the first channel of a queue always gets them all. The consumer holds at
        most ``max_in_flight`` unsettled messages, and about ``bytes_max`` bytes. After ``count`` messages the loop
        ends, and no more are taken. Messages still held when the block ends go to other consumers at once. A new
        channel gets only the messages that match its ``filter``, such as ``tag in (a, b) and header.size != 3``.

        ``exclusive``: the channel assigns each partition to one consumer at a time, and delivers each key's messages
        one at a time, in order (docs/howto/consumers.md). Process a message inside its ``scope()``. Whether a channel
        is exclusive is fixed when it is created.

        Raises QueueNotFoundError, ``ValueError`` (ProtocolError from another member) for a malformed filter, and
        QueueExistsError if the channel exists with a different filter or ``exclusive`` setting. Iteration raises
        QueueConsumerClosedError if the queue or channel is deleted.
        """
        consuming = self._consume(name, channel, options.get("count"), _subscribe_options(**options))
        return MustBeEntered(consuming, f"consume({name!r})", may_wait=True)

    @asynccontextmanager
    async def _consume(
        self, name: str, channel: str, count: int | None, options: SubscribeOptions
    ) -> AsyncGenerator[Messages]:
        consumer = await self.open_consumer(name, channel, options)
        async with consumer:
            messages = Messages(consumer, count)
            yield messages
            messages._unsettled.on_end()  # pyright: ignore[reportPrivateUsage]

    def consumer(
        self, name: str, group: str, handler: Handler, *, mode: Mode = "normal", **settings: Unpack[ConsumerOptions]
    ) -> AbstractAsyncContextManager[PushConsumer]:
        """Call ``handler(message)`` for each message of a channel (consumer group) while the block runs::

            async with queues.consumer("orders", "billing", handle, mode="fifo", concurrency=8):
                await trio.sleep_forever()

        ``settings`` are those of :class:`ConsumerOptions`. If the handler returns, the message is finished, and a
        job of a batch has the returned value as its result. If it
        raises, the message is retried, and becomes a dead letter after the last attempt. A message's timeout is
        extended while its handler runs; if the consumer loses the message anyway, the handler is cancelled. In ``fifo``
        mode, messages with the same order key are handled one at a time, in the order in which they were published.

        Raises QueueNotFoundError, ``ValueError`` (an invalid setting or filter), and QueueExistsError (a channel of
        another kind). When the block ends, raises QueueConsumerClosedError if the queue or channel was deleted
        meanwhile.
        """
        check_options("consumer", settings, ConsumerOptions)
        consumer = PushConsumer(self, name, group, handler, ConsumerSettings(mode=mode, **settings))
        return MustBeEntered(consumer.working(), f"the consumer of {name!r}")

    def simple_consumer(self, name: str, group: str) -> SimpleConsumer:
        """Return a polling consumer (receive, ack, change_invisible) for a channel; see :class:`SimpleConsumer`."""
        return SimpleConsumer(self.ask, name, group)

    # Administration

    async def _operate[R: AdminReply](self, request: AdminRequest[R]) -> R:
        return await self.ask(request)

    async def create(
        self,
        name: str,
        options: QueueOptions | Mapping[str, OptionValue | None] | None = None,
        *,
        access: Access | None = None,
        nodes: Sequence[str] = (),
    ) -> "QueueHandle":
        """Create a queue. If it already exists with the same options, it is left unchanged.

        An option that the node's settings can decide may differ, unless the call names it. A `QueueOptions` object
        names every option, and a mapping only its keys.

        One member creates a shared queue, and the others use ``find``. If another member has a queue of this name, the
        call makes a separate one and logs a warning, unless the queue captures topics.

        ``nodes``: peer ids of the realm members that host its partitions, assigned in turn ("self" is the node that
        gets this call). By default that node hosts them all. Raises the errors of a request to any of these nodes.

        Raises QueueExistsError if the queue exists with different options, and ``ValueError`` (ProtocolError from
        another member) for a malformed name or option.
        """
        info = await self._create(name, options, access, nodes)
        warn_of_mqtt_filter(info.options.capture)
        if info.name_owner:
            logging.getLogger("dep2p.queues").warning("%s", second_queue_warning(name, info.name_owner))
        return QueueHandle(self, name)

    def queue(self, name: str) -> "QueueHandle":
        """Return a handle for a queue. The queue need not exist."""
        return QueueHandle(self, name)

    # Messages

    def export(self, name: str) -> AbstractAsyncContextManager[AsyncIterator[MessageInfo]]:
        """Iterate over every message in the log, oldest first:
        ``async with queues.export("jobs") as messages: async for …``. Raises QueueNotFoundError."""
        return aclosing(self._export(name))

    async def _export(self, name: str) -> AsyncGenerator[MessageInfo]:
        after = ""
        while True:
            page = await self.ask(ExportMessages(queue=name, after=after, count=EXPORT_ITEMS))
            for message in page.messages:
                yield message
            after = page.after
            if not after:
                return

    async def import_messages(self, name: str, messages: Iterable[MessageInfo], *, finished: bool | None = None) -> int:
        """Publish exported messages in order, with their attributes and due times but new ids; returns how many.

        ``finished`` says whether finished messages are published too; without it, the first one raises ``ValueError``.
        Raises the same errors as :meth:`publish`; batches before the failed one stay published.
        """

        async def publish(part: Sequence[MessageInfo]) -> None:
            await self.publish_batch(name, [_imported(each) for each in part], None)

        items_max = (await self.info(name)).options.items_max
        return await import_in_parts(BatchRoom(self.ask, name), chosen_messages(messages, finished), items_max, publish)


@checks_arguments
class QueueHandle(BaseQueueHandle):
    """A handle for one queue."""

    def __init__(self, queues: Queues, name: str) -> None:
        super().__init__(queues, name, BatchBroker(TRIO, queues.ask, lambda _error, _away_s: False))
        self._queues = queues

    def producer(
        self, *, order: Order = "best_effort", other_brokers: Sequence[Queues] = (), **settings: Unpack[ProducerOptions]
    ) -> AbstractAsyncContextManager[Producer]:
        """As :meth:`Queues.producer`."""
        return self._queues.producer(self.name, order=order, other_brokers=other_brokers, **settings)

    def consume(
        self,
        channel: str,
        **options: Unpack[ConsumeOptions],
    ) -> AbstractAsyncContextManager[Messages]:
        """As :meth:`Queues.consume`."""
        return self._queues.consume(self.name, channel, **options)

    def consumer(
        self, group: str, handler: Handler, *, mode: Mode = "normal", **settings: Unpack[ConsumerOptions]
    ) -> AbstractAsyncContextManager[PushConsumer]:
        """As :meth:`Queues.consumer`."""
        return self._queues.consumer(self.name, group, handler, mode=mode, **settings)

    def simple_consumer(self, group: str) -> SimpleConsumer:
        """As :meth:`Queues.simple_consumer`."""
        return self._queues.simple_consumer(self.name, group)


def _imported(message: MessageInfo) -> WireMessage:
    delay_s = delay_left_s(message, time.time())
    attributes = encode_options(
        key=message.key, tags=message.tags, priority=message.priority, delay_s=delay_s, headers=message.headers
    )
    return WireMessage(attributes, message.body)


def _subscribe_options(
    *,
    max_in_flight: int = DEFAULT_IN_FLIGHT,
    from_start: bool = False,
    bytes_max: int | None = None,
    count: int | None = None,
    filter: str = "",
    exclusive: bool = False,
) -> SubscribeOptions:
    if count is not None:
        max_in_flight = min(max_in_flight, max(1, count))
    return SubscribeOptions(
        max_in_flight=max_in_flight,
        from_start=from_start,
        bytes_max=bytes_max,
        filter=filter,
        exclusive=exclusive,
    )
