"""Reliable publishes to topics: critical peers acknowledge straight to the publisher (docs/spec/delivery.md).

The message goes to all subscribers by pub/sub. The publisher also asks each critical peer, over its delivery link, to
report when its app has handled the message. A peer that has not got the message by the ack timeout gets it over that
link.

A member that captures the topic gets the signed message over that link at once, in the order of publishing, and
acknowledges it when it is committed (docs/spec/capture.md).
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import islice
from typing import ClassVar, Final, Protocol
from weakref import WeakValueDictionary

import trio
from msgspec import Struct

from dep2p.api.receipts import needed_of
from dep2p.base.arguments import as_bytes
from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.delivery.quota import OVERHEAD_BYTES
from dep2p.delivery.receipts import Receipt, TopicPublish
from dep2p.delivery.receive_link import STORE_RETRY_S, TopicVerdict
from dep2p.delivery.service import ReliableDelivery, checked_ttl_s
from dep2p.delivery.spare_copies import SpareCopies
from dep2p.errors import (
    AccessDeniedError,
    Dep2pError,
    MessageTooLargeError,
    NoPeersSubscribedError,
    NotCapturedError,
    NotOwnerError,
    ProtocolError,
    PublishRefusedError,
    SealedContentError,
    StoreError,
    StreamClosedError,
)
from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders, message_headers
from dep2p.gossipsub.messages.message_id import realm_id as realm_message_id
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.topic_names import check_topic_length
from dep2p.gossipsub.topic_types import Acknowledgement, PublishResult, WaitFor
from dep2p.protocols.delivery.receiver import ReceiveWindow
from dep2p.protocols.rights.right_set import RightKind, denial_text
from dep2p.protocols.rights.seal_mark import is_sealed
from dep2p.protocols.wire.frame import HEADERS
from dep2p.protocols.wire.headers import HeaderKey, HeaderMap, app_headers, encode_headers
from dep2p.pubsub.service import PubSub
from dep2p.types import PeerId, peer_id_bytes

_ASK: Final = b"\x00"
_DATA: Final = b"\x01"
_SIGNED: Final = b"\x02"
_SIGNED_OVERHEAD_BYTES: Final = 512
"""Bytes that the signature, its proof and a seal add to a message for a capturing member."""
_SEQNO_BYTES: Final = 8
_OWN_HEADERS_BYTES: Final = 32
"""Bytes that TOPIC and SEQNO add to an app's headers, without the topic's name."""
_REMEMBERED_MAX: Final = 16_384
"""Handled messages that are remembered for a later question."""
_ASKED_MAX: Final = 4_096
"""The most pending queries about unhandled messages. The oldest is dropped first, and will be asked again."""


class TopicReceipt(Receipt, eq=False, kw_only=True):
    """A message of a topic, for one critical peer: first a question, then the message itself when that was not
    enough."""

    is_whole: ClassVar[bool] = False
    on_end: Callable[[], None] | None = None

    def watch(self, on_end: Callable[[], None]) -> None:
        """Have a function called at the end. The service reports it only to receipts that are waited for."""
        self.on_end = on_end
        self.waiting: WaitQueue | None = WaitQueue()

    def ended(self) -> None:
        """Wake waiting tasks, and call the function of `watch`."""
        super().ended()
        on_end, self.on_end = self.on_end, None
        if on_end is not None:
            on_end()

    def body_of_try(self) -> bytes:
        """Return the body of this try; its first byte says whether it is the question or the message."""
        return self.body if self.tries > 1 or self.is_restored or self.body[:1] == _SIGNED else _ASK


def _receipt(peer: PeerId, topic: str, head: bytes, body: bytes, ttl_s: float) -> TopicReceipt:
    return TopicReceipt(head, HEADERS, body, trio.current_time(), ttl_s=ttl_s, peer=peer, name=topic, topic=topic)


def _parsed(headers: HeaderMap, body: bytes) -> tuple[str, bytes, MessageHeaders]:
    """Return the topic, seqno and app's headers of a reliable message. Raises ProtocolError."""
    topic, seqno = headers.get(HeaderKey.TOPIC), headers.get(HeaderKey.SEQNO)
    if not isinstance(topic, str) or not isinstance(seqno, bytes) or len(seqno) != _SEQNO_BYTES:
        raise ProtocolError("a topic message lacks its TOPIC and SEQNO")
    if body[:1] not in (_ASK, _DATA, _SIGNED):
        raise ProtocolError("a reliable topic message is neither a request for an acknowledgement nor data")
    try:
        given = message_headers(app_headers(headers))
    except ValueError as error:
        raise ProtocolError(f"a message for a topic with other headers than are allowed: {error}") from None
    return topic, seqno, given


