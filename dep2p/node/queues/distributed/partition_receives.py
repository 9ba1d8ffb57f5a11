"""The requests that receives send to single partitions. One whose answer is overdue goes on for the next receive.

A receive waits only briefly for a partition, so that a slow one holds up no other. Over a thin link each large answer
takes longer than that, and asking anew would send the same messages for ever.
"""

import contextlib
from collections.abc import Callable, Hashable
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.base.flag import Flag
from dep2p.errors import Dep2pError
from dep2p.node.queues.call_watch import CallWatch
from dep2p.node.queues.remote.abandoned_receives import Ask, Receivings, Start
from dep2p.protocols.queues.admin import (
    AdminReply,
    AdminRequest,
    ChangeInvisible,
    ReadFailoverGroup,
    ReceivedMessage,
    ReceivedMessages,
    ReceiveMessages,
)

_KEPT_BYTES_MIN: Final = 16_384
"""A smaller answer that nobody waits for is released at once: it costs little to send again."""
_KEPT_SHARE: Final = 0.75
"""The part of its invisible duration for which an answer waits for the next receive."""
_FRESH_S: Final = 1.0
"""An answer that has waited longer gets its whole invisible duration again."""
_STORE_S: Final = 1.0
"""The time that a store gets for a request that has reached its node."""
_RENEWALS_MAX: Final = 8
"""Requests to one node at once. A link takes 16, and others use it too."""


