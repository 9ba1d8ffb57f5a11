"""Restarts the timeouts of jobs that wait for a link which moves.

A consumer counts a job's time from its arrival. A thin link would otherwise carry each job again and again, until it is
a dead letter.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from dep2p.errors import Dep2pError
from dep2p.host.interface import ByteStream
from dep2p.node.queues.broker.local_consumer import LocalConsumer
from dep2p.node.queues.types import MessageDelivery
from dep2p.protocols.queues.admin import ChangeInvisible, ReceivedMessages, ReceiveMessages
from dep2p.protocols.queues.wire.frames import Delivered

_RENEWAL_S: Final = 1.0


class LeavingDeliveries:
    """Deliveries to a subscription whose frames have not all left."""

    __slots__ = ("_deliveries", "consumer", "end_bytes", "frames")

    def __init__(self, consumer: LocalConsumer, deliveries: list[MessageDelivery]) -> None:
        self.consumer: LocalConsumer = consumer
        self.frames: list[tuple[int, list[Delivered]]] = []
        """The frames that are queued, each with the position in the stream behind it."""
        self.end_bytes: float = math.inf
        """That position of the last frame, once all are queued."""
        self._deliveries = deliveries

    async def renew(self, sent_bytes: int) -> None:
        """Restart the timeouts of the deliveries that are not among the first ``sent_bytes`` of the stream."""
        left = {(each.partition, each.seq) for end, batch in self.frames if end <= sent_bytes for each in batch}
        self.consumer.renew([key for each in self._deliveries if (key := (each.partition, each.seq)) not in left])


class LeavingAnswer:
    """The answer to a receive, while it has not left."""

    def __init__(
        self, request: ReceiveMessages, reply: ReceivedMessages, ask: Callable[[ChangeInvisible], Awaitable[object]]
    ) -> None:
        self.end_bytes: float = math.inf
        """The position in the stream behind its frame, once that is queued."""
        self._ask = ask
        self._request = request
        self._handles = [each.handle for each in reply.messages]

    async def renew(self, sent_bytes: int) -> None:
        """Restart the invisible duration of its messages, unless it is among the first ``sent_bytes`` of the stream."""
        asked = self._request
        for handle in self._handles if sent_bytes < self.end_bytes else ():
            with suppress(Dep2pError):  # the receive was given up, or its channel is gone
                await self._ask(
                    ChangeInvisible(
                        queue=asked.queue, channel=asked.channel, handle=handle, invisible_s=asked.invisible_s
                    )
                )


class LeavingJobs:
    """The jobs that wait for one stream."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._leaving = deque[LeavingDeliveries | LeavingAnswer]()
        self._is_renewing = False

    def add(
        self, leaving: LeavingDeliveries | LeavingAnswer, start: Callable[[Callable[[], Awaitable[None]]], None]
    ) -> None:
        """Renew these jobs until the stream has passed their ``end_bytes``, which the caller must set.

        ``start`` runs a function for as long as the stream is served. Keeping it would make a cycle with its link.
        """
        self._forget_left()
        self._leaving.append(leaving)
        if not self._is_renewing:
            self._is_renewing = True
            start(self._renew)

    def _forget_left(self) -> None:
        while self._leaving and self._leaving[0].end_bytes <= self._stream.sent_bytes:
            self._leaving.popleft()

    async def _renew(self) -> None:
        while self._leaving:
            sent_bytes = self._stream.sent_bytes
            await trio.sleep(_RENEWAL_S)
            self._forget_left()
            if self._stream.sent_bytes != sent_bytes:
                for each in list(self._leaving):
                    await each.renew(self._stream.sent_bytes)
        self._is_renewing = False
