"""The producer: sends to a queue, or to queues of one name on several nodes, with retries and key queues.

The shell of `dep2p.protocols.queues.clients.producer`, which decides. Node and client each add the publish.
"""

import itertools
import logging
import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, ClassVar, Final, Self, Unpack

from dep2p.base.arguments import checks_arguments
from dep2p.base.concurrency.call_lines import CallLines
from dep2p.base.encoding.bodies import Payload, encode_with_options
from dep2p.calls.queues.async_library import AsyncLibrary, Signal, TaskGroup, Timer
from dep2p.calls.queues.unseen_failures import UnseenFailures
from dep2p.errors import (
    AccessDeniedError,
    Dep2pError,
    NotMemberError,
    PartitionMovedError,
    QueueNotFoundError,
    RequestTimeoutError,
    StreamClosedError,
)
from dep2p.errors.closed_connection import is_connection_lost
from dep2p.protocols.queues.admin import QueueInfo, QueueRoute
from dep2p.protocols.queues.clients.destinations import ALL_KINDS, Kind
from dep2p.protocols.queues.clients.producer import (
    Dispatch,
    FetchRoute,
    GivenUp,
    KindRefusedError,
    MessageTaken,
    PendingMessage,
    ProducerCore,
    ProducerEffect,
    SendQueue,
)
from dep2p.protocols.queues.clients.settings import ProducerSettings
from dep2p.protocols.queues.names import parse_message_id, ranges
from dep2p.protocols.queues.options import MessageOptions
from dep2p.protocols.queues.ordering.route_table import Route, RouteTable

_REFUSALS: Final = (AccessDeniedError, NotMemberError, QueueNotFoundError)
_HAS_SHARDS_S: Final = 5.0
"""How long a producer relies on the answer that its queue is distributed, while a shard is lost."""
_REFUSED_QUIETLY_S: Final = 10.0
"""Programs that start together may wait this long for their queue or their right without a warning."""


class PendingSend:
    """A message that is being sent. Created by `Producer.send`."""

    __slots__ = ("_done", "_error", "_id", "_unseen", "_waiters", "is_off_partition", "message", "send")

    def __init__(self, message: object, send: PendingMessage, done: Signal) -> None:
        self.message: Any = message
        self.send: PendingMessage = send
        """The core's record of the message."""
        self._done = done
        self._id = ""
        self._error: Exception | None = None
        self._waiters = 0
        self._unseen: UnseenFailures | None = None
        self.is_off_partition: bool = False
        """Whether the message went to another partition because the node of its key's partition was unreachable."""

    @property
    def is_over(self) -> bool:
        """Whether the message has been stored or has failed."""
        return self._done.is_set()

    @property
    def tries(self) -> int:
        """The number of attempts that have failed."""
        return self.send.tries

    async def wait(self) -> str:
        """Wait until the message is durable, and return its id. If sending failed, raises that error."""
        self._waiters += 1
        try:
            await self._done.wait()
        finally:
            self._waiters -= 1
        if self._unseen is not None:
            self._unseen.seen()
            self._unseen = None
        if self._error is not None:
            raise self._error.with_traceback(None)
        return self._id

    def taken(self, text: str) -> None:
        """Take the success: the message is durable."""
        self._id = text
        self._done.set()

    def failed(self, error: Exception, unseen: UnseenFailures | None = None) -> None:
        """Take the failure: the message is not tried again. ``unseen`` counts it until the program waits for it."""
        self._error = error
        self._done.set()
        if unseen is not None and not self._waiters:
            self._unseen = unseen
            unseen.add(error)


def _sending(send: PendingMessage) -> PendingSend:
    """Return the handle of a message that the core is tracking."""
    assert isinstance(send.item, PendingSend)
    return send.item


