"""Seals the payloads of a realm's queues at the publisher's node, and opens them at the consumer's."""

import logging
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.base.token_bucket import TokenBucket
from dep2p.errors import QueueAccessError, SealedContentError
from dep2p.node.queues.types import MessageDelivery
from dep2p.protocols.queues.admin import (
    AdminReply,
    AdminRequest,
    BrowsedMessage,
    DeadLetterPage,
    ExportPage,
    MessageList,
    ReceivedMessage,
    ReceivedMessages,
)
from dep2p.protocols.queues.attributes import CAPTURED_HEADER, JOB_MARK, NO_ATTRIBUTES, Attributes, readable_attributes
from dep2p.protocols.queues.columns import opened_columns
from dep2p.protocols.queues.operations.batches import BatchPage, EndedJob
from dep2p.protocols.queues.operations.offsets import MessageColumns
from dep2p.protocols.queues.operations.schedules import ScheduleInfo, ScheduleList, SetSchedule
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle, WireMessage
from dep2p.protocols.rights.seal_mark import MARK, MARK_BYTES, is_sealed
from dep2p.protocols.rights.sealing import Sealer

logger: logging.Logger = logging.getLogger("dep2p.queues")

_KEY_WAIT_MS: Final = 3_000
"""The delay of a message whose key this node lacks: the key may be on its way, or another consumer may have it."""
_LINES_PER_S: Final = 1 / 60