class TopicCaptures(Protocol):
    """The queues that capture a realm's topics (`dep2p.pubsub.capture.service.Captures`)."""

    async def look_up(self) -> None: ...
    def of_topic(self, topic: str) -> tuple[list[PeerId], list[str]]: ...
    def can_fetch(self, peer: PeerId, topic: str, holders: Sequence[PeerId]) -> bool: ...
    def headers(
        self, given: MessageHeaders, topic: str, patterns: Sequence[str], members: Sequence[PeerId]
    ) -> MessageHeaders: ...
    def pack(self, message: RpcMessage, patterns: Sequence[str]) -> bytes: ...
    def unpack(self, packed: bytes) -> RpcMessage: ...
    def captures_here(self, topic: str) -> bool: ...
    async def store(self, author: PeerId, message: RpcMessage) -> None: ...
    async def has_stored(self, topic: str, message_id: bytes) -> bool: ...


class _Receivers(Struct, frozen=True):
    """The receivers of one publish, and which of them may be skipped while they are absent."""

    delivery: ReliableDelivery
    named: Sequence[PeerId]
    """The critical peers that the publisher named."""
    wait_for: WaitFor
    capturing: Sequence[PeerId]
    critical: Sequence[PeerId]

    def is_optional(self, peer: PeerId) -> bool:
        """Whether the message may be given up for this receiver, once it is absent and has used up its share."""
        if peer in self.named:
            return self.wait_for != "all" and self._has_other(peer, self.named)
        return peer not in self.capturing or self._has_other(peer, (*self.capturing, *self.critical))

    def _has_other(self, peer: PeerId, among: Sequence[PeerId]) -> bool:
        others = {other for other in among if other != peer and self.delivery.is_reachable(other)}
        return len(others) >= needed_of(self.wait_for, 1)

    def is_blocked(self, topic: str, size_bytes: int) -> bool:
        """Whether the publish must wait for an absent receiver."""
        return any(
            self.delivery.has_used_share(peer, topic, size_bytes) and not self.is_optional(peer)
            for peer in (*self.named, *self.capturing)
        )


class _Verdicts:
    """The verdict of the first subscription that was done with each recent message.

    They are forgotten a generation at a time, which costs far less than deleting each of them.
    """

    def __init__(self) -> None:
        self._older: dict[bytes, tuple[TopicVerdict, str]] = {}
        self._newer: dict[bytes, tuple[TopicVerdict, str]] = {}

    def add(self, message_ids: Sequence[bytes], verdict: tuple[TopicVerdict, str]) -> None:
        if len(self._newer) >= _REMEMBERED_MAX:
            self._older, self._newer = self._newer, {}
        newer = self._newer
        for message_id in message_ids:
            newer.setdefault(message_id, verdict)

    def of(self, message_id: bytes) -> tuple[TopicVerdict, str] | None:
        return self._older.get(message_id) or self._newer.get(message_id)