@checks_arguments
class BaseProducer(ABC):
    """Works as long as its ``async with`` block."""

    _logger: ClassVar[logging.Logger]

    def __init__(self, library: AsyncLibrary, brokers: int, queue: str, settings: ProducerSettings) -> None:
        self.queue = queue
        self.settings = settings
        self.counts: Counter[str] = Counter()
        self._library = library
        self._broker_count = brokers
        self._core = ProducerCore(
            settings.order,
            attempts_max=settings.max_attempts,
            backoff=settings.retry,
            items_max=settings.items_max,
            bytes_max=settings.bytes_max,
        )
        self._version = 0
        self._group: TaskGroup | None = None
        self._calls = CallLines[PendingSend](library.event)
        self._room = self._library.waiting_tasks()
        self._empty = self._library.waiting_tasks()
        self._timer = Timer(library)
        self._has_shards_until_s: dict[int, float] = {}
        self._fetching_shards: set[int] = set()
        self._began: dict[SendQueue, float] = {}
        self._last_error: Exception | None = None
        self._unseen = UnseenFailures(library.now)
        self._refused_since_s = math.inf
        """When the first refusal since the last stored message came."""
        self._has_warned = False

    def statistics(self) -> dict[str, float]:
        """Return the counters since the producer started (`ProducerCore.counts`), and its current backlog.

        The backlog covers waiting messages, keys whose first message has failed, the age of the oldest attempt in
        progress, and ``unsettled``: strict-order messages that may have been stored although an attempt failed. When
        128 messages of a broker or shard are unsettled, its further keys wait.
        """
        return {**self.flow_counts(), **self.flow_values(), "unsettled": self._core.unsettled}

    @property
    def is_over(self) -> bool:
        """Whether the producer has stopped sending for good."""
        return self._group is None

    def flow_counts(self) -> dict[str, int]:
        """Return its counts since it began."""
        return {**self._core.counts, **self.counts}

    def flow_values(self) -> dict[str, float]:
        """Return the gauges of this moment: messages and bytes that wait, keys, the age of the oldest try."""
        core = self._core
        now = self._library.now()
        return {
            "waiting": core.items,
            "waiting_bytes": core.bytes,
            "keys": core.keys,
            "keys_waiting": core.waiting_key_queues,
            "oldest_try_s": now - min(self._began.values(), default=now),
        }

    async def publish(
        self,
        body: Payload,
        *,
        transactional: bool = False,
        timeout_s: float | None = None,
        **options: Unpack[MessageOptions],
    ) -> str:
        """Send a message, and wait until it is durable; returns its id.

        After ``timeout_s`` (None: no limit), or when this call is cancelled, the message is not retried, but an attempt
        in progress may still succeed. A timeout raises RequestTimeoutError. Otherwise the same as :meth:`send`.
        """
        sending: PendingSend | None = None
        try:
            with self._library.move_on_after(math.inf if timeout_s is None else timeout_s):
                sending = await self.send(body, transactional=transactional, **options)
                return await sending.wait()
            why = f" (the last failure: {self._last_error})" if self._last_error is not None else ""
            raise RequestTimeoutError(f"the message was not stored within {timeout_s:g} s{why}")
        finally:
            if sending is not None and not sending.is_over:
                self.withdraw(sending)

    async def send(
        self,
        body: Payload,
        *,
        transactional: bool = False,
        **options: Unpack[MessageOptions],
    ) -> PendingSend:
        """Buffer a message for sending. Returns once there is room for it; `PendingSend.wait` waits until it is stored.

        ``options`` are those of :class:`MessageOptions`. Messages with the same ``key`` are sent in the order of these
        calls; those without a key are sent in any order. A ``transactional`` message gets a single attempt: the caller
        decides what to do after a failure.

        Raises ``ValueError`` for a delay together with a key in strict order. MessageTooLargeError is raised by
        `PendingSend.wait`. The end of the producer's block raises a failure for which nobody has waited.
        """
        if (unseen := self._unseen).count and unseen.takes_log_turn():
            self._logger.error("%d messages sent to %r have failed: %s", unseen.count, self.queue, unseen.error)
        key, delay_s = options.get("key", ""), options.get("delay_s", 0.0)
        if delay_s and key and self.settings.order == "strict":
            raise ValueError("a message with an order key cannot be delayed in strict order: later messages would wait")
        message, size = self._message(encode_with_options(body, options), options)
        kind = Kind.NORMAL
        if transactional:
            kind = Kind.TRANSACTIONAL
        elif key:
            kind = Kind.DELAYED if delay_s else Kind.ORDERED
        send = PendingMessage(key, kind, size, None)
        sending = PendingSend(message, send, self._library.event())
        send.item = sending
        with self._calls.join() as place:
            try:
                await self._library.checkpoint()
                return await place.perform(partial(self._submit, sending), self._room.park)
            except BaseException:
                if place.result is not None:  # an earlier call has submitted it just now
                    self.withdraw(sending)
                raise

    def _submit(self, sending: PendingSend) -> PendingSend | None:
        if self._group is None:
            raise StreamClosedError("the producer is closed")
        if not self._core.has_room:
            return None
        self._do(self._core.submit(sending.send, self._library.now()))
        return sending

    def withdraw(self, sending: PendingSend) -> None:
        """Stop retrying a message. An attempt in progress may still succeed."""
        if not sending.is_over:
            self._do(self._core.withdraw(sending.send, self._library.now()))
            self._forget_over()
            sending.failed(StreamClosedError("it was withdrawn: it may or may not have been stored"))

    @asynccontextmanager
    async def working(self) -> AsyncGenerator[Self]:
        """Send while the block runs. When it is left, what was sent may be taken (`close_timeout_s`).

        Then raises the error of a failed message for which nobody has waited, unless the block itself has raised.
        """
        failed: BaseException | None = None
        try:
            async with self._library.task_group() as group:
                self._group = group
                self._started()
                group.start_soon(self._timer.run, self._core, self._do)
                try:
                    yield self
                except (Exception, KeyboardInterrupt, SystemExit, GeneratorExit) as error:  # not in a group
                    failed = error
                with self._library.move_on_after(self.settings.close_timeout_s):
                    await self._until_sent()
                self._group = None  # another task may send while the group ends
                group.cancel_scope.cancel()
        finally:
            self._group = None
            self._room.unpark_all()
            self._empty.unpark_all()
            self._fail_rest()
        if failed is not None:
            raise failed
        if (unseen := self._unseen).count and unseen.error is not None:
            unseen.error.add_note(f"{unseen.count} of the messages that were sent to {self.queue!r} have failed")
            raise unseen.error.with_traceback(None)

    async def _until_sent(self) -> None:
        while self._core.items and self._group is not None:
            await self._empty.park()

    def _fail_rest(self) -> None:
        left = self._core.open_sends()
        if left:
            self.counts["failed_at_the_end"] += len(left)
            self._logger.warning(
                "the producer of %r is closing with %d messages that the broker has not accepted", self.queue, len(left)
            )
        for send in left:
            error = StreamClosedError("the producer was closed: the message may or may not have been stored")
            _sending(send).failed(error, self._unseen)

    def _do(self, effects: Iterable[ProducerEffect]) -> None:
        group = self._group
        for effect in effects:
            if isinstance(effect, Dispatch):
                if group is not None:
                    self._began[effect.queue] = self._library.now()
                    group.start_soon(self._dispatch, effect)
            elif isinstance(effect, FetchRoute):
                if group is not None:
                    group.start_soon(self._fetch_route)
            elif isinstance(effect, MessageTaken):
                _sending(effect.send).taken(effect.where)
            else:
                self._give_up(effect)
        core = self._core
        if core.has_room:
            self._room.unpark_all()
        if not core.items:
            self._empty.unpark_all()
        at = core.next_deadline()
        if at is not None and at < self._timer.at:
            self._timer.wake()

    def _give_up(self, effect: GivenUp) -> None:
        error = effect.error
        if isinstance(error, KindRefusedError):
            error = ValueError(
                f"the queue {self.queue!r} does not accept a message with both a key and a delay: its order is strict"
            )
        _sending(effect.send).failed(error, self._unseen)

    async def _fetch_route(self) -> None:
        """Ask each broker whether it has the queue, and what its limits are."""
        answers: dict[int, QueueInfo] = {}
        errors: list[Dep2pError] = []

        async def ask(index: int) -> None:
            try:
                answers[index] = await self._describe(index)
            except Dep2pError as error:
                errors.append(error)

        async with self._library.task_group() as group:
            for index in range(self._broker_count):
                group.start_soon(ask, index)
        now = self._library.now()
        if not answers:
            self._last_error = errors[0]
            self._do(self._core.route_failed(errors[0], now))
            self._warn_of_refusal(errors[0])
            return
        # A key maps to the same node whether or not that node is reachable; its key queue waits for the node.
        self._version += 1
        shares = ranges(self._broker_count)
        table = RouteTable(self._version, [Route(each.start, each.stop, at) for at, each in enumerate(shares)])
        accepts: dict[int, frozenset[Kind]] = {}
        for index, answer in answers.items():
            accepts[index] = ALL_KINDS - {Kind.DELAYED} if answer.options.order == "strict" else ALL_KINDS
        self._core.fit_batches(min(map(_lasting_room, answers.values())))
        self._do(self._core.route(table, now, accepts))
        for index, answer in answers.items():
            if not answer.shards:
                self._do(self._core.take_shards(index, None, now))
            elif self._core.is_strict and self._group is not None and index not in self._fetching_shards:
                self._fetching_shards.add(index)
                self._group.start_soon(self._fetch_shards, index)

    async def _fetch_shards(self, index: int) -> None:
        """Learn which keys share a shard. Messages go meanwhile, since the answer may wait for a node that is away."""
        for tries in itertools.count(1):
            try:
                route = await self._route(index)
            except QueueNotFoundError:
                break
            except Dep2pError:
                await self._library.sleep(self.settings.retry.after(tries))
            else:
                table = RouteTable(route.version, [Route(each.low, each.high, each.partition) for each in route.routes])
                self._do(self._core.take_shards(index, table, self._library.now()))
                break
        self._fetching_shards.remove(index)

    def _warn_of_refusal(self, error: Exception) -> None:
        """Say once why strict messages wait, when refusals have gone on for `_REFUSED_QUIETLY_S`."""
        is_refusal = isinstance(error, _REFUSALS) and not is_connection_lost(error)
        if not (is_refusal and self._core.is_strict and self._core.items) or self._has_warned:
            return
        now = self._library.now()
        self._refused_since_s = min(self._refused_since_s, now)
        if now - self._refused_since_s >= _REFUSED_QUIETLY_S:
            self._has_warned = True
            # Several rights allow a look at the queue, and its refusal may name another than the one that is needed.
            needed = f". It needs the right queue-publish:{self.queue}" if isinstance(error, AccessDeniedError) else ""
            self._logger.warning("the producer of %r is refused, and keeps trying: %s%s", self.queue, error, needed)

    async def _dispatch(self, dispatch: Dispatch) -> None:
        stays = self._core.is_strict and bool(dispatch.queue.key) and dispatch.sends[0].kind is not Kind.TRANSACTIONAL
        try:
            try:
                ids, off_partition = await self._publish(dispatch, stays)
            finally:
                del self._began[dispatch.queue]  # the key queue's next dispatch starts after this
        except (Dep2pError, ValueError) as error:
            self._last_error = error
            awaits_repair = stays and isinstance(error, QueueNotFoundError) and await self._has_shards(dispatch)
            self._do(self._failed(dispatch, PartitionMovedError(str(error)) if awaits_repair else error))
            if stays and not dispatch.sends[0].is_over:
                self._warn_of_refusal(error)
        else:
            self._refused_since_s = math.inf
            for send, each in zip(dispatch.sends, ids, strict=True) if off_partition else ():
                if each in off_partition:
                    _sending(send).is_off_partition = True
                    self.counts["taken_by_other_broker"] += 1
            self._do(self._core.sent(dispatch, ids, self._library.now()))
            if (shard := dispatch.target.shard) is not None and shard != parse_message_id(ids[0])[0]:
                self._do(self._core.refresh(self._library.now()))  # the queue has been expanded
        self._forget_over()

    async def _has_shards(self, dispatch: Dispatch) -> bool:
        """Whether a queue that was not found is still there, and has only lost a shard. A yes lasts for a while."""
        if self._library.now() >= self._has_shards_until_s.get(dispatch.candidate, -math.inf):
            try:
                if not (await self._describe(dispatch.candidate)).shards:
                    return False
            except Dep2pError as error:
                return not isinstance(error, _REFUSALS)
            self._has_shards_until_s[dispatch.candidate] = self._library.now() + _HAS_SHARDS_S
        return True

    # What node and client add

    @abstractmethod
    def _message(self, body: bytes, options: MessageOptions) -> tuple[object, int]:
        """Return a message as `_publish` sends it, and its bytes. Raises ``ValueError``."""

    @abstractmethod
    async def _describe(self, index: int) -> QueueInfo:
        """Describe the queue of the broker with this index."""

    @abstractmethod
    async def _route(self, index: int) -> QueueRoute:
        """Return the route table of that broker's distributed queue."""

    @abstractmethod
    async def _publish(self, dispatch: Dispatch, stays: bool) -> tuple[Sequence[str], Collection[str]]:
        """Make one try; return the ids, and those that are not in their key's partition.

        ``stays``: the message is strictly ordered, so only this broker may store it, and only once.
        """

    @abstractmethod
    def _failed(self, dispatch: Dispatch, error: Exception) -> Iterable[ProducerEffect]:
        """Report a failed try to the core."""

    def _started(self) -> None:  # noqa: B027
        """Act on the start of the block."""

    def _forget_over(self) -> None:  # noqa: B027
        """Drop the state of messages that will not be retried."""


def _lasting_room(queue: QueueInfo) -> int:
    """Return for how many messages a queue has room once its workers have done all that is due."""
    delayed = max((each.deferred for each in queue.channels), default=0)
    return queue.options.items_max - delayed // max(1, len(queue.shards))


def messages_of(sends: Iterable[PendingMessage]) -> list[Any]:
    """Return the messages as `BaseProducer._message` has made them."""
    return [_sending(send).message for send in sends]
