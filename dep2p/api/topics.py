"""Topic handles and subscriptions: what those of a node and of a client share."""

import inspect
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Generic, Literal, NamedTuple, Self, TypeVar, Unpack, overload

from dep2p.api.receipts import ReliablePublish
from dep2p.base.aliases.hooks import given_body, reads_old_keywords
from dep2p.base.arguments import checked_by_subclasses, unchecked
from dep2p.base.encoding.bodies import Payload, T, decoder_of, encode_message
from dep2p.base.encoding.typed_handlers import Handler
from dep2p.base.handler_path import report_failure
from dep2p.errors import Dep2pError, HandlerError, NotInRealmError, is_deliberate
from dep2p.errors.outside_text import one_line, sendable
from dep2p.gossipsub.topic_types import (
    BUFFER_BYTES,
    BUFFER_ITEMS,
    Acknowledgement,
    AcknowledgementOptions,
    DecodedMessages,
    HistoryGap,
    Lagged,
    OnFull,
    OnNoPeers,
    PublishResult,
    TopicMessage,
    WaitFor,
    acknowledgement_of,
    check_unacknowledged,
)
from dep2p.types import Headers, RealmId

SubscriptionT = TypeVar("SubscriptionT")
TopicPublishT = TypeVar("TopicPublishT", bound=ReliablePublish)


class ReaderOptions(NamedTuple):
    """The buffer of a subscription, and the group with which it shares messages."""

    items: int
    size_bytes: int
    on_full: OnFull
    group: str | None


@checked_by_subclasses
class BaseTopic(ABC, Generic[SubscriptionT, TopicPublishT]):
    """A handle to a joined topic."""

    @overload
    async def publish(
        self,
        body: Payload,
        *,
        wait: bool = True,
        on_no_peers: OnNoPeers = "error",
        headers: Mapping[str, object] | None = None,
        reliable: Literal[False] = False,
    ) -> PublishResult: ...

    @overload
    async def publish(
        self,
        body: Payload,
        *,
        wait: bool = True,
        headers: Mapping[str, object] | None = None,
        reliable: Literal[True],
        critical_peers: Sequence[str] | None = None,
        wait_for: WaitFor = "all",
        ttl_s: float | None = None,
    ) -> TopicPublishT: ...

    @unchecked
    @reads_old_keywords
    async def publish(
        self,
        body: Payload,
        *,
        wait: bool = True,
        on_no_peers: OnNoPeers = "error",
        headers: Mapping[str, object] | None = None,
        reliable: bool = False,
        **options: Unpack[AcknowledgementOptions],
    ) -> PublishResult | ReliablePublish:
        """Publish ``body``. Returns when it is in the bounded queues of the neighbours that forward it.

        With ``wait`` it waits while the publish rate limit is reached or a neighbour's queue is full; a neighbour that
        is much slower than the others is not waited for, and is listed in ``dropped``. Without ``wait`` it never waits.
        Subscriptions of other handles on this node also get the message, locally. ``on_no_peers``: what to do while no
        peer and no other handle here is subscribed: "error" raises NoPeersSubscribedError, "queue" keeps it until a
        first peer subscribes, "ok" publishes to no peer. ``headers``: at most 60 names, each with a string, bytes, a
        64-bit integer, a bool, or a flat list of these, and at most ``Limits.headers_bytes_max`` bytes; subscribers get
        them with the message. The public network has no headers.

        Raises MessageTooLargeError (``Limits.message_bytes_max``), RateLimitedError (``pubsub_publish_per_s``, only
        without ``wait``), NoPeersSubscribedError, PublishRefusedError (a validator of this topic refused it),
        TopicNotFoundError (this handle has left), NotInRealmError (headers on the public network), ``ValueError``
        (headers that are not allowed); in these cases nothing was sent. A cancelled call has published either the whole
        message or nothing.

        ``reliable``: each of ``critical_peers`` (by default the handle's `critical_peers`, or else the subscribers,
        including those whose nodes went down within ``Limits.pubsub_absent_subscriber_s``) must have handled it, or the
        returned receipt says why not; it waits for them in the outbox. All other
        subscribers get it as usual. Raises NoPeersSubscribedError when there is no critical peer, StoreError when it is
        published but could not be stored for them. ``ttl_s``: seconds until it expires, at most 30 days;
        ``Limits.delivery_age_max_s`` by default.
        """
        if type(body) is not bytes or options:
            body = given_body(type(self).publish, body, options)
            body, headers = encode_message(body, headers, public=self.realm_id is None)
        if reliable:
            self._check()
            if self.realm_id is None:
                raise NotInRealmError("reliable publishing needs a realm: the public network has no acknowledgements")
            return await self._publish_reliably(body, wait, headers, acknowledgement_of(options, self.critical_peers))
        if options:
            check_unacknowledged(options)
        return await self._publish(body, wait, on_no_peers, headers)

    def subscribe(
        self,
        *,
        buffer_items: int = BUFFER_ITEMS,
        buffer_bytes: int = BUFFER_BYTES,
        on_full: OnFull = "drop_oldest",
        group: str | None = None,
    ) -> SubscriptionT:
        """Subscribe to the messages of others: ``async with topic.subscribe() as messages: async for message in
        messages``.

        It receives from all members and from the other programs on this node. Messages that this handle publishes are
        not delivered back to it; those from another handle of the topic, or published without one, are.

        ``on_full``: "drop_oldest" and "drop_newest" drop messages, count them and report them in a `Lagged` item;
        "pause" stops reading from all neighbours of this network until half of the buffer is read, and loses nothing.
        ``group``: share the messages with all subscriptions to this topic, of every member, that name the same group:
        each message goes to one of them, including messages that this handle publishes. While readers join or leave, a
        message may reach none of them or two; use a queue for work that exactly one reader must do. Raises
        ``ValueError``, NotInRealmError (a group on the public network), and TopicNotFoundError when this handle has
        left. Entering it raises ``ValueError`` when the node subscribes in more than 64 groups.
        A daemon also limits the size of the buffer.
        """
        self._check()
        return self._subscribe(ReaderOptions(buffer_items, buffer_bytes, on_full, group))

    @property
    @abstractmethod
    def realm_id(self) -> RealmId | None: ...

    @property
    @abstractmethod
    def critical_peers(self) -> tuple[str, ...] | None: ...

    @abstractmethod
    def _check(self) -> None:
        """Raises TopicNotFoundError when this handle has left."""

    @abstractmethod
    def _publish(
        self, body: bytes, wait: bool, on_no_peers: OnNoPeers, headers: Headers | None
    ) -> Awaitable[PublishResult]: ...

    @abstractmethod
    async def _publish_reliably(
        self, body: bytes, wait: bool, headers: Headers | None, by: Acknowledgement
    ) -> TopicPublishT: ...

    @abstractmethod
    def _subscribe(self, reading: ReaderOptions) -> SubscriptionT: ...


