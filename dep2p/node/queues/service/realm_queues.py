"""The queues of the members of a realm: this node's own and another's, each also with partitions on several nodes."""

import math
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, Protocol, cast

import trio
from msgspec.structs import replace

from dep2p.errors import (
    Dep2pError,
    MessageTooLargeError,
    ProtocolError,
    QueueExistsError,
    QueueIsDistributedError,
    QueueNotFoundError,
)
from dep2p.node.queues.access import Rights
from dep2p.node.queues.broker.admin import BrokerAdmin
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.client_metrics import FlowCounts
from dep2p.node.queues.consumer import Consumer
from dep2p.node.queues.distributed.consumer import DistributedConsumer
from dep2p.node.queues.distributed.key_order import OrderedPublish
from dep2p.node.queues.distributed.queue import DistributedQueue
from dep2p.node.queues.distributed.simple_consumer import SIMPLE_REQUESTS, SimpleRequest
from dep2p.node.queues.following.follower import ChannelFollower
from dep2p.node.queues.ordered_consumer import ExclusiveConsumer
from dep2p.node.queues.public.queues import Queues
from dep2p.node.queues.remote.abandoned_receives import Receivings
from dep2p.node.queues.sealing import QueueSealing
from dep2p.node.queues.service.shard_deletion import require_deletable_there
from dep2p.node.queues.service.submitted_jobs import messages_of
from dep2p.node.queues.types import SubscribeOptions, check_messages, new_messages
from dep2p.protocols.queues.admin import (
    AdminReply,
    AdminRequest,
    DescribeRoute,
    QueueRequest,
    ReadFailoverGroup,
    ReceiveMessages,
    operation_of,
)
from dep2p.protocols.queues.jobs import digest_of
from dep2p.protocols.queues.names import check_name, parse_message_id
from dep2p.protocols.queues.operations.batches import CancelBatch, ForgetBatch, JobsSubmitted, ReadOutcomes, SubmitJobs
from dep2p.protocols.queues.operations.catalog import OPERATIONS
from dep2p.protocols.queues.operations.consumers import CheckConsumers
from dep2p.protocols.queues.rights import Right
from dep2p.protocols.queues.wire.admin import checked
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.types import PeerId, RealmId

_SUBMIT_S: Final = 10.0
_SLOWEST_BYTES_PER_S: Final = 10_000
"""Jobs wait that long for room or an answer, and longer by their size. Their submitter then asks what has arrived."""
_TO_BROKER: Final = "broker"
"""The route of a publish to a queue that is not known to be distributed. Other routes are versions of its table."""


class MemberQueueService(Protocol):
    """The node's queue service in a realm, as the queues of its members use it."""

    peer_id: PeerId
    receivings: Receivings
    sealing: QueueSealing

    @property
    def flows(self) -> FlowCounts:
        """The producers and consumers of the node."""
        ...

    def distributed(self, peer: PeerId | None, name: str) -> DistributedQueue:
        """Return a queue whose partitions are on several nodes, by its controller; None: this node."""
        ...

    def known_distributed(self, peer: PeerId | None, name: str) -> DistributedQueue | None:
        """Return such a queue if it was used here before."""
        ...

    def ordered(self, peer: PeerId | None, name: str, messages: Sequence[WireMessage]) -> OrderedPublish: ...
    def forget_distributed(self, peer: PeerId | None, name: str) -> None:
        """Forget a queue that is not distributed any more."""
        ...

    async def ask[R: AdminReply](
        self, peer: PeerId, request: AdminRequest[R], *, on_sent: Callable[[], None] | None = None
    ) -> R:
        """Send an administrative request to a member. ``on_sent`` is called when there is a link, and the request
        goes."""
        ...

    def publish(
        self, peer: PeerId, name: str, messages: Sequence[WireMessage], timeout_s: float | None, is_joined: bool = False
    ) -> Awaitable[list[tuple[int, int]]]:
        """Publish to a member's queue."""
        ...

    async def publish_sequenced(
        self, peer: PeerId, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int]
    ) -> list[tuple[int, int]]:
        """Publish to a member's queue under a producer's own numbers; once, without another try."""
        ...

    async def consume(self, peer: PeerId, name: str, channel: str, options: SubscribeOptions) -> Consumer:
        """Consume from a member's queue."""
        ...

    def active_broker(self) -> "RemoteQueues | None":
        """The queues at the present broker, while that is another node that shares the store; else None."""
        ...

    async def perform_own[R: AdminReply](self, request: AdminRequest[R]) -> R:
        """Carry out an administrative request of a program of this node."""
        ...


