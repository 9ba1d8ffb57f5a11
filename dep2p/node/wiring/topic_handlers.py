"""The topic handlers of a node: one task and one subscription each."""

import logging
from contextlib import AbstractAsyncContextManager

import trio

from dep2p.calls.handler_names import HandlerIndex, HandlerName
from dep2p.calls.topic_handlers import TopicHandler
from dep2p.node.pubsub.subscription import Subscription

_logger = logging.getLogger("dep2p.messaging")


class _TopicHandlerTask:
    """The task of one handler."""

    def __init__(self, name: HandlerName) -> None:
        self.name = name
        self.scope = trio.CancelScope()
        self.started, self.ended = trio.Event(), trio.Event()
        self.messages: Subscription | None = None

    async def stop(self, *, is_replaced: bool = False) -> None:
        """Take no new messages. The buffered ones are still handled."""
        if not self.started.is_set():
            await self.started.wait()
        assert self.messages is not None
        self.messages.close()
        if is_replaced:
            self.messages._mark_replaced()  # pyright: ignore[reportPrivateUsage]


class TopicHandlers:
    """Runs them in the node's nursery, so that an error of a subscription ends the node's block."""

    def __init__(self, nursery: trio.Nursery, drain_timeout_s: float) -> None:
        self._nursery = nursery
        self._drain_timeout_s = drain_timeout_s
        self._tasks: HandlerIndex[_TopicHandlerTask] = HandlerIndex()

    def add(
        self,
        name: HandlerName,
        opening: AbstractAsyncContextManager[Subscription],
        handler: TopicHandler,
        *,
        replace: bool,
    ) -> None:
        """Subscribe in the background, and call ``handler`` with each message.

        The handlers that it replaces stop once it has subscribed, so that no message falls between them. A durable one
        stops first, since its position keeps the messages.
        """
        task = _TopicHandlerTask(name)
        predecessors = [each for each in self._tasks.namesakes(name) if name.replaces(each.name, is_asked=replace)]

        async def run() -> None:
            if name.durable:
                await self._retire(predecessors)
            with task.scope:
                async with opening as messages:
                    await self._retire(predecessors)
                    task.messages = messages
                    task.started.set()
                    await handler.run(messages, _logger)
            if task.scope.cancelled_caught:
                _logger.warning(
                    "the replaced handler %r did not finish within drain_timeout_s, and is cancelled", name.name
                )
            self._tasks.discard(name, task)
            task.ended.set()

        self._tasks.add(name, task)
        self._nursery.start_soon(run)

    async def _retire(self, predecessors: list[_TopicHandlerTask]) -> None:
        while predecessors:
            earlier = predecessors.pop()
            await earlier.stop(is_replaced=True)
            earlier.scope.deadline = min(earlier.scope.deadline, trio.current_time() + self._drain_timeout_s)
            if earlier.name.durable:
                await earlier.ended.wait()

    @property
    def has_any(self) -> bool:
        """Whether a handler is registered."""
        return bool(self._tasks.all())

    async def all_started(self) -> None:
        """Wait until each handler has its subscription."""
        await trio.lowlevel.checkpoint()
        for task in self._tasks.all():
            await task.started.wait()

    async def drain(self) -> None:
        """Take no new messages, and wait until the buffered ones are handled."""
        await self.all_started()
        for task in self._tasks.all():
            await task.stop()
        for task in self._tasks.all():
            await task.ended.wait()
