"""Own publishes: their waits, and their results."""

import logging
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, filterfalse
from typing import Final, Literal, Protocol

import trio

from dep2p.base.arguments import as_bytes
from dep2p.base.limits import Limits
from dep2p.calls.topics import PublishOptions
from dep2p.errors import NoPeersSubscribedError, RateLimitedError
from dep2p.gossipsub.effects import Effect, PublishAccepted
from dep2p.gossipsub.events import Publish
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.gossipsub.missed import PublishLog
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.signing.merkle_batch import BATCH_MAX
from dep2p.node.pubsub.backpressure import Backpressure
from dep2p.node.pubsub.joined_topics import JoinedTopics
from dep2p.node.pubsub.peer_links import PubSubLinks
from dep2p.node.pubsub.rpc_sender import RpcSender
from dep2p.node.pubsub.trace_sink import RouterTrace
from dep2p.topic_types import OnNoPeers, PublishResult
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.pubsub")

_YIELD_BYTES: Final = 262_144
_YIELD_MESSAGES: Final = 64
"""After this many bytes or messages, or after a whole batch, a task that only publishes lets the writers run."""
_RUN_MESSAGE_BYTES: Final = 256
"""What a small message of a run counts towards that, so that the runs of one buffer of a client share a write."""
_QUEUED_OVERHEAD_BYTES: Final = 1_024
"""More than a queue counts for a message besides its topic, headers and data, even if it is sealed."""
_SAY_AGAIN_S: Final = 60.0
_IF_NO_PEERS: Final[dict[str, Literal["error", "queue", "ignore"]]] = {
    "error": "error",
    "queue": "queue",
    "ok": "ignore",
}


def _checked(on_no_peers: OnNoPeers) -> Literal["error", "queue", "ignore"]:
    try:
        return _IF_NO_PEERS[on_no_peers]
    except KeyError, TypeError:
        raise ValueError(f'on_no_peers is {on_no_peers!r}: it must be "error", "queue" or "ok"') from None


class Performer(Protocol):
    """The pub/sub that publishes."""

    joined: JoinedTopics

    def perform(self, effects: list[Effect], now: float) -> None: ...

    def deliver_local(self, message: RpcMessage, origin: object | None) -> int:
        """Give a publish to subscriptions of this node; return their number."""
        ...

    def wake(self) -> None: ...

    def schedule_deadline(self) -> None: ...