class BaseSubscription(ABC):
    """An iterator over the messages of a topic."""

    @overload
    def decoded(self, body_type: type[T]) -> AsyncIterator[TopicMessage[T] | Lagged]: ...

    @overload
    def decoded(self, body_type: object) -> AsyncIterator[TopicMessage[Any] | Lagged]: ...

    def decoded(self, body_type: object) -> AsyncIterator[TopicMessage[Any] | Lagged]:
        """Iterate with each body decoded and validated as ``body_type``. A message that does not match is replaced by
        an :class:`InvalidMessage`, which is a `Lagged`. Raises ``TypeError`` for a type that cannot be decoded.
        """
        return DecodedMessages[Any](self, decoder_of(body_type))

    def __aiter__(self) -> Self:
        return self

    @abstractmethod
    async def __anext__(self) -> TopicMessage | Lagged: ...

    @abstractmethod
    async def _reject(self, reason: str) -> None:
        """Fail the receipt of the message in hand, if it was published reliably."""

    async def _skip(self, reason: str) -> None:
        """Do `_reject` for a handler that has decided against its message. A durable name counts that as handled."""
        await self._reject(reason)


def rejection_reason(text: str) -> str:
    """Shorten the text of a handler's failure, since the node remembers those of thousands of messages."""
    return sendable(text, 256) or "the handler failed"


def retrying(handler: Handler, topic: str, delay_s: float) -> Handler:
    """Return a topic's handler that is called again after each failure. A HandlerError gives its message up."""
    import anyio  # a daemon does not load it

    async def handle(message: TopicMessage) -> object:
        failures = 0
        while True:
            try:
                return await handler(message)
            except HandlerError:
                raise
            except Exception:
                failures += 1
                if failures.bit_count() == 1:  # at growing intervals
                    logging.getLogger("dep2p.pubsub").exception(
                        "the topic handler %r failed in attempt %d, and is retried every %g s", topic, failures, delay_s
                    )
            await anyio.sleep(delay_s)

    return handle


async def handle_messages(messages: BaseSubscription, handler: Handler, topic: str, logger: logging.Logger) -> None:
    """Call a topic's handler with one message after the other, until the subscription ends."""
    take = inspect.unwrap(type(messages).__anext__)  # without the span that dep2p.otel gives to a program's own loop
    while True:
        try:
            message: TopicMessage | Lagged = await take(messages)
        except StopAsyncIteration:
            return
        if isinstance(message, HistoryGap):
            logger.warning("the topic handler %r misses a part of the history: %s", topic, one_line(message.reason))
        elif isinstance(message, Lagged):
            if message.count:  # without, the daemon was away, and the log says so
                logger.warning(
                    "the topic handler %r missed %d messages: it is too slow, or they were lost in transit",
                    topic,
                    message.count,
                )
        else:
            try:
                await handler(message)
            except Exception as error:
                text = report_failure(logger, "topic", topic, error)
                give_up = messages._skip if is_deliberate(error) else messages._reject  # pyright: ignore[reportPrivateUsage]
                await give_up(rejection_reason(text))
                if message.wants_answer:
                    with suppress(Dep2pError):  # the author is gone
                        await message.fail(text)
