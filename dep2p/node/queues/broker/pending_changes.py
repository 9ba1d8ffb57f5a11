"""Administrative changes that wait for their commit, and the tasks that wait for them."""

import copy
from collections.abc import Callable
from dataclasses import fields
from typing import Any, Final

import outcome
import trio

from dep2p.protocols.queues.records import StoreBatch
from dep2p.protocols.queues.registry.changes import Plan
from dep2p.protocols.queues.registry.registry import QueueKey

_BATCH_CHANGES: Final = 256


class PendingChange[T]:
    """One change. A cancelled caller does not stop it."""

    def __init__(self, queue: QueueKey, plan: Plan[T]) -> None:
        self.queue: QueueKey = queue
        self._plan = plan
        self._done = trio.Event()
        self._outcome: outcome.Outcome[T] | None = None

    def write(self, batch: StoreBatch) -> Callable[[], None] | None:
        """Write the change into a batch; return the step that follows the commit, or None when the plan refuses."""
        try:
            apply = self._plan(batch)
        except Exception as error:  # its caller raises it
            self._end(outcome.Error(error))
            return None
        return lambda: self._end(outcome.capture(apply))

    def fail(self, error: Exception) -> None:
        """Give the caller an error of the store."""
        self._end(outcome.Error(copy.copy(error)))

    def _end(self, result: "outcome.Outcome[T]") -> None:
        if self._outcome is None:
            self._outcome = result
            self._done.set()

    async def wait(self) -> T:
        """Return the result of the change, or raise its error."""
        await self._done.wait()
        assert self._outcome is not None
        return self._outcome.unwrap()


class PendingChanges:
    """The changes of one engine. They go in batches of their own, one change of a queue at a time."""

    def __init__(self) -> None:
        self.waiting: list[PendingChange[Any]] = []
        self.batch: StoreBatch | None = None
        """The batch that the store is writing."""
        self._written: dict[QueueKey, tuple[PendingChange[Any], Callable[[], None]]] = {}

    def take(self) -> StoreBatch:
        """Return the next batch."""
        batch = self.batch = StoreBatch()
        waiting, self.waiting = self.waiting, []
        for change in waiting:
            if change.queue in self._written or len(self._written) >= _BATCH_CHANGES:
                self.waiting.append(change)
                continue
            before = _size(batch)
            apply = change.write(batch)
            if apply is not None and _size(batch) == before:  # it is so already, or lives in memory only
                apply()
            elif apply is not None:
                self._written[change.queue] = change, apply
        return batch

    def committed(self) -> None:
        """Change memory as the batch has changed the store."""
        written, self._written, self.batch = self._written, {}, None
        for _change, apply in written.values():
            apply()

    def failed(self, error: Exception) -> None:
        """Give up the changes of the batch: nothing has changed."""
        self.doubt(error)
        self._written, self.batch = {}, None

    def doubt(self, error: Exception) -> None:
        """Report an error to the callers of the batch, which may still be committed."""
        for change, _apply in self._written.values():
            change.fail(error)

    def refuse(self, error: Exception) -> None:
        """Give up the changes that are in no batch yet."""
        waiting, self.waiting = self.waiting, []
        for change in waiting:
            change.fail(error)


def _size(batch: StoreBatch) -> int:
    return sum(len(getattr(batch, each.name)) for each in fields(batch))
