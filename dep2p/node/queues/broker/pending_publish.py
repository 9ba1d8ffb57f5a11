"""A publish that waits to become durable, and the tasks that wait for it."""

import copy
from collections.abc import Callable, Sequence

from dep2p.base.concurrency.latch import Latch
from dep2p.errors import Dep2pError, StoreError
from dep2p.node.queues.broker.waiting_publishes import WaitingPublish
from dep2p.protocols.queues.deduplication import OnDone, PendingPublish
from dep2p.protocols.queues.message import NewMessage

OnPublished = Callable[[Sequence[tuple[int, int]], Dep2pError | None], None]


class Pending:
    """Messages and bytes that are not durable yet."""

    __slots__ = ("bytes", "items")

    def __init__(self) -> None:
        self.items: int = 0
        self.bytes: int = 0

    def add(self, items: int, size_bytes: int, on_published: OnPublished) -> OnDone:
        """Count a publish until the first call of the result, which passes the outcome on: known, or in doubt."""
        self.items += items
        self.bytes += size_bytes
        waiting = [on_published]

        def done(publish: PendingPublish) -> None:
            if not waiting:
                return
            self.remove(items, size_bytes)
            error = publish.error
            if error is None:
                waiting.pop()(publish.points(), None)
            else:
                waiting.pop()((), error if isinstance(error, Dep2pError) else StoreError(str(error)))

        return done

    def remove(self, items: int, size_bytes: int) -> None:
        """Count a publish no more."""
        self.items -= items
        self.bytes -= size_bytes


class WaitedPublish:
    """Messages that go to a queue as one publish, and the tasks that wait for its outcome. When a wait is cancelled,
    the publish goes on."""

    __slots__ = ("done", "error", "points")

    def __init__(self) -> None:
        self.done: Latch = Latch()
        self.points: Sequence[tuple[int, int]] | None = None
        """The ids, when the messages are durable."""
        self.error: Dep2pError | None = None

    def finish(self, points: Sequence[tuple[int, int]], error: Dep2pError | None) -> None:
        """Wake the tasks: the outcome is known, or in doubt."""
        self.points, self.error = points if error is None else None, error
        self.done.set()

    async def wait(self) -> list[tuple[int, int]]:
        """Wait for `finish`: return the ids, or raise the error."""
        await self.done.wait()
        if self.error is not None:
            raise copy.copy(self.error)
        return list(self.points or ())


class JoinedPublish(WaitedPublish):
    """A publish that has one message of each of several tasks."""

    __slots__ = ("alone", "left", "messages")

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[NewMessage] = []
        self.alone: dict[int, tuple[WaitingPublish, WaitedPublish]] = {}
        """By their indices in `messages`, the publishes that replace this one after the queue has refused it."""
        self.left: set[int] = set()
        """The indices of the messages whose tasks were cancelled. These do not wait for room."""
