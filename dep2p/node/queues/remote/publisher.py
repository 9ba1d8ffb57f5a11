"""Publishing to another member's queues: batched, pipelined, sent again with the same numbers after a lost link."""

import contextlib
from collections import Counter, deque
from collections.abc import Sequence
from functools import partial
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.concurrency.call_lines import CallLines
from dep2p.base.concurrency.deadlines import DeadlineTimer
from dep2p.base.concurrency.exception_groups import open_nursery_unwrapped
from dep2p.base.concurrency.latch import Latch
from dep2p.base.flag import Flag
from dep2p.base.limits import Limits
from dep2p.errors import (
    ChannelNotFoundError,
    Dep2pError,
    MessageTooLargeError,
    NotMemberError,
    NotOwnerError,
    OverloadedError,
    ProtocolError,
    ProtocolNotSupportedError,
    QueueExistsError,
    QueueFullError,
    RequestTimeoutError,
    StoreUnknownError,
    StreamClosedError,
)
from dep2p.errors.size_advice import raise_node_limit
from dep2p.node.queues.remote.broker_directory import BrokerRoute
from dep2p.node.queues.remote.link import LinkAnswer, QueueLink
from dep2p.protocols.queues.ordering.key_queues import key_of
from dep2p.protocols.queues.wire import frames as wire
from dep2p.protocols.queues.wire.frames import PUBLISHER_BYTES, WireMessage
from dep2p.protocols.timing.backoff import Backoff
from dep2p.types import Rng

_BATCHES_IN_FLIGHT: Final = 8
_BATCH_ITEMS: Final = 1_024
_BATCH_BYTES: Final = 262_144
"""About the bytes of one PUBLISH."""
_EARLY_CALLS: Final = 48
"""With this many calls, a batch is sent at once. Otherwise all callers woken by one answer would form the next batch,
and this node, the broker and its disk would work in turn rather than in parallel.
"""
_PENDING_BYTES_MAX: Final = 8_388_608
_BACKOFF: Final = Backoff(first_s=0.05, max_s=5.0)
_BACKOFF_OF_SET: Final = Backoff(first_s=0.05, max_s=1.0)
"""The backoff for retries at a failover group."""
_FATAL: Final = (NotMemberError, ProtocolNotSupportedError)


class _Part(Struct, eq=False, gc=False):
    """The messages of one call. That call encodes them, so that a message that cannot be encoded fails there, and not a
    batch of others."""

    encoded: bytes
    items: int
    size_bytes: int
    deadline_s: float
    has_keys: bool
    is_joined: bool
    """Whether each message is of another caller."""
    start: int = 0
    """The index of its first message in the batch, set when the batch is sent."""


class _PublishBatch:
    """Messages that go and are answered together."""

    __slots__ = (
        "bytes",
        "deadline_s",
        "done",
        "error",
        "first_number",
        "halves",
        "has_keys",
        "is_in_doubt",
        "items",
        "parts",
        "points",
        "queue",
        "refusal",
    )

    def __init__(self, queue: str) -> None:
        self.queue = queue
        self.first_number = 0
        """Set when the batch is first sent, so that numbers arrive rising. A refused batch, of which nothing was taken,
        gets another."""
        self.has_keys = False
        """Whether some of its messages have an order key. Another such batch of the queue waits until this one is
        answered, since this one may be refused and come later."""
        self.parts: list[_Part] = []
        self.items = 0
        self.bytes = 0
        self.done = Latch()
        self.points: list[tuple[int, int]] = []
        self.error: Dep2pError | None = None
        self.deadline_s = 0.0
        self.refusal: Dep2pError | None = None
        """The reason why it was held back."""
        self.is_in_doubt = False
        """Whether the broker may have taken it in a try that got no answer."""
        self.halves: tuple[_PublishBatch, ...] = ()
        """The batches that replace it after a refusal."""

    def add(self, part: _Part) -> None:
        """Add the messages of one call."""
        self.parts.append(part)
        self.has_keys = self.has_keys or part.has_keys
        self.items += part.items
        self.bytes += part.size_bytes
        if part.deadline_s > self.deadline_s:
            self.deadline_s = part.deadline_s

    @property
    def is_shared(self) -> bool:
        """Whether it has messages of several callers."""
        return len(self.parts) > 1 or self.parts[0].is_joined

    def holder_of(self, part: _Part) -> "_PublishBatch":
        """Return the batch that has one of this batch's parts now."""
        return next(half for half in self.halves if part in half.parts).holder_of(part) if self.halves else self


