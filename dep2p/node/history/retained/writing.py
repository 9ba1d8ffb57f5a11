"""Publishes a value: asks keepers for its stamp and for room, publishes it live, and has them commit it."""

import math
import statistics
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

import trio
from cachetools import FIFOCache

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.seams import time
from dep2p.base.topic_patterns import has_wildcard
from dep2p.errors import Dep2pError, MessageTooLargeError, QueueFullError, StoreError
from dep2p.errors.outside_text import one_line
from dep2p.errors.size_advice import raise_node_limit
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader, stamped_headers
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.topic_names import check_topic_length
from dep2p.node.history.capture.envelope import envelope_of
from dep2p.node.history.retained.checks import stamp_max, wall_ms
from dep2p.node.history.retained.keepers import Keepers
from dep2p.node.history.retained.table import KeptValue, stored_size
from dep2p.node.history.retained.value_copy import ValueCopy
from dep2p.node.history.retained.write_batches import WriteBatches
from dep2p.protocols.capture.retained_wire import PrepareValue, PutValues, ValuePrepared, ValuesPut
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId

type SendLive[Result] = Callable[[MessageHeaders], Awaitable[Result]]

_RETRY_S: Final = 15.0
_PAUSE_S: Final = 1.0
_OVERHEAD_BYTES: Final = 2_048
"""Room in a request for a value's signature, proof and seal, and for dep2p's own headers."""


class ValueWrite[Result]:
    """One retained publish. Raises ``ValueError``, AccessDeniedError, MessageTooLargeError."""

    def __init__(
        self,
        keepers: Keepers,
        topic: str,
        body: bytes,
        headers: MessageHeaders,
        expiry_s: float | None,
        send: SendLive[Result],
    ) -> None:
        check_topic_length(topic, keepers.pubsub.params.topic_bytes_max)
        if has_wildcard(topic):
            raise ValueError(f"{topic[:80]!r} is a pattern, not a topic: only subscriptions have patterns")
        if denial := keepers.membership.rights.own_denial(RightKind.PUBLISH, topic):
            raise denial
        size, most = stored_size(topic, body, headers), keepers.limits.message_bytes_max - _OVERHEAD_BYTES
        if size > most:
            raise MessageTooLargeError(
                f"a retained value has {size} bytes with its topic and headers: at most {most} are allowed. "
                f"{raise_node_limit(size)}"
            )
        self._keepers = keepers
        self._headers = headers
        self._own = dict(headers.own)
        if not body:  # a keeper may lack the key to see that a sealed body is empty
            self._own[OwnHeader.EXPIRY_MS] = 0
        elif expiry_s is not None:
            self._own[OwnHeader.EXPIRY_MS] = math.ceil(expiry_s * 1_000)
        self._request = PrepareValue(topic, stored_size(topic, body, self._stamped(stamp_max())) if body else 0)
        self._send = send
        self.unconfirmed: tuple[RpcMessage, float] | None = None
        """The message and its time, while subscribers may have it and no keeper has answered."""

    def _stamped(self, stamp: int) -> MessageHeaders:
        return stamped_headers(self._headers, self._own, stamp)

    async def to_copy(self, copy: ValueCopy) -> Result:
        """Set the value in this node's copy. Raises QueueFullError."""
        own = self._keepers.own
        result, message = await self._publish({own: copy.prepare(self._request)})
        self._keepers.pubsub.complete(message)
        copy.store(KeptValue.of(message, envelope_of(message), wall_ms()), own, message, is_live=True)
        return result

    async def to_keepers(self, batches: WriteBatches) -> Result:
        """Have the best keepers commit the value. Raises PeerNotFoundError, QueueFullError, StoreError."""
        prepared, ticks = await batches.prepare(self._request)
        result, message = await self._publish(prepared, next(ticks))
        self.unconfirmed = message, trio.current_time()
        peers = tuple([peer for peer, each in prepared.items() if not each.refusal])
        replies, errors = await batches.put(message, peers)
        if not replies:
            why = one_line(str(errors[0]))
            raise StoreError(f"the message was published, but no keeper confirmed it as a value ({why}): publish again")
        self.unconfirmed = None
        self._require_room(replies, "the message was published, but not retained")
        return result

    def _require_room(self, replies: Mapping[PeerId, ValuePrepared | ValuesPut], outcome: str) -> None:
        if all(each.refusal for each in replies.values()):
            peer, reply = next(iter(replies.items()))
            raise QueueFullError(
                f"{outcome}: {peer} keeps at most {one_line(reply.refusal)}. Raise that limit on the keepers, or "
                "remove values with `dep2p publish TOPIC '' --retain`"
            )

    async def _publish(self, prepared: Mapping[PeerId, ValuePrepared], tick_us: int = 0) -> tuple[Result, RpcMessage]:
        self._require_room(prepared, "nothing was published")
        # Of three clocks, one wrong one is outvoted. Of two, the best keeper's counts, as it does for other authors.
        clocks = [each.now_us for each in prepared.values()]
        clocks += [] if self._keepers.own in prepared else [int(time.time() * 1e6)]
        now_us = statistics.median_low(clocks) if len(clocks) > 2 else clocks[0]
        stamp = min(max(now_us + tick_us, *(each.stamp + 1 for each in prepared.values())), stamp_max())
        retaining = self._keepers.pubsub.retaining
        while stamp in retaining:
            stamp += 1
        signed = retaining[stamp] = list[RpcMessage]()
        try:
            return await self._send(self._stamped(stamp)), signed[0]
        finally:
            del retaining[stamp]


class UnconfirmedValues:
    """Offers keepers the values whose publishes failed halfway. Watchers may have them, and must agree."""

    def __init__(self, keepers: Keepers, items_max: int) -> None:
        self._keepers = keepers
        self._by_topic = FIFOCache[str, tuple[RpcMessage, float]](items_max)
        self._is_running = False

    def add(self, message: RpcMessage, published_s: float, nursery: trio.Nursery) -> None:
        """Retry in the background. The value keeps its stamp, so it replaces no later one."""
        known = self._by_topic.get(message.topic)
        if known is None or known[1] <= published_s:
            self._by_topic[message.topic] = message, published_s
        if not self._is_running:
            self._is_running = True
            nursery.start_soon(run_contained, self._retry, "the retry of retained values")

    async def _retry(self) -> None:
        keepers = self._keepers
        try:
            while self._by_topic:
                with trio.move_on_after(_RETRY_S):
                    await keepers.changed.wait()
                await trio.sleep(_PAUSE_S)
                for topic, (message, published_s) in list(self._by_topic.items()):
                    keepers.pubsub.complete(message)
                    row = round((trio.current_time() - published_s) * 1_000), envelope_of(message), message.data
                    with suppress(Dep2pError):
                        if not keepers.membership.rights.own_denial(RightKind.PUBLISH, topic):
                            await keepers.ask_best(topic, PutValues([row]), ValuesPut)
                        if topic in self._by_topic and self._by_topic[topic][0] is message:
                            del self._by_topic[topic]
        finally:
            self._is_running = False