class RealmQueues(Queues):
    """The queues of one member of a realm, this node or another one, also when their partitions are on several."""

    peer: PeerId | None
    _service: MemberQueueService | None
    follower: ChannelFollower | None = None
    """Set on the result of ``find``."""

    @abstractmethod
    async def ask_broker[R: AdminReply](
        self, request: AdminRequest[R], *, on_sent: Callable[[], None] | None = None
    ) -> R:
        """Ask the node about the queues that it stores itself. ``on_sent`` is called when the request goes to another
        node."""

    @abstractmethod
    async def publish_to_broker(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        """Publish to a queue that the node stores itself."""

    @abstractmethod
    async def open_subscription(
        self,
        name: str,
        channel: str,
        options: SubscribeOptions,
    ) -> Consumer:
        """Subscribe to a queue that the node stores itself."""

    async def ask[R: AdminReply](self, request: AdminRequest[R]) -> R:
        request = checked(request)
        if self.follower is not None and (channel := self.follower.channel_of(request)) is not None:
            return await self.follower.ask(channel, request)
        if self._service is not None:
            request = self._service.sealing.outgoing_request(request)
        reply = await self._ask_stored(request)
        if self._service is not None and isinstance(request, QueueRequest):
            return self._service.sealing.open_reply(request.queue, reply)
        return reply

    def require_key(self, name: str) -> None:
        """Raise SealedContentError if this node must seal the queue's payloads, and cannot."""
        if self._service is not None:
            self._service.sealing.outgoing(name, [WireMessage(b"", b"")])

    async def _ask_stored[R: AdminReply](self, request: AdminRequest[R]) -> R:
        seen: object = request
        if isinstance(seen, SubmitJobs | ReadOutcomes | ForgetBatch | CancelBatch):
            return cast(R, await self._ask_about_batch(seen))
        if isinstance(seen, SIMPLE_REQUESTS):
            return cast(R, await self._ask_to_consume(seen))
        return await self.ask_broker(request)

    async def _ask_to_consume(self, request: SimpleRequest) -> AdminReply:
        return await self._at_partitions(
            request.queue, lambda queue: queue.simple.ask(request), lambda: self.ask_broker(request)
        )

    async def _ask_about_batch(self, given: SubmitJobs | ReadOutcomes | ForgetBatch | CancelBatch) -> AdminReply:
        request = replace(given, submitter="" if self._service is None else self._service.peer_id)
        if isinstance(request, SubmitJobs):
            return await self._submit(request)

        async def at_shards(queue: DistributedQueue) -> AdminReply:
            if isinstance(request, ReadOutcomes):
                return await queue.batches.read(request)
            if isinstance(request, CancelBatch):
                return await queue.batches.cancel(request)
            return await queue.batches.forget(request)

        return await self._at_partitions(request.queue, at_shards, lambda: self.ask_broker(request))

    async def _submit(self, request: SubmitJobs) -> JobsSubmitted:
        name, messages = request.queue, messages_of(request)
        check_name(name)
        sealed = messages if self._service is None else self._service.sealing.outgoing(name, messages)
        timeout_s = _SUBMIT_S + sum([len(each.body) for each in sealed]) / _SLOWEST_BYTES_PER_S
        try:
            await self._at_partitions(
                name,
                lambda queue: queue.batches.submit(request, sealed, timeout_s),
                lambda: self.publish_to_broker(name, sealed, timeout_s),
            )
        except QueueExistsError:
            return JobsSubmitted(already=True)
        except ValueError, ProtocolError:
            if request.digest or not await self._is_stored_by_bodies(request):
                raise
            return JobsSubmitted(already=True)
        return JobsSubmitted()

    async def _is_stored_by_bodies(self, request: SubmitJobs) -> bool:
        """Whether the queue has these jobs from release 0.16, whose digest covers only the bodies."""
        read = ReadOutcomes(queue=request.queue, batch=request.batch, count=0, digest=digest_of(request.bodies))
        try:
            page = await self._ask_stored(read)
        except QueueExistsError:
            return False
        return bool(page.taken) and request.channel in ("", page.channel)

    async def _at_partitions[T](
        self, name: str, at_shards: Callable[[DistributedQueue], Awaitable[T]], at_broker: Callable[[], Awaitable[T]]
    ) -> T:
        """Make a call at the nodes of a queue's partitions if it is on several, and otherwise at its broker."""
        if (service := self._service) is None:
            return await at_broker()
        if (distributed := service.known_distributed(self.peer, name)) is not None:
            try:
                return await at_shards(distributed)
            except QueueNotFoundError:
                service.forget_distributed(self.peer, name)  # it was deleted, and may be there anew
        try:
            return await at_broker()
        except QueueIsDistributedError:
            distributed = service.distributed(self.peer, name)
        return await at_shards(distributed)

    async def publish_batch(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        check_name(name)
        check_messages(messages)
        if (service := self._service) is None:
            return await self.publish_to_broker(name, messages, timeout_s)
        messages = service.sealing.outgoing(name, messages)
        if service.known_distributed(self.peer, name) is None and not any([each.attributes for each in messages]):
            try:  # without a key, it needs no place in line
                return await self.publish_to_broker(name, messages, timeout_s)
            except QueueIsDistributedError:
                service.distributed(self.peer, name)
        with service.ordered(self.peer, name, messages) as order:
            return await self._publish_in_order(service, name, messages, timeout_s, order)

    async def _publish_in_order(
        self,
        service: MemberQueueService,
        name: str,
        messages: Sequence[WireMessage],
        timeout_s: float | None,
        order: OrderedPublish,
    ) -> list[tuple[int, int]]:
        if (distributed := service.known_distributed(self.peer, name)) is not None:
            try:
                return await distributed.publish_batch(messages, timeout_s, order)
            except QueueNotFoundError:
                order.refused()
                service.forget_distributed(self.peer, name)  # it was deleted, and may be there anew
        await order.wait_for_turn(_TO_BROKER, math.inf if timeout_s is None else trio.current_time() + timeout_s)
        order.sent(_TO_BROKER)
        try:
            return await self.publish_to_broker(name, messages, timeout_s)
        except QueueIsDistributedError:
            order.refused()
        return await service.distributed(self.peer, name).publish_batch(messages, timeout_s, order)

    @abstractmethod
    async def _publish_joined(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        """Do as `publish_joined`, for a queue that the node stores itself."""

    async def publish_joined(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        """Publish one small message for each of several callers, without order keys or dedup ids.

        Returns no ids, with nothing stored, if the callers' outcomes could differ: each must then publish its own
        message. An error concerns all of them.
        """
        service = self._service
        if service is not None and service.known_distributed(self.peer, name) is not None:
            return []
        try:
            check_name(name)
            check_messages(messages)
            messages = messages if service is None else service.sealing.outgoing(name, messages)
        except Dep2pError, ValueError:
            return []
        try:
            return await self._publish_joined(name, messages, timeout_s)
        except QueueIsDistributedError, MessageTooLargeError:
            return []

    @abstractmethod
    async def publish_sequenced_to_broker(
        self, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int]
    ) -> list[tuple[int, int]]:
        """Publish to a queue that the node stores itself."""

    async def publish_sequenced(
        self, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int], destination: str = ""
    ) -> list[tuple[int, int]]:
        check_name(name)
        check_messages(messages)
        if self._service is not None:
            messages = self._service.sealing.outgoing(name, messages)
        if not destination:
            return await self.publish_sequenced_to_broker(name, messages, publisher)
        if self._service is None:
            raise ValueError(f"a destination of {name!r}, and queues outside of a realm are on one node")
        return await self._service.distributed(self.peer, name).publish_sequenced(destination, messages, publisher)

    async def destinations(self, name: str, messages: Sequence[WireMessage], *, is_stale: bool = False) -> list[str]:
        service = self._service
        if service is not None:
            try:
                return await service.distributed(self.peer, name).destinations(messages, is_stale=is_stale)
            except QueueNotFoundError:
                service.forget_distributed(self.peer, name)
                await self.ask(DescribeRoute(queue=name, brief=True))  # the queue may be local now
        return await super().destinations(name, messages, is_stale=is_stale)

    async def open_consumer(
        self,
        name: str,
        channel: str,
        options: SubscribeOptions,
    ) -> Consumer:
        if self.follower is not None and name == self.follower.queue:
            return await self.follower.open_consumer(channel, options)
        consumer: Consumer
        try:
            consumer = await self.open_subscription(name, channel, options)
        except QueueIsDistributedError:
            if self._service is None:
                raise
            consumer = await self._service.distributed(self.peer, name).open_consumer(channel, options)
        if self._service is not None:
            consumer.sealing = self._service.sealing
        if self.flows is not None and isinstance(consumer, ExclusiveConsumer | DistributedConsumer):
            self.flows.add(consumer)
        return consumer

    def is_off_partition(self, name: str, key: str, message_id: str) -> bool:
        distributed = None if self._service is None else self._service.known_distributed(self.peer, name)
        return distributed is not None and distributed.is_off_partition(key, parse_message_id(message_id)[0])


class RemoteQueues(RealmQueues):
    """The queues of another member. Made by ``node.queues.at(peer)``."""

    def __init__(self, service: MemberQueueService, peer: PeerId) -> None:
        self._service: MemberQueueService = service  # pyright: ignore[reportIncompatibleVariableOverride]
        self.peer: PeerId = peer  # pyright: ignore[reportIncompatibleVariableOverride]

    @property
    def flows(self) -> FlowCounts:
        return self._service.flows

    async def ask_broker[R: AdminReply](
        self, request: AdminRequest[R], *, on_sent: Callable[[], None] | None = None
    ) -> R:
        service = self._service
        await require_deletable_there(request, partial(service.ask, self.peer))
        named = self._named(request)
        if named is None:
            return await service.ask(self.peer, request, on_sent=on_sent)
        return cast(R, await service.receivings.receive(partial(service.ask, self.peer), named))

    def _named(self, request: AdminRequest[AdminReply]) -> ReceiveMessages | None:
        """Return a receive with an id by which it can be ended, when the request has none: it is not asked again
        then."""
        if isinstance(request, ReceiveMessages) and not request.attempt_id:
            return replace(request, attempt_id=self._service.receivings.new_attempt_id())
        return None

    async def publish_to_broker(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        return await self._service.publish(self.peer, name, messages, timeout_s)

    async def _publish_joined(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        return await self._service.publish(self.peer, name, messages, timeout_s, is_joined=True)

    async def publish_sequenced_to_broker(
        self, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int]
    ) -> list[tuple[int, int]]:
        return await self._service.publish_sequenced(self.peer, name, messages, publisher)

    async def open_subscription(
        self,
        name: str,
        channel: str,
        options: SubscribeOptions,
    ) -> Consumer:
        return await self._service.consume(self.peer, name, channel, options)


class LocalQueues(RealmQueues):
    """The queues that this node stores: for its own programs, or for a realm (with its ``service``)."""

    def __init__(
        self,
        ownership: StoreOwnership,
        rights: Rights,
        namespace: str,
        service: MemberQueueService | None = None,
        *,
        as_member: PeerId | None = None,
    ) -> None:
        """``as_member``: publishing and consuming need the rights of that member, not of this node's owner."""
        self._ownership = ownership
        self._rights = rights
        self._namespace = namespace
        self._service = service
        self._as_member = as_member
        self.peer: PeerId | None = None

    @property
    def _engine(self) -> QueueEngine:
        return self._ownership.engine

    @property
    def _active_broker(self) -> "RemoteQueues | None":
        """While this node is on standby, return the same queues at their broker, which this node reaches as a member of
        the realm."""
        return None if self._service is None else self._service.active_broker()

    def _require(self, name: str, right: Right) -> None:
        if self._as_member is not None:
            self._rights.require(RealmId(self._namespace), name, self._as_member, right)

    @property
    def flows(self) -> FlowCounts:
        return self._ownership.flows

    async def ask_broker[R: AdminReply](
        self, request: AdminRequest[R], *, on_sent: Callable[[], None] | None = None
    ) -> R:
        other = self._active_broker
        if other is not None:
            return await other.ask_broker(request, on_sent=on_sent)
        right = OPERATIONS[type(request)].right
        if isinstance(request, ReadFailoverGroup | CheckConsumers):
            raise ValueError(f"{operation_of(request)} is an internal operation between nodes")
        if isinstance(request, QueueRequest) and right not in (Right.DESCRIBE, Right.CREATE):
            self._require(request.queue, right)
        if self._service is not None:
            return await self._service.perform_own(request)
        with self._ownership.during_term() as engine:
            return await BrokerAdmin(engine, self._rights, self._namespace).perform(request)

    async def publish_to_broker(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        other = self._active_broker
        if other is not None:
            return await other.publish_to_broker(name, messages, timeout_s)
        self._require(name, Right.PUBLISH)
        return await self._engine.publish(self._namespace, name, new_messages(messages), timeout_s=timeout_s)

    async def _publish_joined(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        if self._active_broker is not None:
            return []
        self._require(name, Right.PUBLISH)
        return await self._engine.publish_joined(self._namespace, name, new_messages(messages))

    async def publish_sequenced_to_broker(
        self, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int]
    ) -> list[tuple[int, int]]:
        other = self._active_broker
        if other is not None:
            return await other.publish_sequenced_to_broker(name, messages, publisher)
        self._require(name, Right.PUBLISH)
        return await self._engine.publish(
            self._namespace, name, new_messages(messages), timeout_s=0.0, publisher=publisher
        )

    async def open_subscription(
        self,
        name: str,
        channel: str,
        options: SubscribeOptions,
    ) -> Consumer:
        other = self._active_broker
        if other is not None:
            return await other.open_subscription(name, channel, options)
        self._require(name, Right.CONSUME)
        subscribe = self._engine.subscribe_exclusive if options.exclusive else self._engine.subscribe
        return await subscribe(self._namespace, name, channel, options)