class PeerPublisher:
    """All that this node publishes to the queues of one member."""

    def __init__(self, broker_route: BrokerRoute, limits: Limits, counters: Counter[str], rng: Rng) -> None:
        self.broker_route = broker_route
        self._limits = limits
        self._counters = counters
        self._publisher = rng.randbytes(PUBLISHER_BYTES)
        self._next_number = 1
        self._waiting: deque[_PublishBatch] = deque()
        self._open: dict[str, _PublishBatch] = {}
        """By queue: the last batch of ``_waiting``, which may still grow."""
        self._in_flight: dict[_PublishBatch, QueueLink] = {}
        self._bytes = 0
        self._calls = CallLines[_PublishBatch](trio.Event)
        """The calls that wait until fewer bytes are pending."""
        self._room = trio.lowlevel.ParkingLot()
        self._wake = Flag(trio.Event)
        self._paused_until_s = 0.0
        self._has_worked = False
        self._link: QueueLink | None = None
        """The link of the last batch."""
        self._timer: DeadlineTimer | None = None
        """Wakes callers at their deadlines, while `run` runs: a cancel scope for each would be a third of its cost."""

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits."""
        return not self._waiting and not self._in_flight

    async def publish(
        self, queue: str, messages: Sequence[WireMessage], timeout_s: float, is_joined: bool = False
    ) -> list[tuple[int, int]]:
        """Publish messages; return the ids when they are durable there. See `RemoteQueues.publish`.

        ``is_joined``: return no ids after a refusal that may concern only some of the messages.
        """
        size, has_keys = 0, False
        for each in messages:
            attributes, body = each.attributes, each.body
            if attributes and not has_keys:
                has_keys = bool(key_of(attributes))
            size += len(attributes) + len(body)
            if len(body) > self._limits.message_bytes_max:
                raise MessageTooLargeError(
                    f"the message has {len(body)} bytes: this node sends at most {self._limits.message_bytes_max}. "
                    f"{raise_node_limit(len(body))}"
                )
        if len(messages) > wire.BATCH_ITEMS_MAX or (size > 4 * _BATCH_BYTES and len(messages) > 1):
            raise MessageTooLargeError(
                f"{len(messages)} messages of {size} bytes at once: at most {wire.BATCH_ITEMS_MAX} messages and "
                f"{4 * _BATCH_BYTES} bytes are allowed in one batch"
            )
        deadline_s = trio.current_time() + timeout_s
        batch: _PublishBatch | None
        part = _Part(wire.encode_publish_items(messages), len(messages), size, deadline_s, has_keys, is_joined)
        if self._timer is not None and self._bytes < _PENDING_BYTES_MAX and timeout_s > 0 and not self._calls.lines:
            batch = self._add(queue, part)
            self._timer.schedule(deadline_s)
            if (is_joined or len(batch.parts) == _EARLY_CALLS) and not batch.has_keys:
                self._send_early(batch)
            await batch.done.wait()
        else:
            with self._calls.join() as place, trio.move_on_at(deadline_s):
                await place.perform(partial(self._add_if_room, queue, part), self._room.park)
            batch = place.result
        if batch is not None and (not batch.done.is_set or batch.halves):
            with trio.move_on_at(deadline_s):
                while not (batch := batch.holder_of(part)).done.is_set:
                    await batch.done.wait()
            batch = batch.holder_of(part)
        if batch is not None and batch.done.is_set:
            if batch.error is not None:
                raise batch.error.with_traceback(None)
            return batch.points[part.start : part.start + len(messages)]
        if batch is None or (batch in self._waiting and not batch.first_number):
            # The batch is not in flight, so none of it was stored.
            refusal = OverloadedError("too much data is waiting to be published") if batch is None else batch.refusal
            if batch is not None:
                self._withdraw(batch, part)
            if refusal is not None:
                raise refusal.with_traceback(None)
        raise RequestTimeoutError(
            f"no answer to a publish within {timeout_s:g} s: "
            f"{self.broker_route.peer} may or may not have stored the message"
        )

    def _withdraw(self, batch: _PublishBatch, part: _Part) -> None:
        batch.parts.remove(part)
        batch.items -= part.items
        batch.bytes -= part.size_bytes
        self._bytes -= part.size_bytes
        if not batch.parts:
            self._drop(batch, OverloadedError("withdrawn"))

    def _add_if_room(self, queue: str, part: _Part) -> _PublishBatch | None:
        return self._add(queue, part) if self._bytes < _PENDING_BYTES_MAX else None

    def _add(self, queue: str, part: _Part) -> _PublishBatch:
        batch = self._open.get(queue)
        count = part.items
        if batch is None or batch.items + count > _BATCH_ITEMS or batch.bytes + part.size_bytes > _BATCH_BYTES:
            batch = self._open[queue] = _PublishBatch(queue)
            self._waiting.append(batch)
            self._wake.set()
        batch.add(part)
        self._bytes += part.size_bytes
        return batch

    async def run(self) -> None:
        """Send waiting batches, until cancelled."""
        self._timer = DeadlineTimer(self._wake_callers)
        try:
            async with open_nursery_unwrapped() as nursery:
                nursery.start_soon(self._timer.run)
                await self._send_all()
        finally:
            self._timer = None
            self._wake_callers(float("inf"))  # from now on, each caller watches its own deadline

    def _wake_callers(self, now: float) -> float | None:
        """Wake the callers of each batch in which one has timed out; return the next deadline. From then on, each of
        them watches its own deadline.
        """
        deadlines: list[float] = []
        for batch in (*self._waiting, *self._in_flight):
            later = [part.deadline_s for part in batch.parts if part.deadline_s > now]
            if len(later) < len(batch.parts):
                batch.done.wake()
            deadlines += later
        return min(deadlines, default=None)

    async def _send_all(self) -> None:
        failures = 0
        while True:
            now = trio.current_time()
            if now < self._paused_until_s and self._waiting:
                await trio.sleep(self._paused_until_s - now)
                continue
            if self._next() is None or len(self._in_flight) >= _BATCHES_IN_FLIGHT:
                self._wake.clear()
                await self._wake.wait()
                continue
            try:
                link = await self.broker_route.get(now + self._limits.dial_timeout_s)
                await link.out.wait_for_space(self._waiting[0].bytes if self._waiting else 0)
                batch = self._next()
                if self._would_overtake(link):
                    self._wake.clear()
                    await self._wake.wait()
                elif batch is not None:  # otherwise it was withdrawn meanwhile
                    self._send(link, batch)
                failures = 0
            except _FATAL as error:
                # Otherwise the broker may have just started, and not know its members yet.
                if self.broker_route.removal or not (self._has_worked or self.broker_route.is_set):
                    self._fail_all(error)
                self._expire(error)
                await trio.sleep(self._backoff.after(failures + 1))
            except Dep2pError as error:
                if self.broker_route.is_here:
                    self._fail_all(error)
                self._expire(error)
                failures += 1
                await trio.sleep(self._backoff.after(failures))

    @property
    def _backoff(self) -> Backoff:
        return _BACKOFF_OF_SET if self.broker_route.is_set else _BACKOFF

    def _would_overtake(self, link: QueueLink) -> bool:
        """Whether a batch is in flight on an older link to the same node, which refuses numbers that arrive late."""
        return any(each is not link and each.peer == link.peer for each in self._in_flight.values())

    def _next(self) -> _PublishBatch | None:
        """Return the first batch that may be sent."""
        ordered = {batch.queue: None for batch in self._in_flight if batch.has_keys}
        for batch in self._waiting:
            if not batch.has_keys:
                return batch
            if batch.queue not in ordered:
                return batch
        return None

    def _send_early(self, batch: _PublishBatch) -> None:
        """Send a batch inline from its last caller, if nothing blocks it."""
        link, route, now = self._link, self.broker_route, trio.current_time()
        if link is None or link.error is not None or link.out.is_full or route.is_set or now < self._paused_until_s:
            return
        if len(self._waiting) == 1 and len(self._in_flight) < _BATCHES_IN_FLIGHT and not link.connection.is_superseded:
            route.used_s, link.was_used = now, True
            with contextlib.suppress(StreamClosedError):  # the link's end sends the batch again
                link.out.put_urgent(self._send(link, batch, put=False))

    def _send(self, link: QueueLink, batch: _PublishBatch, *, put: bool = True) -> bytes:
        """Put a batch in flight, and return its frame. Without ``put`` the caller writes that."""
        first_number, start = batch.first_number or self._next_number, 0
        for part in batch.parts:
            part.start = start
            start += part.items
        encoded = [part.encoded for part in batch.parts]
        frame = wire.encode_publish_batch(
            link.new_id(),
            wire.PublishBatch(batch.queue, self._publisher, first_number, start, encoded),
        )
        req_id = int.from_bytes(frame[4:8], "big")
        if put:
            link.put(frame)
        if not batch.first_number:  # only now, because a batch that the link has refused may still grow
            batch.first_number = first_number
            self._next_number += batch.items
        self._link = link
        self._has_worked = True
        self._waiting.remove(batch)
        if self._open.get(batch.queue) is batch:
            del self._open[batch.queue]
        self._in_flight[batch] = link
        link.expect(req_id, lambda answer: self._answered(batch, answer))
        return frame

    def _answered(self, batch: _PublishBatch, answer: LinkAnswer) -> None:
        link = self._in_flight.pop(batch)
        error = answer.error
        if isinstance(error, NotOwnerError):
            self.broker_route.refused(link, error)
            self._paused_until_s = trio.current_time() + self.broker_route.pause_s
        is_unknown = isinstance(error, StoreUnknownError | NotOwnerError) and trio.current_time() < batch.deadline_s
        if isinstance(error, StreamClosedError) or is_unknown:
            # The link is over, or the broker has no store or does not own it: send the batch again, in the old order,
            # with the old numbers.
            self._counters["publishes_sent_again"] += batch.items
            batch.is_in_doubt = True
            index = 0
            while index < len(self._waiting) and 0 < self._waiting[index].first_number < batch.first_number:
                index += 1
            self._waiting.insert(index, batch)
        elif error is not None and batch.is_shared and _may_be_about_one_part(error, answer.retry_after_ms):
            self._split(batch, error)
        elif isinstance(error, QueueFullError | OverloadedError) and trio.current_time() < batch.deadline_s:
            self._counters["publishes_held_back"] += 1
            self._paused_until_s = trio.current_time() + max(0.01, answer.retry_after_ms / 1000)
            is_still_full = isinstance(error, QueueFullError) and isinstance(batch.refusal, QueueFullError)
            batch.first_number = 0
            batch.refusal = error
            if is_still_full and batch.is_shared:  # the queue may have room for some of its callers
                self._split(batch, error)
            else:
                self._put_back(batch)
        elif error is not None:
            self._end(batch, error)
        else:
            try:
                if answer.type != wire.PUBLISHED:
                    raise ProtocolError(f"queue frame 0x{answer.type:02x} in answer to a PUBLISH")
                batch.points = wire.decode_published(answer.payload)
                self.broker_route.failover_group.worked(link.peer)
                if len(batch.points) != batch.items:
                    raise ProtocolError(f"the broker returned {len(batch.points)} ids for {batch.items} messages")
                self._end(batch, None)
            except ProtocolError as broken:
                self._end(batch, broken)
        self._wake.set()

    def _put_back(self, batch: _PublishBatch) -> None:
        """Put a refused batch at the front of the unnumbered batches."""
        index = 0
        while index < len(self._waiting) and self._waiting[index].first_number:
            index += 1
        self._waiting.insert(index, batch)

    def _split(self, batch: _PublishBatch, error: Dep2pError) -> None:
        """Send a refused batch again in two halves, until the call that caused the refusal is alone."""
        if batch.is_in_doubt and not isinstance(error, QueueFullError):
            # The broker may have forgotten the numbers of a batch that it took: new numbers would store it twice.
            self._end(batch, StoreUnknownError(f"{self.broker_route.peer} may or may not have stored this: {error}"))
            return
        self._counters["publish_batches_split"] += 1
        if len(batch.parts) == 1:  # a joined part: without ids, its callers publish one by one
            self._end(batch, None)
            return
        batch.halves = (_PublishBatch(batch.queue), _PublishBatch(batch.queue))
        for index, part in enumerate(batch.parts):
            batch.halves[2 * index >= len(batch.parts)].add(part)
        for half in reversed(batch.halves):
            half.refusal = batch.refusal
            self._put_back(half)
        batch.done.set()

    def _end(self, batch: _PublishBatch, error: Dep2pError | None) -> None:
        batch.error = error
        self._bytes -= batch.bytes
        batch.done.set()
        self._room.unpark_all()

    def fail(self, error: Exception) -> None:
        """Give an error to every caller that waits: `run` has ended by a fault."""
        self._fail_all(StreamClosedError(f"publishing failed with an internal error: {error}"))
        for batch in list(self._in_flight):
            self._end(
                batch, StoreUnknownError("publishing failed with an internal error: the message may have been stored")
            )
        self._in_flight.clear()

    def abandon(self, queue: str, error: Dep2pError) -> None:
        """Fail the batches that wait to be sent to a queue, because nothing that it takes counts any more."""
        for batch in [each for each in self._waiting if each.queue == queue]:
            self._drop(batch, error)

    def _expire(self, error: Dep2pError) -> None:
        now = trio.current_time()
        for batch in [each for each in self._waiting if each.deadline_s <= now]:
            self._drop(batch, error)

    def _fail_all(self, error: Dep2pError) -> None:
        for batch in list(self._waiting):
            was_sent = batch.first_number != 0
            unknown = StoreUnknownError(f"{self.broker_route.peer} may or may not have stored this: {error}")
            self._drop(batch, unknown if was_sent else error)

    def _drop(self, batch: _PublishBatch, error: Dep2pError) -> None:
        self._waiting.remove(batch)
        if self._open.get(batch.queue) is batch:
            del self._open[batch.queue]
        self._end(batch, error)


def _may_be_about_one_part(error: Dep2pError, retry_after_ms: int) -> bool:
    """Whether a broker that refused a batch may take some of its parts: one is invalid, or they never fit together."""
    if isinstance(error, QueueFullError):
        return not retry_after_ms
    return isinstance(error, ProtocolError | MessageTooLargeError | QueueExistsError | ChannelNotFoundError)
