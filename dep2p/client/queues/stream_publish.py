"""The publishing of messages while they come: in order, in batches, and each once over a restart of the daemon."""

import math
from base64 import b64encode
from collections.abc import AsyncIterator, Callable
from typing import Final

import anyio
from msgspec.json import encode
from msgspec.structs import replace

from dep2p.base.flag import Flag
from dep2p.base.seams import entropy
from dep2p.calls.queues.batch_room import BatchRoom
from dep2p.client.queues.calls import BrokerCalls, is_malformed, queue_path
from dep2p.client.reconnection.outages import NOT_NOW, Outages
from dep2p.control.encoding import encode_item
from dep2p.control.errors import DaemonUnreachableError, code_of
from dep2p.control.queues import BatchMessage, NewQueueBatch, PublishedBatch, QueuedMany
from dep2p.errors import Dep2pError, QueueFullError, QueueIsDistributedError, RequestTimeoutError
from dep2p.protocols.queues.admin import AdminReply, AdminRequest
from dep2p.protocols.queues.operations.catalog import ANSWER_TIMEOUT_S
from dep2p.protocols.queues.wire.admin import reply_fields
from dep2p.protocols.queues.wire.frames import PUBLISHER_BYTES
from dep2p.protocols.timing.backoff import Backoff

_BATCH_ITEMS: Final = 1_024
_BATCH_BYTES: Final = 786_432
"""Below the 1 MiB that a member takes at once, with room for sealing."""
_ROOM: Final = Backoff(first_s=0.01, max_s=0.5)
"""The backoff for retrying when the queue is full."""
_WAIT_REPORTED_S: Final = 1.0
_ROOM_ANSWER_S: Final = 3.0
"""How long a question about the queue's room may delay a publish."""


