"""Divides the batches that dep2p makes for a user, so that each part fits into its queue.

A publish waits until all of its messages fit, which may be never in a queue that holds delayed ones. Trying a batch
with a short timeout would not do: the outcome of a publish that times out at another member is unknown.
"""

import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import accumulate
from typing import Final, Protocol

from dep2p.base.seams import time
from dep2p.errors import Dep2pError
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, DescribeQueue, DescribeRoute, MessageInfo
from dep2p.protocols.queues.clients.replay import import_batches
from dep2p.protocols.queues.names import is_ephemeral

_FRESH_S: Final = 30.0
"""How long the room that was found is relied on."""
_SINGLES: Final = 8
"""The messages that go one by one into a full queue, before it is asked again."""


class _Asking(Protocol):
    def __call__[R: AdminReply](self, request: AdminRequest[R], /) -> Awaitable[R]: ...


class BatchRoom:
    """Uses half of the room that it finds, since others publish too, and asks again when that is spent."""

    def __init__(self, ask: _Asking, queue: str) -> None:
        self._ask = ask
        self._queue = queue
        self._items = 0.0
        self._bytes = 0.0
        self._singles = 0
        self._stale_at = -math.inf

    async def take(self, sizes: Sequence[int]) -> int:
        """Return how many messages to publish next, of those with these sizes: at least one."""
        if is_ephemeral(self._queue):  # it is never full
            return len(sizes)
        if self._singles:
            self._singles -= 1
        elif len(sizes) > 1 and (time.monotonic() >= self._stale_at or self._fitting(sizes) < len(sizes)):
            await self._look()
            self._singles = 0 if self._fitting(sizes) > 1 else _SINGLES
        count = max(1, self._fitting(sizes))
        self._items -= count
        self._bytes -= sum(sizes[:count])
        return count

    def _fitting(self, sizes: Sequence[int]) -> int:
        return int(min(self._items, sum(total <= self._bytes for total in accumulate(sizes))))

    async def _look(self) -> None:
        try:
            info = await self._ask(DescribeQueue(queue=self._queue))
            items, size, options = info.messages, info.bytes, info.options
            if info.shards and (2 * items > options.items_max or 2 * size > options.bytes_max):
                # The limits apply to each shard, and any may get the whole part.
                shards = (await self._ask(DescribeRoute(queue=self._queue))).partitions
                items, size = max(each.messages for each in shards), max(each.bytes for each in shards)
            self._items, self._bytes = (options.items_max - items) / 2, (options.bytes_max - size) / 2
        except Dep2pError:  # the publish reports the cause, or works without the controller
            self._items = self._bytes = math.inf
        self._stale_at = time.monotonic() + _FRESH_S


async def import_in_parts(
    room: BatchRoom,
    messages: Iterable[MessageInfo],
    items_max: int,
    publish: Callable[[Sequence[MessageInfo]], Awaitable[object]],
) -> int:
    """Publish exported messages in order, and return how many."""
    total = 0
    for batch in import_batches(messages, items_max):
        while batch:
            count = await room.take([len(each.body) for each in batch])
            await publish(batch[:count])
            del batch[:count]
            total += count
    return total