class DeliveryTopics:
    """Both ends of reliable publishes, for one realm. Sets itself as `PubSub.reliable` and as the topics of
    `delivery`."""

    def __init__(
        self,
        delivery: ReliableDelivery,
        pubsub: PubSub,
        find_peer: Callable[[str], Awaitable[PeerId]],
        captures: TopicCaptures | None = None,
    ) -> None:
        self._find_peer = find_peer
        self._delivery = delivery
        self._captures = captures
        self._spare = None if captures is None else SpareCopies(delivery, captures.can_fetch)
        self._in_order = trio.Lock()
        """Held from a captured publish until it is in the outbox, so that the outbox keeps the order of seqnos."""
        self._storing = WeakValueDictionary[PeerId, trio.Lock]()
        self._pubsub = pubsub
        self._counters = delivery.counts
        self._rights = delivery.context.gate.rights
        self._verdicts = _Verdicts()
        self._asked: dict[bytes, dict[tuple[PeerId, ReceiveWindow, int], str]] = {}
        """The pending queries about each message, with their topics."""
        pubsub.reliable = self
        self._unread: dict[bytes, None] = {}
        """Messages received by pub/sub that no app has handled or holds; their senders must resend them."""
        pubsub.on_handled = self._on_handled
        pubsub.on_failed = self._on_failed
        pubsub.on_unread = self._on_unread
        pubsub.on_subscribed = lambda topic: delivery.inbound.app_came(("topic", topic))
        delivery.attach_topics(self, TopicReceipt)

    # The publisher

    async def publish(
        self,
        topic: str,
        body: bytes,
        by: Acknowledgement,
        wait: bool,
        *,
        origin: object | None = None,
        headers: Mapping[str, object] | None = None,
    ) -> TopicPublish:
        """See :meth:`dep2p.pubsub.topic.Topic.publish`."""
        critical_peers, wait_for = by.critical_peers, by.wait_for
        if wait_for not in ("all", "any") and (type(wait_for) is not int or wait_for < 1):
            raise ValueError(f'wait_for is {wait_for!r}: it must be "all" or "any", or a number of copies from 1 on')
        ttl_s = 0.0 if by.ttl_s is None else checked_ttl_s(by.ttl_s)
        body = as_bytes(body, "the message")
        check_topic_length(topic, self._pubsub.params.topic_bytes_max)
        named = (
            await self._subscribed(topic, origin)
            if critical_peers is None
            else [await self._find_peer(each) for each in critical_peers]
        )
        if self._captures is not None:
            await self._captures.look_up()
        capturing, patterns = ([], []) if self._captures is None else self._captures.of_topic(topic)
        peers = list(dict.fromkeys([*named, *capturing] if critical_peers is None else named))
        counted = capturing if isinstance(wait_for, int) and critical_peers is None else peers
        if isinstance(wait_for, int) and wait_for > len(counted):
            raise NotCapturedError(
                f"{wait_for} copies of {topic!r} are wanted, but only {len(counted)} members capture it or are named: "
                "run `dep2p queue create --capture` on more members, or ask for fewer"
            )
        if not peers:
            raise NoPeersSubscribedError(
                f"no peer to acknowledge {topic!r}: none is subscribed now. Wait for one, or name critical_peers"
            )
        for peer in peers:
            if self._rights.lacks(peer, RightKind.SUBSCRIBE, topic):
                raise AccessDeniedError(denial_text(f"the critical peer {peer}", RightKind.SUBSCRIBE, topic))
        checked = NO_HEADERS if headers is None else self._pubsub.checked_headers(headers)
        headers_bytes_max = self._delivery.context.limits.headers_bytes_max
        if (
            checked is not NO_HEADERS
            and checked.size_bytes + len(topic.encode()) + _OWN_HEADERS_BYTES > headers_bytes_max
        ):
            raise ValueError(
                f"the headers have {checked.size_bytes} bytes: with the topic's name, the limit is {headers_bytes_max}"
            )
        direct = _DATA + self._delivery.context.gate.sealer.outgoing("topic", topic, body)
        receivers = _Receivers(self._delivery, () if critical_peers is None else peers, wait_for, capturing, counted)
        size = len(direct) + headers_bytes_max + _SIGNED_OVERHEAD_BYTES + OVERHEAD_BYTES

        def is_blocked() -> bool:
            return wait and receivers.is_blocked(topic, size)

        receipts: dict[PeerId, TopicReceipt] = {}
        if self._captures is None or not capturing:
            await self._delivery.wait_while(is_blocked)
            result = await self._pubsub.publish(
                topic, body, wait=wait, on_no_peers="ok", origin=origin, headers=checked
            )
            head = self._published(topic, result, checked)
        else:
            async with self._turn(is_blocked):
                chained = self._captures.headers(checked, topic, patterns, capturing)
                self._check_captured_size(len(body) + chained.size_bytes + len(topic.encode()))
                result, message = await self._pubsub.publish_captured(
                    topic, body, wait=wait, origin=origin, headers=chained
                )
                head, signed = self._published(topic, result, checked), _SIGNED + self._captures.pack(message, patterns)
                receipts = {peer: _receipt(peer, topic, head, signed, ttl_s) for peer in capturing}
                self._watch_copies(list(receipts.values()), receivers, size)
                await self._accept_together(list(receipts.values()), receivers, wait)
        others = {peer: _receipt(peer, topic, head, direct, ttl_s) for peer in peers if peer not in receipts}
        await self._accept_together(list(others.values()), receivers, wait)
        receipts |= others
        return TopicPublish(result, [receipts[peer] for peer in counted], wait_for)

    def _watch_copies(self, receipts: Sequence[TopicReceipt], receivers: _Receivers, size_bytes: int) -> None:
        """Let a publish leave the outbox of absent capturing members, unless its caller waits for all of them."""
        if self._spare is None or len(receipts) < 2:
            return
        review = partial(self._spare.review, receipts, needed_of(receivers.wait_for, 1), receivers.named)
        for each in receipts:
            self._spare.make_room(each.peer, each.topic, size_bytes)
            if receivers.wait_for != "all" or receivers.named:
                each.watch(review)

    @asynccontextmanager
    async def _turn(self, is_blocked: Callable[[], bool]) -> AsyncGenerator[None, None]:
        """Hold `_in_order`, but not while an absent receiver blocks this publish: other topics need the lock too."""
        while True:
            await self._delivery.wait_while(is_blocked)
            async with self._in_order:
                if not is_blocked():
                    yield
                    return

    def _published(self, topic: str, result: PublishResult, headers: MessageHeaders) -> bytes:
        """Note a publish; return the head of its reliable messages."""
        self._pubsub.published.exclude(result.seqno or 0, topic)
        seqno = (result.seqno or 0).to_bytes(_SEQNO_BYTES, "big")
        return encode_headers({HeaderKey.TOPIC: topic, HeaderKey.SEQNO: seqno}, headers)

    def _check_captured_size(self, size: int) -> None:
        most = self._delivery.context.limits.message_bytes_max - _SIGNED_OVERHEAD_BYTES
        if size > most:
            raise MessageTooLargeError(
                f"a reliable publish to a captured topic has {size} bytes with its topic and headers: at most {most} "
                "are allowed"
            )

    async def _accept_together(self, receipts: Sequence[Receipt], receivers: _Receivers, wait: bool) -> None:
        """Put messages into the outbox, in one commit where there is room for all. Raises the first error."""
        errors: list[Dep2pError] = []

        async def accept(receipt: Receipt) -> None:
            try:
                await self._delivery.accept(receipt, wait=wait, is_optional=receivers.is_optional(receipt.peer))
            except Dep2pError as error:
                errors.append(error)

        if len(receipts) == 1:  # saves a task
            await accept(receipts[0])
        elif receipts:
            async with trio.open_nursery() as nursery:
                for receipt in receipts:
                    nursery.start_soon(accept, receipt)
        if errors:
            raise errors[0]

    async def _subscribed(self, topic: str, origin: object | None) -> list[PeerId]:
        """The subscribed peers, and this node when another program of it is subscribed."""
        own = [self._delivery.own_peer] if self._pubsub.has_local_readers(topic, origin) else []
        return [*await self._pubsub.expected_readers(topic), *own]

    # The critical peer

    async def receive(
        self, peer: PeerId, window: ReceiveWindow, number: int, headers: HeaderMap, body: bytes
    ) -> tuple[TopicVerdict, str]:
        topic, seqno, given = _parsed(headers, body)
        if denial := self._rights.denial(peer, RightKind.PUBLISH, topic):
            self._counters["messages_denied"] += 1
            return "rejected", str(denial)
        # The id is made with the authenticated sender: no peer can make another peer's message count as seen.
        message_id = realm_message_id(peer_id_bytes(peer), seqno, topic, b"", b"")
        if self._captures is not None and (body[:1] == _SIGNED or self._captures.captures_here(topic)):
            if body[:1] == _SIGNED and self._pubsub.has_subscription(topic):  # only these include dep2p's own headers
                given = self._captures.unpack(body[1:]).headers
            verdict, body = await self._capture(self._captures, peer, topic, message_id, body)
            if verdict is not None:
                return verdict
        if (known := self._verdicts.of(message_id)) is not None:
            return known
        if not self._pubsub.has_subscription(topic):
            return "unsubscribed", ""
        asked = self._asked.get(message_id)
        if asked is None:
            if len(self._asked) >= _ASKED_MAX:
                del self._asked[next(iter(self._asked))]
                self._counters["topic_questions_forgotten"] += 1
            asked = self._asked[message_id] = {}
        asked[(peer, window, number)] = topic
        self._pubsub.want_confirmation(topic, message_id)
        if message_id in self._unread and body[:1] == _ASK:
            await trio.lowlevel.checkpoint()
            return "absent", ""
        if body[:1] == _DATA and not self._has_come(message_id):
            try:
                payload = await self._checked_payload(peer, topic, body[1:], given)
            except (AccessDeniedError, PublishRefusedError, SealedContentError) as error:
                self._asked.pop(message_id, None)
                is_refused = isinstance(error, PublishRefusedError)
                return "rejected", "a validator of the topic refused it" if is_refused else str(error)
            if not self._has_come(message_id):  # it may have arrived during validation
                number_bytes = int.from_bytes(seqno, "big")
                self._unread.pop(message_id, None)
                self._pubsub.deliver_direct(topic, peer, number_bytes, message_id, payload, given)
                self._counters["topic_messages_delivered_direct"] += 1
        else:
            await trio.lowlevel.checkpoint()
        if (known := self._verdicts.of(message_id)) is not None:
            return known
        return ("here" if self._has_come(message_id) else "absent"), ""

    async def _capture(
        self, captures: TopicCaptures, peer: PeerId, topic: str, message_id: bytes, body: bytes
    ) -> tuple[tuple[TopicVerdict, str] | None, bytes]:
        """Commit a message to this node's capturing queues. Return the verdict, or None if programs here must handle
        it, too; and the body for those."""
        refusal = ""
        if body[:1] == _SIGNED:
            message = captures.unpack(body[1:])
            if (message.id, message.topic) != (message_id, topic):
                raise ProtocolError("a message for a capturing queue does not match the one that its sender specified")
            body = _DATA + message.data
            if not captures.captures_here(topic):
                refusal = "no queue there captures the topic now"
            else:
                try:
                    if topic in self._pubsub.validators.by_topic:
                        await self._checked_payload(peer, topic, message.data, message.headers)
                    await self._store(captures, peer, message)
                except (StreamClosedError, NotOwnerError):  # this node stops: its next run gets the message
                    return ("absent", ""), body
                except Dep2pError as error:
                    return ("rejected", f"it was not captured: {error}"), body
        elif not await captures.has_stored(topic, message_id):
            # The author runs dep2p 0.2 or has not heard of the queue yet, so only pub/sub brings its signature.
            if body[:1] == _ASK:
                return ("absent", ""), body
            refusal = "the capturing queue missed it, and its author did not know of that queue"
        if self._pubsub.has_subscription(topic):
            return None, body
        return ("rejected" if refusal else "handled", refusal), body

    async def _store(self, captures: TopicCaptures, peer: PeerId, message: RpcMessage) -> None:
        """Commit a message, and retry while the store is full or failing. Its author keeps it meanwhile."""
        lock = self._storing.setdefault(peer, trio.Lock())
        async with lock:  # the author's next link must not overtake it
            while True:
                try:
                    return await captures.store(peer, message)
                except StoreError as error:
                    if error.is_about_batch or isinstance(error, NotOwnerError):
                        raise
                    if self._delivery.context.is_draining:
                        raise StreamClosedError("this node is stopping") from error
                await trio.sleep(STORE_RETRY_S)

    async def _checked_payload(self, peer: PeerId, topic: str, payload: bytes, headers: MessageHeaders) -> bytes:
        """Open and validate a payload. Raises AccessDeniedError, PublishRefusedError, SealedContentError."""
        if is_sealed(payload):
            payload = await self._delivery.context.open_sealed("topic", topic, payload)
        await self._pubsub.validators.judge_own(topic, payload, peer, headers)
        if denial := self._rights.denial(peer, RightKind.PUBLISH, topic):  # it may have lost the right meanwhile
            raise denial
        return payload

    def _has_come(self, message_id: bytes) -> bool:
        """Whether the message arrived by pub/sub while an app was reading its topic."""
        return self._pubsub.has_seen(message_id) and message_id not in self._unread

    def _on_unread(self, message_id: bytes) -> None:
        if len(self._unread) >= _REMEMBERED_MAX:
            for old in list(islice(self._unread, _REMEMBERED_MAX // 16)):
                del self._unread[old]
        self._unread[message_id] = None
        if self._asked:
            for (peer, window, number), topic in self._asked.get(message_id, {}).items():
                self._delivery.inbound.topic_reader_left(peer, window, number, topic)
                if self._pubsub.has_subscription(topic):
                    self._delivery.inbound.app_came(("topic", topic))

    def _on_failed(self, message_id: bytes, reason: str) -> None:
        for peer, window, number in self._asked.pop(message_id, ()):
            self._counters["messages_rejected"] += 1
            self._delivery.inbound.topic_rejected(peer, window, number, reason)
        self._verdicts.add((message_id,), ("rejected", reason))

    def _on_handled(self, message_ids: Sequence[bytes]) -> None:
        self._verdicts.add(message_ids, ("handled", ""))
        for message_id in message_ids if self._asked else ():
            for peer, window, number in self._asked.pop(message_id, ()):
                self._delivery.inbound.topic_handled(peer, window, number)
