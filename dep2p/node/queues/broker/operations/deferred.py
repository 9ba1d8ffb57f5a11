"""Lists, cancels and reschedules the deferred messages of this node's queues, and cancels those that are ready.

A channel knows only the deferred messages that it has read, so these operations read the log.
"""

from typing import Final

from msgspec.structs import replace

from dep2p.errors import (
    ChannelNotFoundError,
    NotOwnerError,
    QueueMessageNotFoundError,
    StoreError,
    StoreUnknownError,
)
from dep2p.node.queues.broker.inspector import QueueInspector, StoredMessage, due_us_in, is_held, stored_message
from dep2p.node.queues.broker.interfaces import EngineCore
from dep2p.protocols.queues.admin import ANSWER_BYTES, MessageCount
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.names import message_id, parse_message_id
from dep2p.protocols.queues.operations.deferred import (
    CancelDeferred,
    CancelledMessages,
    ListDeferred,
    RescheduleDeferred,
)
from dep2p.protocols.queues.partition_log import PartitionLog
from dep2p.protocols.queues.queue import Queue

_PAGE_ITEMS: Final = 512
_PAGES_MAX: Final = 64
"""Pages of the log that one request reads."""


class DeferredMessages:
    """The deferred messages of one loaded queue, in one channel or in all. Raises ChannelNotFoundError."""

    def __init__(self, engine: EngineCore, inspector: QueueInspector, queue: Queue, channel: str | None) -> None:
        self._engine = engine
        self._inspector = inspector
        self._queue = queue
        self._channel = None if channel is None else queue.channel(channel)

    async def page(self, request: ListDeferred) -> tuple[list[StoredMessage], str]:
        """Return messages, and the id behind which there may be more. Raises ``ValueError`` for a malformed id."""
        partition, after = self._point(request.after) if request.after else (0, 0)
        found: list[StoredMessage] = []
        size = pages = 0
        for log in [each for each in self._queue.logs.values() if each.id >= partition]:
            seq = after if log.id == partition else log.trimmed
            while seq < log.visible:
                seq = (log.kept.around(seq + 1) or (0, seq))[1]
                messages = await self._inspector.page(log, seq + 1, _PAGE_ITEMS, 1 << 20)
                if not messages:
                    break
                for message in messages:
                    seq = message.seq
                    if times := self._deferrals(log, message):
                        first = min(times, key=times.__getitem__)
                        found.append(stored_message(log.id, message, first)._replace(due_us=times[first]))
                        size += len(message.body) + len(message.attributes)
                    if len(found) >= request.count or size >= ANSWER_BYTES:
                        return found, message_id(log.id, seq)
                pages += 1
                if pages >= _PAGES_MAX:
                    return found, message_id(log.id, seq)
        return found, ""

    async def change(self, request: CancelDeferred | RescheduleDeferred) -> MessageCount:
        """Cancel or reschedule. Like a consumer's result it holds at once, since the message may become due during the
        commit. Raises QueueMessageNotFoundError, ``ValueError``, and StoreUnknownError when it is not durable yet."""
        queue = self._queue
        delay_s = request.delay_s if isinstance(request, RescheduleDeferred) else None
        if delay_s is not None and delay_s > queue.options.defer_max_s:
            raise ValueError(f"a delay of {delay_s:g} s: the queue allows {queue.options.defer_max_s:g} (defer_max_s)")
        if delay_s is not None and not queue.channels:
            raise ChannelNotFoundError(
                f"the queue {queue.name!r} has no channel that could store a new delivery time: start its consumer "
                "first, or cancel the message and publish it again"
            )
        has_filter = any(each.filter for each in queue.channels.values())  # which may read the body
        found: list[tuple[PartitionLog, QueuedMessage]] = []
        for partition, seq in dict.fromkeys(map(self._point, request.ids)):
            if (log := queue.logs.get(partition)) is not None:
                page = await self._inspector.page(log, seq, 1, 1)
                found += [(log, each if has_filter else replace(each, body=b"")) for each in page if each.seq == seq]
        if delay_s and any(0 < each.expires_us <= self._engine.wall_us() + delay_s * 1e6 for _, each in found):
            raise queue.beyond_ttl(delay_s)
        queue.require_unfrozen()
        if isinstance(request, CancelDeferred) and request.ready:
            done = self._cancel_waiting([] if queue.is_deleted else found)
        elif count := 0 if queue.is_deleted else sum([self._change(log, message, delay_s) for log, message in found]):
            done = CancelledMessages(messages=count)
        else:
            raise QueueMessageNotFoundError(
                f"none of these messages is deferred in {queue.name!r} now: see `dep2p queue deferred ls`"
                + (", or add --ready for those that are due" if delay_s is None else "")
            )
        try:
            await self._engine.flush()
        except NotOwnerError:
            raise
        except StoreError as error:
            raise StoreUnknownError(
                f"the change is in effect, and will be written when the store works again: {error}"
            ) from error
        return done if delay_s is None else MessageCount(messages=done.messages)

    def _change(self, log: PartitionLog, message: QueuedMessage, delay_s: float | None) -> bool:
        engine, queue = self._engine, self._queue
        engine.registry.at(engine.wall_us())
        times = self._deferrals(log, message)
        for channel in filter(None, times):
            channel.reschedule(log.id, message, delay_s, engine.now())
        if times and delay_s is None and self._channel is None and message.due_us > engine.wall_us():
            # Otherwise a new channel or a seek would deliver it.
            if all(due_us_in(each, log.id, message) is None for each in queue.channels.values()):
                queue.withdraw(log, message.seq)
        return bool(times)

    def _cancel_waiting(self, found: list[tuple[PartitionLog, QueuedMessage]]) -> CancelledMessages:
        """Drop messages from the channels in which they wait, due or not."""
        queue, count = self._queue, 0
        self._engine.registry.at(self._engine.wall_us())
        chosen = [each for each in queue.channels.values() if self._channel in (None, each)]
        held: list[str] = []
        for log, message in found:
            if log.is_gone(message.seq) or message.seq in log.kept:
                continue
            unfinished = [each for each in chosen if due_us_in(each, log.id, message) is not None]
            waiting = [each for each in unfinished if not _may_be_held(each, log.id, message.seq)]
            if len(waiting) < len(unfinished):
                held.append(message_id(log.id, message.seq))
            for channel in waiting:
                channel.reschedule(log.id, message, None, self._engine.now())
                channel.wake()  # it may have kept a barrier closed
            # Otherwise a new channel or a seek would deliver it. What a channel has got, or a capture, is history.
            is_new = len(waiting) == len(chosen) or (bool(waiting) and message.due_us > self._engine.wall_us())
            is_withdrawn = is_new and len(waiting) == len(unfinished) and not (self._channel or log.is_capture)
            if is_withdrawn:
                queue.withdraw(log, message.seq)
            count += bool(waiting or is_withdrawn)
        return CancelledMessages(messages=count, held=tuple(held))

    def _deferrals(self, log: PartitionLog, message: QueuedMessage) -> dict[Channel | None, int]:
        """Return the due time by channel, if it is in the future. None stands for the first channel to be created."""
        times: dict[Channel | None, int | None] = {
            each: due_us_in(each, log.id, message)
            for each in self._queue.channels.values()
            if self._channel in (None, each)
        }
        if not self._queue.channels and not log.is_gone(message.seq):
            times[None] = message.due_us
        return {each: due_us for each, due_us in times.items() if due_us and due_us > self._engine.wall_us()}

    def _point(self, text: str) -> tuple[int, int]:
        partition, seq = parse_message_id(text)
        return (self._queue.partition_ids[0] if self._queue.serves is not None and not partition else partition), seq


def _may_be_held(channel: Channel, partition: int, seq: int) -> bool:
    """Whether a consumer has an unfinished message. A FIFO worker goes on under its lease while the broker restarts."""
    if is_held(channel, partition, seq):
        return True
    if not (isinstance(channel, ExclusiveChannel) and channel.has_absent_holder):
        return False
    position = channel.position(partition)
    state = position.states.get(seq)
    return seq <= position.cursor.delivered_up_to if state is None else state.attempts > 0 and not state.due_us