class PartitionReceive:
    """One request to one partition, which runs beside the receive that waits for it."""

    def __init__(self, receivings: Receivings, ask: Ask, request: ReceiveMessages) -> None:
        self.ask: Ask = ask
        self.request: ReceiveMessages = request
        self.watch: CallWatch = CallWatch()
        self.is_remote: bool = False
        """Whether the request has gone to another node."""
        self.is_answered: bool = False
        self.is_over: bool = False
        """Whether nobody may take it any more."""
        self._receivings = receivings
        self._due_s = trio.current_time() + request.wait_s
        self._outcome: ReceivedMessages | Exception = ReceivedMessages(messages=())
        self._wanted = Flag(trio.Event)
        """Set while a receive waits for the answer."""
        self._wanted.set()
        self._left = Flag(trio.Event)
        self._ready = trio.Event()

    @property
    def is_overdue(self) -> bool:
        """Whether the partition's own wait for messages is over."""
        return trio.current_time() >= self._due_s

    async def run(self) -> None:
        """Send the request, and hold its answer until a receive wants it or it is no longer worth keeping."""
        try:
            with self.watch.running():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._end_if_hung)
                    await self._receive()
                    nursery.cancel_scope.cancel()
                while not self._wanted.is_set() and not self.is_over:
                    await self._keep()
        finally:
            self._ready.set()

    async def _receive(self) -> None:
        try:
            self._outcome = await self._receivings.receive(self._ask_noting_sent, self.request)
        except Exception as error:  # the receive that waits raises it
            self._outcome, self.is_over = error, True
            return
        self.is_answered = True
        if self.is_over:  # the answer has overtaken the cancellation
            self.end()

    async def _end_if_hung(self) -> None:
        """End a request that was left, if its node answers a later one first: then its store is slow, not its link."""
        while True:
            await self._left.wait()
            self._left.clear()
            with trio.move_on_after(_STORE_S):
                await self._wanted.wait()
                continue  # a receive waits for it again, so the questions would only load the link
            await trio.sleep(max(_STORE_S, await self._echo_s()))  # the request may only now have arrived
            await self._echo_s()
            if not self._wanted.is_set() and not self.is_answered:
                self.end()

    async def _echo_s(self) -> float:
        """Ask what a broker answers from memory, and return how long that took."""
        asked_s = trio.current_time()
        with contextlib.suppress(Dep2pError):  # a refusal has crossed the link too
            await self.ask(ReadFailoverGroup())
        return trio.current_time() - asked_s

    async def _ask_noting_sent[R: AdminReply](
        self, request: AdminRequest[R], *, on_sent: Callable[[], None] | None = None
    ) -> R:
        def note_sent() -> None:
            self.is_remote = True
            if on_sent is not None:
                on_sent()

        return await self.ask(request, on_sent=note_sent)

    async def _keep(self) -> None:
        """Wait until a receive wants the answer, or else end. That receive may leave again during the renewal."""
        assert isinstance(self._outcome, ReceivedMessages)
        messages, arrived_s = self._outcome.messages, trio.current_time()
        if sum(len(each.body) for each in messages) >= _KEPT_BYTES_MIN:
            with trio.move_on_after(_KEPT_SHARE * min(each.invisible_s for each in messages)):
                await self._wanted.wait()
        if not self._wanted.is_set():
            self.end()
        elif trio.current_time() > arrived_s + _FRESH_S:
            self._outcome = ReceivedMessages(messages=await self._renewed(messages))

    async def _renewed(self, messages: tuple[ReceivedMessage, ...]) -> tuple[ReceivedMessage, ...]:
        """Restart the invisible duration of messages, and leave out those that may no longer be held."""
        asked, renewed = self.request, list[ReceivedMessage]()
        turns = trio.Semaphore(_RENEWALS_MAX)

        async def renew(message: ReceivedMessage) -> None:
            wanted = ChangeInvisible(
                queue=asked.queue, channel=asked.channel, handle=message.handle, invisible_s=asked.invisible_s
            )
            async with turns:
                with contextlib.suppress(Dep2pError):  # its node delivers it again
                    renewed.append(replace(message, invisible_s=(await self.ask(wanted)).invisible_s))

        async with trio.open_nursery() as nursery:
            for each in messages:
                nursery.start_soon(renew, each)
        by_handle = {each.handle: each for each in renewed}
        return tuple(by_handle[each.handle] for each in messages if each.handle in by_handle)

    async def answer(self) -> ReceivedMessages:
        """Wait for the answer. Raises the error of the request. After a cancellation, call `leave` or `end`."""
        self._wanted.set()
        await self._ready.wait()
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome

    def leave(self) -> bool:
        """Let the request go on without a receive that waits. Return False if it is too late for that."""
        if self._ready.is_set():
            return False
        self._wanted.clear()
        self._left.set()
        return True

    def end(self) -> None:
        """Give up the request, and release its messages at their node without an attempt."""
        self.is_over = True
        self.watch.scope.cancel()
        if isinstance(self._outcome, ReceivedMessages) and self._outcome.messages:
            self._receivings.end_soon(self.ask, self.request)


class PartitionReceives:
    """Starts the requests of one queue's receives, and passes overdue ones on to the next receive of the same kind."""

    def __init__(self, receivings: Receivings, start: Start) -> None:
        self._receivings = receivings
        self._start = start
        self._left: list[tuple[Hashable, PartitionReceive]] = []

    def left(self, kind: Hashable) -> list[PartitionReceive]:
        """Return the requests of a kind that go on although no receive waits for them."""
        self._left = [each for each in self._left if not each[1].is_over]
        return [each for its_kind, each in self._left if its_kind == kind]

    def take(self, kind: Hashable, ask: Ask, request: ReceiveMessages) -> PartitionReceive:
        """Return a request of this kind that was left, or else start ``request``. Raises StreamClosedError."""
        if left := self.left(kind):
            self._left.remove((kind, left[0]))
            return left[0]
        started = PartitionReceive(self._receivings, ask, request)
        self._start(started.run)
        return started

    def give_back(self, kind: Hashable, taken: PartitionReceive) -> None:
        """Take back a request whose receive waits no longer. It goes on only if another node's answer is overdue."""
        if taken.is_remote and taken.is_overdue and taken.leave():
            self._left.append((kind, taken))
        else:
            taken.end()
