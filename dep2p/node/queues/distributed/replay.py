"""Replays the dead letters of a distributed queue's exclusive channel, each in the shard that has its key now.

After an expansion, a dead letter can be in a shard that has handed its key over. Replayed there, it would run beside
the key's other messages.
"""

import logging
from collections.abc import Collection
from contextlib import suppress
from typing import Final

import trio

from dep2p.errors import MessageTooLargeError, ProtocolError, QueueAccessError, QueueMessageNotFoundError
from dep2p.errors.outside_text import one_line
from dep2p.node.queues.distributed.shard_client import ShardClient
from dep2p.protocols.queues.admin import (
    COUNT_MAX,
    DEAD_IDS_MAX,
    DeadLetterInfo,
    DeleteDeadLetters,
    ListDeadLetters,
    ReplayDeadLetters,
)
from dep2p.protocols.queues.names import logical_partition
from dep2p.protocols.queues.operations.replays import PIECE_BYTES, AdoptDeadLetter, ReadDeadLetter
from dep2p.protocols.queues.ordering.placement import ShardLocation
from dep2p.protocols.queues.queue import Queue

logger: logging.Logger = logging.getLogger("dep2p.queues")

_DELETE_S: Final = 60.0
"""The timeout for deleting the dead letters that other shards have taken."""


class KeyedReplay:
    """One replay. Its methods raise what the nodes raise."""

    def __init__(self, shards: ShardClient, queue: Queue, channel: str) -> None:
        self._shards = shards
        self._queue = queue
        self._channel = channel
        self._has_warned = False

    async def plan(self, partition: int, ids: Collection[int] | None) -> dict[int, int]:
        """Return the partition for each dead letter of a shard, or for those with these ids, by the id there."""
        location = self._queue.locations[partition]
        targets: dict[int, int] = {}
        after = min(ids) - 1 if ids else 0
        while True:
            request = ListDeadLetters(queue=location.shard, channel=self._channel, after=max(0, after), count=COUNT_MAX)
            page = await self._shards.ask(location.node, request)
            for each in page.dead_letters:
                if ids is None or each.id in ids:
                    targets[each.id] = self._target(each, partition)
            if not (page.more and page.dead_letters):
                return targets
            after = page.dead_letters[-1].id
            if ids and after >= max(ids):
                return targets

    def _target(self, letter: DeadLetterInfo, partition: int) -> int:
        return self._queue.routes.of(logical_partition(letter.key)).partition if letter.key else partition

    async def perform(self, partition: int, targets: dict[int, int]) -> int:
        """Replay the dead letters of a `plan`; return how many."""
        source = self._queue.locations[partition]
        staying: list[int] = []
        carried: list[int] = []
        try:
            for letter_id, target in targets.items():
                with suppress(QueueMessageNotFoundError):  # deleted meanwhile
                    is_carried = target != partition and await self._carry(source, letter_id, target)
                    (carried if is_carried else staying).append(letter_id)
        finally:
            # Only now, so that a failure between the two steps repeats a job and never loses one.
            with trio.move_on_after(_DELETE_S, shield=True):
                await self._act(source, DeleteDeadLetters, carried)
        return len(carried) + await self._act(source, ReplayDeadLetters, staying)

    async def _act(
        self, shard: ShardLocation, kind: type[ReplayDeadLetters | DeleteDeadLetters], ids: list[int]
    ) -> int:
        count = 0
        for start in range(0, len(ids), DEAD_IDS_MAX):
            request = kind(queue=shard.shard, channel=self._channel, ids=tuple(ids[start : start + DEAD_IDS_MAX]))
            with suppress(QueueMessageNotFoundError):
                count += (await self._shards.ask(shard.node, request)).messages
        return count

    async def _carry(self, source: ShardLocation, letter_id: int, partition: int) -> bool:
        """Replay one dead letter in another shard. Return False if a node cannot do that."""
        channel, target = self._channel, self._queue.locations[partition]
        try:
            letter = await self._shards.ask(
                source.node, ReadDeadLetter(queue=source.shard, channel=channel, dead_id=letter_id)
            )
            size = len(letter.body)
            for at in range(0, max(1, size), PIECE_BYTES):
                piece = letter.body[at : at + PIECE_BYTES]
                await self._shards.ask(
                    target.node,
                    AdoptDeadLetter(
                        queue=target.shard, channel=channel, meta=letter.meta, size=size, at=at, piece=piece
                    ),
                )
        except (ProtocolError, QueueAccessError, MessageTooLargeError) as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "dead letters of the queue %r are replayed in their old partition, so they may run beside other "
                    "messages of their keys: %s",
                    self._queue.name,
                    one_line(str(error)),
                )
            return False
        return True
