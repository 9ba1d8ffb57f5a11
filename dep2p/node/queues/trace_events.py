"""Events of durable queues, made where they are kept. The core calls these only while a trace is on."""

import hashlib
import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final
from weakref import WeakKeyDictionary

import trio

from dep2p.node.queues.worker_slots import WorkerSlots
from dep2p.node.tracing.event_log import TraceLog
from dep2p.protocols.queues.consumer import ChannelConsumer, HeldMessage
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.ordering.key_queues import key_of
from dep2p.protocols.queues.records import Run
from dep2p.protocols.queues.trace_hooks import TracedChannel, TracedQueue
from dep2p.traces import schema
from dep2p.traces.schema import SCHEMA_VERSION as V
from dep2p.types import PeerId

_ID: Final = struct.Struct(">QQ")
_BROKER_BYTES: Final = 6


def queue_message_id(broker: PeerId, partition: int, seq: int) -> bytes:
    """Return the id of a queue's message in traces: 22 bytes, unique over all brokers."""
    return _broker(broker) + _ID.pack(partition, seq)


@lru_cache(maxsize=64)
def _broker(broker: PeerId) -> bytes:
    return hashlib.blake2b(broker.encode(), digest_size=_BROKER_BYTES).digest()


@lru_cache(maxsize=8_192)
def _key_hash(attributes: bytes) -> str | None:
    """Return a hash of the order key. Readers of a trace see which messages have the same key, and not the key."""
    key = key_of(attributes)
    return hashlib.blake2b(key.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest() if key else None


class TracedQueues:
    """The `dep2p.protocols.queues.trace_hooks.QueueTrace` of a node."""

    def __init__(self, log: TraceLog) -> None:
        self._log = log
        self._prefix = _broker(log.node)
        self._slots: WeakKeyDictionary[ChannelConsumer, WorkerSlots] = WeakKeyDictionary()

    def published(self, queue: TracedQueue, runs: Sequence[Run]) -> None:
        log, t = self._log, self._log.t_us()
        for partition, first, items in runs:
            rows = queue.logs[partition].rows if partition in queue.logs else {}
            for seq in range(first, first + items):
                msg = self._prefix + _ID.pack(partition, seq)
                if log.is_sampled(msg):
                    message = rows.get(seq)
                    key, size = (None, None) if message is None else (_key(message), len(message.body))
                    delay_us = message.due_us - t if message is not None and message.due_us > t else None
                    log.put(
                        schema.QueueEvent(
                            *(V, log.node, 0, t, queue.namespace, queue.name, "published", msg),
                            partition=partition,
                            position=seq,
                            key=key,
                            size=size,
                            duration_us=delay_us,
                        )
                    )

    def delivered(
        self, channel: TracedChannel, partition: int, message: QueuedMessage, to: ChannelConsumer, attempts: int
    ) -> None:
        if to.concurrency:
            if (slots := self._slots.get(to)) is None:
                slots = self._slots[to] = WorkerSlots(to.concurrency)
            now_s = trio.current_time()
            if len(slots) >= len(to.held):
                slots.keep_only(to.held, now_s)
            slots.deliver((partition, message.seq), _key(message) if channel.is_exclusive else None, now_s)
        if (event := self._event(channel, "handed_out", partition, message)) is not None:
            event.consumer, event.peer, event.attempt = to.trace_name, self._member_of(to), attempts
            event.duration_us = max(0, event.t - message.published_us)
            if channel.has_author_order or message.due_us or message.priority:
                # A report expects the hand-outs of a key in the order of their positions. A FIFO channel of a capture
                # leaves that order on purpose, to restore each author's. So does a delay or a priority.
                event.key = None
            self._log.put(event)

    def settled(self, channel: TracedChannel, state: str, partition: int, held: HeldMessage, reason: str = "") -> None:
        now_s, holder = trio.current_time(), held.holder
        held_s, service_s = now_s - held.first, None
        if holder is not None and (slots := self._slots.get(holder)) is not None:
            service_s = slots.settle((partition, held.message.seq), now_s)
        elif holder is not None and holder.max_in_flight == 1:
            service_s = held_s
        if (event := self._event(channel, state, partition, held.message, reason)) is not None:
            event.attempt, event.duration_us = held.attempts, round(held_s * 1e6)
            event.peer = None if holder is None else self._member_of(holder)
            event.service_us = None if service_s is None else round(service_s * 1e6)
            self._log.put(event)

    def ended(
        self, channel: TracedChannel, state: str, partition: int, message: QueuedMessage, reason: str = ""
    ) -> None:
        if (event := self._event(channel, state, partition, message, reason)) is not None:
            self._log.put(event)

    def _member_of(self, consumer: ChannelConsumer) -> str | None:
        """Return None for the consumer that all callers of `receive` share."""
        return (consumer.worker or self._log.node) if consumer.is_one_program else None

    def _event(
        self, channel: TracedChannel, state: str, partition: int, message: QueuedMessage, reason: str = ""
    ) -> schema.QueueEvent | None:
        """Return the event of a change in a channel, unless the message is not sampled."""
        log, queue, seq = self._log, channel.queue, message.seq
        if not log.is_sampled(msg := self._prefix + _ID.pack(partition, seq)):
            return None
        event = schema.QueueEvent(V, log.node, 0, log.t_us(), queue.namespace, queue.name, state, msg, channel.name)
        event.partition, event.position, event.key, event.reason = partition, seq, _key(message), reason or None
        if queue.batches.runs and (job := queue.batches.open_job(channel.name, partition, seq)) is not None:
            run, offset = job
            event.name, event.count, event.job = run.batch.name, run.batch.record.total, run.first + offset
        return event


def _key(message: QueuedMessage) -> str | None:
    return _key_hash(message.attributes) if message.attributes else None
