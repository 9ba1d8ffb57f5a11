"""Saves the jobs that a shard has taken since it was replaced by force, before the controller deletes the shard.

The shard's node does not know of the replacement, and neither does a publisher with an old table. The controller
freezes the shard as for a move, reads it, and publishes its new and unfinished jobs to the queue.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, Literal

import msgspec
import trio

from dep2p.base.seams import entropy
from dep2p.errors import ProtocolError
from dep2p.node.queues.broker.interfaces import ShardPublisher
from dep2p.node.queues.distributed.shard_client import ShardClient
from dep2p.protocols.queues.attributes import encode_attributes, readable_attributes
from dep2p.protocols.queues.flow.moves import ShardStage
from dep2p.protocols.queues.message import QueuedMessage, decode_row
from dep2p.protocols.queues.operations.moves import (
    ReadShard,
    ShardChannelState,
    ShardPart,
    ShardState,
    ShardTrail,
    StageShard,
    TrailShard,
)
from dep2p.protocols.queues.ordering.placement import ShardLocation
from dep2p.protocols.queues.records import MessageRow
from dep2p.protocols.queues.wire.frames import PUBLISHER_BYTES, WireMessage

logger: logging.Logger = logging.getLogger("dep2p.queues")

_STAGES: Final[tuple[ShardStage, ...]] = ("serving", "copying", "draining", "frozen")
_MARGIN_US: Final = 10_000_000
"""Jobs from so long before the replacement are saved too, because no two clocks agree exactly."""
_POLL_S: Final = 0.25
_POLLS: Final = 40
"""How often one try asks whether the shard's running jobs have ended."""
_STATE_BYTES_MAX: Final = 134_217_728


class ShardHandover:
    """The handover of one shard. After an error the next try goes on with the job that has failed."""

    def __init__(
        self, shards: ShardClient, location: ShardLocation, replaced_us: int, wall_us: Callable[[], int]
    ) -> None:
        """``replaced_us``: the time of the replacement on the clock ``wall_us``; 0 saves every unfinished job."""
        self._shards = shards
        self._location = location
        self._replaced_us = replaced_us
        self._wall_us = wall_us
        self._secret = entropy.token_hex(16)
        self._publisher = entropy.token_bytes(PUBLISHER_BYTES)
        self._number = 0
        """The number of the move under which the shard is frozen; 0 if it has no jobs."""
        self._saved: set[int] = set()
        self._new_from_us = 0
        self._new_after_seq: int | None = None

    async def freeze(self) -> None:
        """Make the shard refuse publishes, and deliver nothing more. Raises what its node raises."""
        trail = await self._shards.ask(self._location.node, TrailShard(queue=self._location.shard))
        if trail.stage not in _STAGES:
            self._number = 0
            return
        self._find_new(trail)
        self._number = trail.number + (trail.stage == "serving")
        for stage in _STAGES[max(1, _STAGES.index(trail.stage)) :]:
            await self._enter(stage)

    def _find_new(self, trail: ShardTrail) -> None:
        """Translate the time of the replacement for the shard, whose clock may be wrong after a boot."""
        age_us = self._wall_us() - self._replaced_us + _MARGIN_US
        self._new_from_us = (trail.wall_us or self._wall_us()) - age_us if self._replaced_us else 0
        if trail.wall_us and trail.loaded_for_s * 1e6 < age_us and self._new_after_seq is None:
            self._new_after_seq = trail.loaded_seq

    async def _enter(self, stage: ShardStage) -> bool:
        request = StageShard(queue=self._location.shard, number=self._number, stage=stage, secret=self._secret)
        return (await self._shards.ask(self._location.node, request)).is_ready

    async def save(self, queue: ShardPublisher) -> bool:
        """Publish the frozen shard's jobs. Returns False while some of them still run. Raises what the nodes raise."""
        if not self._number:
            return True
        for _ in range(_POLLS):
            if await self._enter("frozen"):
                break
            await trio.sleep(_POLL_S)
        else:
            return False
        channels = (await self._state()).channels

        async def save(seq: int, meta: bytes, body: bytes) -> None:
            await self._save(queue, decode_row(MessageRow(0, seq, meta, body)))

        for name in channels:
            await self._each_dead_letter(name, save)
        after = 0
        while rows := (await self._read("messages", after)).messages:
            for row in rows:
                if not channels or not all(_is_done(each, row[0]) for each in channels.values()):
                    await save(*row)
            after = _later(after, rows[-1][0])
        if self._saved:
            node, shard = self._location
            logger.warning(
                "%d jobs that the replaced shard %r at %s took were published again", len(self._saved), shard, node
            )
        return True

    async def _each_dead_letter(self, channel: str, save: Callable[[int, bytes, bytes], Awaitable[None]]) -> None:
        after = 0
        while rows := (await self._read("dead", after, channel)).dead:
            for _id, seq, _time, _attempts, meta, body, _history in rows:
                await save(seq, meta, body)
            after = _later(after, rows[-1][0])

    async def _save(self, queue: ShardPublisher, message: QueuedMessage) -> None:
        is_after_start = self._new_after_seq is not None and message.seq > self._new_after_seq
        if message.seq in self._saved or not (is_after_start or message.published_us >= self._new_from_us):
            return
        delay_ms = max(0, message.due_us - self._wall_us()) // 1000
        attributes = replace(readable_attributes(message.attributes), delay_ms=delay_ms)
        messages = [WireMessage(encode_attributes(attributes), message.body)]
        (destination,) = await queue.destinations(messages, is_stale=not self._saved)
        await queue.publish_sequenced(destination, messages, (self._publisher, len(self._saved) + 1))
        self._saved.add(message.seq)

    async def _state(self) -> ShardState:
        raw = b""
        while True:
            part = await self._read("state", len(raw))
            raw += part.state
            if len(raw) >= min(part.end, _STATE_BYTES_MAX) or not part.state:
                break
        try:
            return msgspec.msgpack.decode(raw, type=ShardState)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ProtocolError(f"the node {self._location.node} sent a malformed state: {error}") from None

    async def _read(self, part: Literal["messages", "dead", "state"], after: int, channel: str = "") -> ShardPart:
        request = ReadShard(queue=self._location.shard, secret=self._secret, part=part, after=after, channel=channel)
        return await self._shards.ask(self._location.node, request)


def _is_done(channel: ShardChannelState, seq: int) -> bool:
    return seq <= channel.ack_floor or any(low <= seq <= high for low, high in channel.done)


def _later(before: int, number: int) -> int:
    if number <= before:
        raise ProtocolError("a replaced shard sent rows out of their order")
    return number