class Publishing:
    """Publishes messages of this node."""

    def __init__(
        self,
        performer: Performer,
        router: Router,
        links: PubSubLinks,
        limits: Limits,
        params: GossipParams,
        sender: RpcSender,
        trace: RouterTrace,
    ) -> None:
        self._performer = performer
        self._router = router
        self._links = links
        self._params = params
        self._counters = links.counters
        self._sender = sender
        self._trace = trace
        self._message_share = _YIELD_BYTES // max(_YIELD_MESSAGES, params.sign_batch_max)
        # A run must fit into a queue that is half full.
        half_bytes, overhead = limits.pubsub_out_bytes_max // 2, 4 * params.topic_bytes_max + _QUEUED_OVERHEAD_BYTES
        self._run_bytes_max = min(_YIELD_BYTES, half_bytes // 2)
        shared_max = min(BATCH_MAX, 4 * params.sign_batch_max) if params.sign_batch_max > 1 else 1
        self._run_items_max = max(1, min(shared_max, limits.pubsub_out_items_max // 2, half_bytes // 2 // overhead))
        self.bytes_to_yield: int = _YIELD_BYTES
        """At 0 or below, the task that publishes calls `let_writers_run`. A small message counts as its share."""
        self.log: PublishLog = PublishLog()
        self.backpressure: Backpressure = Backpressure(router, links, sender, limits.pubsub_slow_peer_s)
        self._say_again_s = float("-inf")
        self._quiet_until_s = float("-inf")
        self.published: PublishAccepted | None = None
        """The router's result of the publish that is being performed; the performer sets it."""
        self.dropping: dict[PeerId, None] | None = None
        """While a publish is performed: peers whose queues refused it."""

    async def publish(
        self, topic: str, body: bytes, headers: MessageHeaders, options: PublishOptions, origin: object | None
    ) -> PublishResult:
        """See :meth:`dep2p.node.pubsub.topic.Topic.publish`; the topic need not be joined.

        ``origin``: the handle that publishes, whose own subscriptions do not get it.
        """
        if type(body) is not bytes:
            body = as_bytes(body, "the message")
        if_no_peers = _checked(options.on_no_peers)
        if options.wait and self._links.pressed and not self.backpressure.fits_all(len(body) + headers.size_bytes):
            await self.backpressure.wait_for_space(topic, len(body) + headers.size_bytes)
        while True:
            try:
                result = self._route(Publish(topic, body, 0, if_no_peers, headers), origin)
                break
            except RateLimitedError as error:
                await self._wait_for_rate(error, wait=options.wait)
        if self.bytes_to_yield > 0:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await self.let_writers_run()
        return result

    async def _wait_for_rate(self, error: RateLimitedError, *, wait: bool) -> None:
        if not wait:
            self._counters["publishes_refused_rate"] += 1
            raise error
        self._counters["publishes_delayed_rate"] += 1
        self._say_held_back(trio.current_time())
        await trio.sleep(error.retry_after_ms / 1000)

    async def pace(self, topic: str, gossiped_bytes: int | None, *, wait: bool) -> None:
        """Do the waits of `publish` for a message of the log."""
        if wait and gossiped_bytes is not None and not self.backpressure.fits_all(gossiped_bytes):
            await self.backpressure.wait_for_space(topic, gossiped_bytes)
        while True:
            try:
                return self._router.publisher.take_rate(trio.current_time())
            except RateLimitedError as error:
                await self._wait_for_rate(error, wait=wait)

    def take_seqno(self) -> bytes:
        """Number a message that only the log carries."""
        if (codec := self._links.wire.batch_codec) is not None:
            codec.sign_waiting()  # only consecutive numbers can share a signature in gossip
        return self._router.publisher.seqnos.next()

    def compose(
        self, topic: str, data: bytes, headers: MessageHeaders, is_gossiped: bool
    ) -> tuple[RpcMessage, tuple[PeerId, ...], tuple[PeerId, ...]]:
        """Make a message of the log; return it with the neighbours that gossip sends it to, and those without room."""
        event = Publish(topic, data, 0, "ignore", headers)
        made = self._router.publisher.compose_logged(event, trio.current_time(), is_gossiped=is_gossiped)
        dropped = self._sender.put_message(made.peers, made.message) if made.peers else ()
        return made.message, tuple(filterfalse(dropped.__contains__, made.peers)), dropped

    def publish_now(
        self, topic: str, body: bytes, options: PublishOptions, origin: object | None, headers: MessageHeaders
    ) -> PublishResult:
        """Do `publish` without waiting for any queue. Raises RateLimitedError, with nothing done, at the rate limit."""
        if_no_peers = _checked(options.on_no_peers)
        is_held = if_no_peers == "queue" and self._router.publisher.holds(topic)
        result = None if is_held else self.publish_at_once(topic, body, origin, headers)
        return result or self._route(Publish(topic, body, 0, if_no_peers, headers), origin)

    def report_not_queued(self, topic: str) -> None:
        """Log a `PublishNotQueued`, at most once a minute. The router counts each."""
        if trio.current_time() >= self._quiet_until_s:
            self._quiet_until_s = trio.current_time() + _SAY_AGAIN_S
            logger.warning(
                "publishes to %r are dropped: nobody reads the topic, and the queue of those that wait for a reader is "
                "full. Start a subscriber, or use a queue for messages that must wait",
                topic,
            )

    def _route(self, event: Publish, origin: object | None) -> PublishResult:
        self._performer.wake()
        now = trio.current_time()
        try:
            effects = self._router.handle(event, now)
        except NoPeersSubscribedError:
            joined = self._performer.joined
            if not joined.has_local_readers(event.topic, origin) and not joined.has_viewer(event.topic):
                self._counters["publishes_refused_no_peers"] += 1
                raise
            effects = self._router.handle(Publish(event.topic, event.data, 0, "ignore", event.headers), now)
        self.published = None
        dropping: dict[PeerId, None] = {}
        self.dropping = dropping
        self._performer.perform(effects, now)
        self.dropping = None
        published: PublishAccepted | None = self.published
        assert published is not None  # the router either refuses a publish or performs it
        if published.queued:
            self._performer.schedule_deadline()
        return self._result(published, tuple(dropping), origin)

    def publish_at_once(
        self, topic: str, body: bytes, origin: object | None, headers: MessageHeaders
    ) -> PublishResult | None:
        """Do the usual `publish`, which waits for nothing. Returns None, with nothing done, for others."""
        if self._links.pressed and not self.backpressure.fits_all(len(body) + headers.size_bytes):
            return None
        now = trio.current_time()
        published = self._router.publisher.publish_at_once(topic, body, now, headers)
        if published is None:
            return None
        if self._trace.log is not None:
            self._trace.published(published.message, now)
        return self._result(published, self._sender.put_message(published.peers, published.message), origin)

    def run_end(
        self,
        topics: Sequence[str],
        bodies: Sequence[bytes],
        headers: Sequence[MessageHeaders],
        start: int,
        *,
        by_name: bool,
    ) -> int:
        """Return the end of the messages from ``start`` on that can go together; ``by_name``, only with one topic."""
        end = min(len(topics), start + self._run_items_max)
        if by_name:
            end = next((index for index in range(start, end) if topics[index] != topics[start]), end)
        else:
            end = self._router.publisher.run_end(topics, start, end)
        sizes = [len(body) + each.size_bytes for body, each in zip(bodies[start:end], headers[start:end], strict=True)]
        if sum(sizes) <= self._run_bytes_max:
            return end
        return start + max(1, bisect_right(list(accumulate(sizes)), self._run_bytes_max))

    async def wait_for_run(self, topic: str) -> None:
        """Wait until the queues of a topic's receivers have room for a run."""
        if self._links.pressed:
            await self.backpressure.wait_for_space(topic, None)

    def publish_run(
        self, topics: Sequence[str], data: Sequence[bytes], headers: Sequence[MessageHeaders], *, needs_peers: bool
    ) -> tuple[RpcMessage, ...]:
        """Publish messages up to a `run_end`. Returns none, with nothing done, if they must go one by one."""
        codec, now = self._links.wire.batch_codec, trio.current_time()
        if codec is None:
            return ()
        send = self._router.publisher.publish_all(
            codec.compose_all, topics, data, headers, now, needs_peers=needs_peers
        )
        if send is None:
            return ()
        messages = send.rpc.messages
        for message in () if self._trace.log is None else messages:
            self._trace.published(message, now)
        if send.peers:
            self._sender.send(send)
        self.log.add_all(int.from_bytes(messages[0].seqno), topics)
        self.bytes_to_yield -= max(len(data) * _RUN_MESSAGE_BYTES, sum(map(len, data)))
        return messages

    async def pause_after_run(self, local_messages: int) -> None:
        """Let the writers run when it is time, and give local readers as many turns as single publishes would."""
        self.bytes_to_yield -= local_messages * self._message_share
        for _ in range(1 + -self.bytes_to_yield // _YIELD_BYTES):
            await self.let_writers_run()
        await trio.lowlevel.checkpoint_if_cancelled()

    def _result(self, published: PublishAccepted, dropped: tuple[PeerId, ...], origin: object | None) -> PublishResult:
        message = published.message
        seqno = int.from_bytes(message.seqno)
        self.log.add(seqno, message.topic)
        local = self._performer.deliver_local(message, origin)
        size = len(message.data) if message.batch is None else _YIELD_BYTES
        self.bytes_to_yield -= size if size > self._message_share else self._message_share
        sent_to = tuple(filterfalse(dropped.__contains__, published.peers)) if dropped else published.peers
        return PublishResult(message.id, sent_to, published.queued, dropped, seqno if message.seqno else None, local)

    async def let_writers_run(self) -> None:
        """Give other tasks a turn."""
        self.bytes_to_yield = _YIELD_BYTES
        await trio.lowlevel.cancel_shielded_checkpoint()

    def _say_held_back(self, now: float) -> None:
        """Log once in a while that publishes are held back, for users of a long publish that is slow."""
        if now >= self._say_again_s:
            self._say_again_s = now + _SAY_AGAIN_S
            logger.info(
                "publishes are limited to %g a second: pubsub_publish_per_s in [limits] sets the limit",
                self._params.publish_rate_per_s,
            )