class QueueSealing:
    """The sealed payloads of one realm's queues. An app never gets one as a message to work on."""

    def __init__(self, sealer: Sealer, counters: Counter[str]) -> None:
        self._sealer = sealer
        self._counters = counters
        self._lines = TokenBucket(_LINES_PER_S, burst=8)
        self._with_sealed_jobs: set[str] = set()
        """The queues from which this node has opened a job."""

    def outgoing(self, queue: str, messages: Sequence[WireMessage]) -> Sequence[WireMessage]:
        """Return messages as they go to the broker. Raises SealedContentError."""
        sealer = self._sealer
        if not sealer.has_rules or sealer.audience_of("queue", queue) is None:
            for each in messages:
                if each.body[:MARK_BYTES] == MARK:
                    break
            else:
                return messages
        return [replace(each, body=sealer.outgoing("queue", queue, each.body)) for each in messages]

    def outgoing_request[R: AdminReply](self, request: AdminRequest[R]) -> AdminRequest[R]:
        """Return a request as it goes to the broker: that of a schedule has a payload. Raises SealedContentError."""
        seen: object = request
        if isinstance(seen, SetSchedule):
            return replace(request, body=self._sealer.outgoing("queue", seen.queue, seen.body))
        return request

    def outgoing_result(self, queue: str, result: DeliveryResult) -> DeliveryResult:
        """Return a job's result as it goes to the broker: sealed like a body, or else without its value."""
        if result.value is None:
            return result
        try:
            body = self._sealer.outgoing("queue", queue, result.value.body)
        except SealedContentError as error:
            return replace(result, value=None, reason=f"its result cannot be sealed: {error}")
        if queue in self._with_sealed_jobs and not is_sealed(body):
            reason = "its result was withheld, since the job was sealed: add the queue to [sealed] at the worker's node"
            return replace(result, value=None, reason=reason)
        return replace(result, value=replace(result.value, body=body))

    def require_sealed(self, queue: str, messages: Sequence[WireMessage]) -> None:
        """Raises QueueAccessError for a member's plain payload in a queue that this broker's rules call sealed."""
        if not self._sealer.has_rules:
            return
        if self._sealer.audience_of("queue", queue) is not None and not all(is_sealed(each.body) for each in messages):
            raise QueueAccessError(
                f"the queue {queue!r} accepts only sealed payloads: add it to [sealed] queues at the publisher's node"
            )

    def open_deliveries(
        self, queue: str, deliveries: list[MessageDelivery]
    ) -> tuple[list[MessageDelivery], list[DeliveryResult]]:
        """Return the deliveries for the app, and the results of those that this node cannot open."""
        opened: list[MessageDelivery] = []
        results: list[DeliveryResult] = []
        for each in deliveries:
            if each.body[:MARK_BYTES] != MARK:
                opened.append(each)
                continue
            if JOB_MARK in each.attributes:
                self._with_sealed_jobs.add(queue)
            try:
                body = self._open(queue, readable_attributes(each.attributes), each.body)
                opened.append(replace(each, body=body, was_sealed=True))
            except SealedContentError as error:
                self._not_opened(queue, error)
                kind, delay_ms = (
                    (Settle.REQUEUE, _KEY_WAIT_MS) if self._sealer.lacks_key(each.body) else (Settle.REJECT, 0)
                )
                results.append(DeliveryResult(kind, each.partition, each.seq, delay_ms, str(error)))
        return opened, results

    def open_reply[Reply: AdminReply](self, queue: str, reply: Reply) -> Reply:
        """Return an administrative reply with its payloads opened."""
        seen: object = reply
        if isinstance(seen, ReceivedMessages):
            return replace(reply, messages=self._received(queue, seen.messages))
        if isinstance(seen, MessageList | ExportPage):
            return replace(reply, messages=tuple(self._browsed(queue, each) for each in seen.messages))
        if isinstance(seen, MessageColumns) and MARK in seen.bodies:
            page = opened_columns(seen, partial(self._open, queue))
            return replace(reply, bodies=page.bodies, body_bounds=page.body_bounds, sealed=page.sealed)
        if isinstance(seen, DeadLetterPage):
            return replace(reply, dead_letters=tuple(self._browsed(queue, each) for each in seen.dead_letters))
        if isinstance(seen, BatchPage):
            outcomes = [self._outcome(queue, each) if is_sealed(each.value) else each for each in seen.outcomes]
            return replace(reply, outcomes=tuple(outcomes))
        if isinstance(seen, ScheduleList):
            return replace(reply, schedules=tuple(self._browsed(queue, each) for each in seen.schedules))
        if isinstance(seen, ScheduleInfo):
            return replace(reply, body=self._browsed(queue, seen).body)
        return reply

    def _outcome(self, queue: str, job: EndedJob) -> EndedJob:
        """Open a result. Raises SealedContentError while its key is missing, so that the result is not given up."""
        try:
            return replace(job, value=self._sealer.open("queue", queue, job.value))
        except SealedContentError as error:
            if self._sealer.lacks_key(job.value):
                raise
            return EndedJob(job.index, "no_result", error=f"its result cannot be opened: {error}")

    def _received(self, queue: str, messages: Sequence[ReceivedMessage]) -> tuple[ReceivedMessage, ...]:
        """Skip messages that this node cannot decrypt. The broker redelivers them after their timeout."""
        opened: list[ReceivedMessage] = []
        for each in messages:
            try:
                opened.append(replace(each, body=self._open(queue, each, each.body)) if is_sealed(each.body) else each)
            except SealedContentError as error:
                self._not_opened(queue, error)
        return tuple(opened)

    def _browsed[Browsed: BrowsedMessage | ScheduleInfo](self, queue: str, message: Browsed) -> Browsed:
        """Decrypt a message; one that this node cannot decrypt is returned as stored."""
        if not is_sealed(message.body):
            return message
        try:
            attributes = NO_ATTRIBUTES if isinstance(message, ScheduleInfo) else message
            return replace(message, body=self._open(queue, attributes, message.body))
        except SealedContentError:
            return message

    def _open(self, queue: str, of: Attributes | BrowsedMessage | ReceivedMessage, body: bytes) -> bytes:
        """A captured message was sealed for its topic."""
        if CAPTURED_HEADER in of.headers:
            return self._sealer.open("topic", of.key, body)
        return self._sealer.open("queue", queue, body)

    def _not_opened(self, queue: str, error: SealedContentError) -> None:
        self._counters["messages_not_opened"] += 1
        if not self._lines.take(trio.current_time()):
            logger.warning("a message of the queue %r failed: %s; counted as queues_messages_not_opened", queue, error)