class StreamPublish:
    """One call of `ClientQueues.publish_from`.

    Batches have a publisher's numbers, by which the queue knows one that comes again. A queue remembers only 1,024
    publishers, so messages that all fit into one batch go without: a loop of short commands must not displace others.
    """

    def __init__(
        self,
        calls: BrokerCalls,
        queue: str,
        template: BatchMessage,
        timeout_s: float | None,
        on_wait: Callable[[], None] | None,
    ) -> None:
        """``template``: a message with the options of all. For the others see `ClientQueues.publish_from`."""
        self._calls = calls
        self._path = f"{queue_path(queue)}/publishes"
        self._room = BatchRoom(self._ask_briefly, queue)
        self._template = template
        self._overhead_bytes = len(encode(template))
        self._timeout_s = math.inf if timeout_s is None else timeout_s
        self._on_wait = on_wait
        self._outages = Outages(calls.transport.watch, f"publishes to queue {queue!r}", loses=False)
        self._publisher: str | None = entropy.token_hex(PUBLISHER_BYTES)
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0
        self._has_ended = False
        self._error: Exception | None = None
        self._came = Flag(anyio.Event)
        self._went = Flag(anyio.Event)
        self._done = QueuedMany(messages=0, bytes=0, first_id="", last_id="")

    async def run(self, messages: AsyncIterator[bytes]) -> QueuedMany:
        """Publish all messages. Raises the error of ``messages`` after those before it."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._fill, messages)
            try:
                while bodies := await self._next_batch():
                    if self._has_ended and not self._done.messages:
                        self._publisher = None
                    reporting = anyio.CancelScope()
                    tasks.start_soon(self._report_wait, reporting)
                    await self._publish(bodies)
                    reporting.cancel()
            except Dep2pError as error:  # re-raised unwrapped, not in the task group's exception group
                if self._done.messages:  # the caller needs to know how many were published
                    error.args = (f"{error}; {self._done.messages} messages before it were published",)
                    if isinstance(error, DaemonUnreachableError):
                        error.was_sent = True
                self._error = error
            tasks.cancel_scope.cancel()
        if self._error is not None:
            raise self._error
        return self._done

    async def _fill(self, messages: AsyncIterator[bytes]) -> None:
        try:
            async for body in messages:
                size = len(body) + self._overhead_bytes
                while self._waiting and (
                    len(self._waiting) >= _BATCH_ITEMS or self._waiting_bytes + size > _BATCH_BYTES
                ):
                    self._went.clear()
                    await self._went.wait()
                if not self._waiting:
                    self._came.set()
                self._waiting.append(body)
                self._waiting_bytes += size
        except Exception as error:
            self._error = error
        self._has_ended = True
        self._came.set()

    async def _next_batch(self) -> list[bytes]:
        while not self._waiting and not self._has_ended:
            self._came.clear()
            await self._came.wait()
        bodies, self._waiting, self._waiting_bytes = self._waiting, [], 0
        self._went.set()
        return bodies

    async def _report_wait(self, scope: anyio.CancelScope) -> None:
        with scope:
            await anyio.sleep(_WAIT_REPORTED_S)
            if self._on_wait is not None and not self._outages.is_lost:
                self._on_wait()

    async def _publish(self, bodies: list[bytes]) -> None:
        """Publish a batch. If it is refused, split it: a half may fit, or may not contain the refused message."""
        most, tries = len(bodies), 0
        until_s = anyio.current_time() + self._timeout_s
        while bodies:
            part = bodies[:most]
            if self._publisher is None:  # such a batch is not refused at once, but waits until all of it fits
                asked_s = anyio.current_time()
                del part[await self._room.take([len(each) for each in part]) :]
                until_s += anyio.current_time() - asked_s
            try:
                ids = await self._post_over_outages(part, until_s)
            except Dep2pError as error:
                is_full = isinstance(error, QueueFullError)
                if isinstance(error, QueueIsDistributedError) and self._publisher is not None:
                    self._publisher = None  # each of its nodes has numbers of its own
                elif len(part) > 1 and (is_full or is_malformed(error)):
                    most = len(part) // 2
                elif is_full and anyio.current_time() < until_s:
                    tries += 1
                    await anyio.sleep_until(min(until_s, anyio.current_time() + _ROOM.after(tries)))
                else:
                    raise
                continue
            done = self._done
            self._done = QueuedMany(
                messages=done.messages + len(part),
                bytes=done.bytes + sum(map(len, part)),
                first_id=done.first_id or ids[0],
                last_id=ids[-1],
            )
            bodies, most, tries = bodies[len(part) :], 2 * len(part), 0
            until_s = anyio.current_time() + self._timeout_s

    async def _ask_briefly[R: AdminReply](self, request: AdminRequest[R]) -> R:
        with anyio.move_on_after(_ROOM_ANSWER_S):
            return await self._calls.operate(request)
        raise RequestTimeoutError("the broker has not described its queue in time")

    async def _post_over_outages(self, bodies: list[bytes], until_s: float) -> tuple[str, ...]:
        async def attempt() -> tuple[str, ...] | Dep2pError:
            """Raise the errors that are retried, and return the others."""
            try:
                return await self._post(bodies, until_s)
            except Dep2pError as error:
                if self._may_repeat(error):
                    raise
                return error

        try:
            outcome = await attempt()
        except Dep2pError as error:
            self._outages.lost(error)
            outcome = await self._outages.over(attempt)
            self._outages.resumed()
        if isinstance(outcome, Dep2pError):
            raise outcome
        return outcome

    def _may_repeat(self, error: Dep2pError) -> bool:
        if not self._done.messages or code_of(error) not in NOT_NOW:  # a wrong address is an error at once
            return False
        return self._publisher is not None or (isinstance(error, DaemonUnreachableError) and not error.was_sent)

    async def _post(self, bodies: list[bytes], until_s: float) -> tuple[str, ...]:
        messages = (replace(self._template, body=b64encode(bodies[0]).decode("ascii")),)
        wait_s = 0.0
        if self._publisher is not None:
            batch = NewQueueBatch(messages=messages, publisher=self._publisher, number=self._done.messages + 1)
        else:
            wait_s = max(0.0, until_s - anyio.current_time())
            batch = NewQueueBatch(messages=messages, timeout_s=None if wait_s == math.inf else wait_s)
        timeout_s = wait_s + ANSWER_TIMEOUT_S
        # Send binary items: base64 and JSON would cost more than all other work on a message.
        items = b"".join(map(encode_item, [encode(reply_fields(batch)), *bodies[1:]]))
        transport = self._calls.transport
        status, answer = await transport.raw("POST", self._path, items, params=self._calls.params, timeout_s=timeout_s)
        return transport.reply(status, answer, PublishedBatch).ids
