"""A node's producer: publishes the batches of `dep2p.calls.queues.producer` at its brokers."""

import logging
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import trio

from dep2p.calls.queues.producer import BaseProducer, messages_of
from dep2p.node.queues.public.broker import QueueBroker
from dep2p.node.queues.public.trio_library import TRIO
from dep2p.protocols.queues.admin import DescribeQueue, DescribeRoute, QueueInfo, QueueRoute
from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.clients.producer import Dispatch, ProducerEffect, send_failure_of
from dep2p.protocols.queues.clients.settings import ProducerSettings
from dep2p.protocols.queues.names import message_id
from dep2p.protocols.queues.options import MessageOptions
from dep2p.protocols.queues.wire.frames import WireMessage

_RETRY_AFTER_S: Final = 0.05
"""The pause when a busy broker gives no retry time; the same as a broker's own default (docs/spec/queue.md)."""
_FOR_EVER_S: Final = 1e9
"""The timeout of a strict message's attempt. The link resends it with the same numbers, so it is not stored twice."""


class Producer(BaseProducer):
    """A producer that retries, created by ``queue.producer(…)``. It runs until its ``async with`` block ends."""

    _logger = logging.getLogger("dep2p.queues")
    flow_kind = "producer"
    handovers = None

    def __init__(self, brokers: Sequence[QueueBroker], queue: str, settings: ProducerSettings) -> None:
        super().__init__(TRIO, len(brokers), queue, settings)
        self._brokers = brokers

    def _started(self) -> None:
        if (flows := self._brokers[0].flows) is not None:
            flows.add(self)

    def _message(self, body: bytes, options: MessageOptions) -> tuple[object, int]:
        attributes = encode_options(**options) if options else b""
        return WireMessage(attributes, body), len(body) + len(attributes)

    async def _describe(self, index: int) -> QueueInfo:
        return await self._brokers[index].ask(DescribeQueue(queue=self.queue))

    async def _route(self, index: int) -> QueueRoute:
        return await self._brokers[index].ask(DescribeRoute(queue=self.queue, brief=True))

    async def _publish(self, dispatch: Dispatch, stays: bool) -> tuple[Sequence[str], Collection[str]]:
        broker, timeout_s = self._brokers[dispatch.candidate], _FOR_EVER_S if stays else self.settings.send_timeout_s
        ids = [
            message_id(*point)
            for point in await broker.publish_batch(self.queue, messages_of(dispatch.sends), timeout_s)
        ]
        keyed = [(send.key, each) for send, each in zip(dispatch.sends, ids, strict=True) if send.key]
        return ids, {each for key, each in keyed if broker.is_off_partition(self.queue, key, each)}

    def _failed(self, dispatch: Dispatch, error: Exception) -> Iterable[ProducerEffect]:
        failure = send_failure_of(error)
        return self._core.failed(dispatch, failure, trio.current_time(), error=error, retry_after_s=_RETRY_AFTER_S)
