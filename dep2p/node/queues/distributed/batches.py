"""A batch of jobs on a queue whose partitions are on several nodes: each shard has the outcomes of its own jobs."""

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Final
from zlib import crc32

import trio
from msgspec.structs import replace

from dep2p.base.concurrency.exception_groups import open_nursery_unwrapped
from dep2p.errors import (
    NotOwnerError,
    OverloadedError,
    PartitionMovedError,
    ProtocolNotSupportedError,
    QueueNotFoundError,
    StoreError,
)
from dep2p.node.queues.distributed.interfaces import MemberQueues, PlacementSource
from dep2p.node.queues.types import UNREACHABLE_ERRORS
from dep2p.protocols.queues.admin import AdminReply
from dep2p.protocols.queues.operations.batches import (
    FAILING_MAX,
    BatchCancelled,
    BatchForgotten,
    BatchPage,
    BatchRequest,
    CancelBatch,
    ForgetBatch,
    ReadOutcomes,
    SubmitJobs,
    after_of,
    positions_of,
)
from dep2p.protocols.queues.ordering.placement import Placement, ShardLocation
from dep2p.protocols.queues.range_set import joined
from dep2p.protocols.queues.wire.frames import WireMessage

_CONNECT_S: Final = 1.0
"""How long a node without a connection may hold up the answers of the others, plus round trips."""
_NOT_NOW: Final = (
    *UNREACHABLE_ERRORS,
    NotOwnerError,
    OverloadedError,
    PartitionMovedError,
    ProtocolNotSupportedError,
    QueueNotFoundError,
    StoreError,
)


class DistributedBatches:
    """This node's batches on one distributed queue. It asks the shards itself, so the controller may be away."""

    def __init__(self, queue: PlacementSource, at: Callable[[str], MemberQueues], is_up: Callable[[str], bool]) -> None:
        self._queue = queue
        self._at = at
        self._is_up = is_up
        self._away: set[str] = set()
        """The nodes that did not answer the last request."""

    async def submit(self, request: SubmitJobs, messages: Sequence[WireMessage], timeout_s: float) -> None:
        """Publish jobs to one shard. Trying another after a timeout, as a plain publish does, could run them twice.

        Raises PartitionMovedError if the table was old.
        """
        used = await self._queue.placement()
        turn = crc32(f"{request.batch}/{request.first}".encode())  # a repeated request meets its first try
        location = used.locations[used.candidates(request.key, turn, self._away.__contains__)[0]]
        try:
            await self._at(location.node).publish_to_broker(location.shard, messages, timeout_s)
        except (PartitionMovedError, QueueNotFoundError) as error:
            await self._queue.placement(used)
            raise PartitionMovedError(str(error)) from None

    async def read(self, request: ReadOutcomes) -> BatchPage:
        """Join the pages of the shards that answer."""
        positions = positions_of(request.after)
        pages, away = await self._ask_all(lambda each: replace(request, after=after_of({0: positions.get(each, 0)})))
        positions |= {partition: positions_of(page.after).get(0, 0) for partition, page in pages.items()}
        parts = pages.values()
        return BatchPage(
            outcomes=tuple(job for page in parts for job in page.outcomes),
            after=after_of(positions),
            more=any(page.more for page in parts),
            taken=tuple(joined(sorted(each for page in parts for each in page.taken))),
            open=sum(page.open for page in parts),
            failing=tuple(job for page in parts for job in page.failing)[:FAILING_MAX],
            failing_count=sum(page.failing_count for page in parts),
            channel=next((page.channel for page in parts if page.channel), ""),
            room_items=min((page.room_items for page in parts), default=0),
            room_bytes=min((page.room_bytes for page in parts), default=0),
            message_bytes_max=min((page.message_bytes_max for page in parts), default=0),
            partitions=len(pages) + len(away),
            away={str(partition): problem for partition, problem in away.items()},
            age_s=max((page.age_s for page in parts if page.age_s is not None), default=None),
            is_cancelled=any(page.is_cancelled for page in parts),
        )

    async def forget(self, request: ForgetBatch) -> BatchForgotten:
        """Delete the batch at each shard that answers. Raises PartitionMovedError if another does not."""
        return BatchForgotten(was_known=any(each.was_known for each in await self._change_all(request)))

    async def cancel(self, request: CancelBatch) -> BatchCancelled:
        """Cancel the batch at each shard that answers. Raises PartitionMovedError if another does not."""
        return BatchCancelled(was_known=any(each.was_known for each in await self._change_all(request)))

    async def _change_all[R: AdminReply](self, request: BatchRequest[R]) -> list[R]:
        replies, away = await self._ask_all(lambda _partition: request)
        for partition, problem in away.items():
            raise PartitionMovedError(f"the partition {partition} still has its part of the batch: {problem}")
        return list(replies.values())

    async def _ask_all[R: AdminReply](
        self, request_for: Callable[[int], BatchRequest[R]]
    ) -> tuple[dict[int, R], dict[int, str]]:
        """Return the replies by partition, and why the others are missing."""
        used = await self._queue.placement()
        replies: dict[int, R] = {}
        away: dict[int, str] = {}

        async def ask(partition: int, location: ShardLocation) -> None:
            node = location.node
            away[partition] = f"its node {node} cannot be reached"
            with trio.move_on_after(math.inf if self._is_up(node) else self._queue.allowing_for(node, _CONNECT_S)):
                try:
                    request = replace(request_for(partition), queue=location.shard)
                    replies[partition] = await self._at(node).ask_broker(request)
                    del away[partition]
                except _NOT_NOW as error:
                    away[partition] = str(error)

        async with open_nursery_unwrapped() as nursery:
            for partition, location in used.locations.items():
                nursery.start_soon(ask, partition, location)
        self._away = {used.locations[partition].node for partition in away}
        if away:
            await self._refresh(used)
        return dict(sorted(replies.items())), away

    async def _refresh(self, used: Placement) -> None:
        """Ask whether a shard has moved. Raises QueueNotFoundError if the queue was deleted."""
        passing = tuple(each for each in _NOT_NOW if each is not QueueNotFoundError)
        patience_s = max(self._queue.allowing_for(node, _CONNECT_S) for node in self._away)
        with trio.move_on_after(patience_s), contextlib.suppress(*passing):
            await self._queue.placement(used)
