"""Messages and dead letters of a distributed queue, looked at by its own name: its controller asks the nodes of its
partitions.

A reply has the controller's number of the partition, and its node. When a node is away, the request fails and names it,
so that a part is not taken for the whole; the other partitions can be read by their shards' names.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.errors import Dep2pError, PartitionMovedError, ProtocolError, QueueMessageNotFoundError, QueueNotFoundError
from dep2p.errors.own_removal import reworded
from dep2p.node.queues.broker.log_reader import not_stored
from dep2p.node.queues.distributed.partial_change import with_what_is_done
from dep2p.node.queues.distributed.replay import KeyedReplay
from dep2p.node.queues.distributed.shard_client import ShardClient
from dep2p.node.queues.types import UNREACHABLE_ERRORS
from dep2p.protocols.queues.admin import (
    ANSWER_BYTES,
    COUNT_MAX,
    AdminReply,
    BrowsedMessage,
    BrowseMessages,
    DeadLetterInfo,
    DeadLetterPage,
    DeleteDeadLetters,
    ExportMessages,
    ExportPage,
    ListDeadLetters,
    LogPosition,
    MessageCount,
    MessageInfo,
    MessageList,
    PeekMessages,
    QueueRequest,
    ReplayDeadLetters,
)
from dep2p.protocols.queues.names import message_id, parse_message_id
from dep2p.protocols.queues.operations.deferred import (
    CancelDeferred,
    CancelledMessages,
    ListDeferred,
    RescheduleDeferred,
)
from dep2p.protocols.queues.operations.offsets import DescribeProducer, FindOffsets, ReadColumns
from dep2p.protocols.queues.operations.stats import QueueStats, ReadStats, summed
from dep2p.protocols.queues.ordering.placement import ShardLocation
from dep2p.protocols.queues.queue import Queue

_ASKS: Final = 16
"""Partitions that are asked at once: the controller holds this many of their replies besides its own."""
_INDEX_BITS: Final = 10
"""Low bits of a dead letter's id that say its partition: the index among the queue's partitions in rising order.
Partitions that an expansion adds come last."""
_INDEX_MASK: Final = (1 << _INDEX_BITS) - 1


class ControllerMessages:
    """Messages and dead letters of the distributed queues of one realm. All methods raise QueueMessageNotFoundError,
    and what the nodes raise."""

    def __init__(self, shards: ShardClient) -> None:
        self._shards = shards

    async def read(self, queue: Queue, request: PeekMessages | ExportMessages | BrowseMessages) -> AdminReply:
        """List messages without taking them."""
        if isinstance(request, PeekMessages):
            return await self.peek(queue, request)
        return await (
            self.export(queue, request) if isinstance(request, ExportMessages) else self.browse(queue, request)
        )

    async def peek(self, queue: Queue, request: PeekMessages) -> MessageList:
        """The oldest messages of all partitions."""
        found: list[MessageInfo] = []

        def take(partition: int, reply: MessageList) -> None:
            found.extend(_messages(reply.messages, partition, queue.locations[partition]))
            found.sort(key=lambda message: (message.published_s, message.id))
            _cut(found, request.count)

        await self._ask(queue, dict.fromkeys(queue.locations, request), take)
        return MessageList(messages=tuple(found))

    async def export(self, queue: Queue, request: ExportMessages) -> ExportPage:
        """A part of the log, partition by partition. Raises ``ValueError`` for a position of another queue."""
        at, seq = parse_message_id(request.after) if request.after else (0, 0)
        if request.after and at not in queue.locations:
            raise ValueError("that position belongs to another queue")
        found: list[MessageInfo] = []

        def take(partition: int, reply: ExportPage) -> None:
            found.extend(_messages(reply.messages, partition, queue.locations[partition]))

        for partition in sorted(queue.locations):
            if partition < at:
                continue
            of_shard = replace(request, after="", after_seq=seq if partition == at else 0)
            await self._ask(queue, {partition: of_shard}, take)
            if found:
                break
        return ExportPage(messages=tuple(found), after=found[-1].id if found else "")

    async def positions(self, queue: Queue, position: LogPosition) -> Callable[[ShardLocation], LogPosition]:
        """Return the position for each shard: a message's own shard gets its id, the others the time of its publish."""
        if not isinstance(position, str) or position in ("start", "end"):
            return lambda _location: position
        found = (await self.browse(queue, BrowseMessages(queue=queue.name, id=position))).messages
        if not found:
            raise not_stored(queue.name, position)
        partition, seq = parse_message_id(position)
        return lambda location: message_id(0, seq) if location == queue.locations[partition] else found[0].published_s

    async def browse(self, queue: Queue, request: BrowseMessages) -> ExportPage:
        """Find messages; each request asks one partition."""
        partitions = sorted(queue.locations)
        given = request.id or request.after
        at, seq = parse_message_id(given) if given else (partitions[0], 0)
        if at not in partitions:
            raise not_stored(queue.name, given)
        own = message_id(0, seq) if seq or request.id else ""
        start = (await self.positions(queue, request.start))(queue.locations[at])
        of_shard = replace(request, start=start, id=own if request.id else "", after="" if request.id else own)
        pages: dict[int, ExportPage] = {}
        await self._ask(queue, {at: of_shard}, pages.__setitem__)
        if not pages:
            raise not_stored(queue.name, request.id or str(request.start))
        if pages[at].after:
            after = _renumbered(pages[at].after, at, queue.locations[at])
        else:
            after = next((message_id(each, 0) for each in partitions if each > at and not request.id), "")
        return ExportPage(messages=tuple(_messages(pages[at].messages, at, queue.locations[at])), after=after)

    async def by_offset(self, queue: Queue, request: FindOffsets | ReadColumns | DescribeProducer) -> AdminReply:
        """Pass a read on to its partition's shard, or return a publisher's highest number in any shard."""
        try:
            if isinstance(request, DescribeProducer):
                found = await self._shards.ask_all(queue, lambda location: replace(request, queue=location.shard))
                return max(found.values(), key=lambda each: each.number)
            location = queue.locations[queue.partition_at(request.partition)]
            if isinstance(request, ReadColumns):
                return await self._shards.ask(location.node, replace(request, queue=location.shard, partition=0))
            start = (await self.positions(queue, request.start))(location)
            of_shard = replace(request, queue=location.shard, partition=0, start=start)
            return replace(await self._shards.ask(location.node, of_shard), partitions=len(queue.locations))
        except QueueNotFoundError as error:
            raise PartitionMovedError(
                f"a partition of {queue.name!r} is moving or lost: see {_route_command(queue)}"
            ) from error

    async def of_all(
        self, queue: Queue, request: ReadStats | ListDeferred | CancelDeferred | RescheduleDeferred
    ) -> AdminReply:
        """Sum up the figures of the partitions, or list or change their deferred messages."""
        if isinstance(request, ReadStats):
            shards: dict[int, QueueStats] = {}
            await self._ask(queue, dict.fromkeys(queue.locations, request), shards.__setitem__)
            return QueueStats(channels=tuple(summed(name, list(shards.values())) for name in queue.channels))
        if isinstance(request, ListDeferred):
            return await self._deferred(queue, request)
        chosen: dict[int, list[str]] = {}
        for partition, seq in map(parse_message_id, request.ids):
            if partition in queue.locations:
                chosen.setdefault(partition, []).append(message_id(0, seq))
        done: dict[int, MessageCount] = {}
        await self._ask(
            queue, {each: replace(request, ids=tuple(ids)) for each, ids in chosen.items()}, done.__setitem__
        )
        if not done and not (isinstance(request, CancelDeferred) and request.ready):
            raise QueueMessageNotFoundError(f"none of these messages is deferred in {queue.name!r} now")
        count = sum(each.messages for each in done.values())
        if isinstance(request, RescheduleDeferred):
            return MessageCount(messages=count)
        held = [
            _renumbered(each, partition, queue.locations[partition])
            for partition, reply in sorted(done.items())
            if isinstance(reply, CancelledMessages)
            for each in reply.held
        ]
        return CancelledMessages(messages=count, held=tuple(held))

    async def _deferred(self, queue: Queue, request: ListDeferred) -> ExportPage:
        """Ask one partition; the reply leads on to the next."""
        at, seq = parse_message_id(request.after) if request.after else (min(queue.locations), 0)
        if at not in queue.locations:
            raise ValueError("that position belongs to another queue")
        pages = {at: ExportPage(messages=(), after="")}
        await self._ask(queue, {at: replace(request, after=message_id(0, seq))}, pages.__setitem__)
        page, location = pages[at], queue.locations[at]
        following = min((message_id(each, 0) for each in queue.locations if each > at), default="")
        after = _renumbered(page.after, at, location) if page.after else following
        return ExportPage(messages=tuple(_messages(page.messages, at, location)), after=after)

    async def dead_letters(self, queue: Queue, request: ListDeadLetters) -> DeadLetterPage:
        """Dead letters of all partitions, by their ids."""
        index = {partition: at for at, partition in enumerate(sorted(queue.locations))}
        found: list[DeadLetterInfo] = []
        complete_to = 1 << 63
        """The id behind which a partition may have dead letters that its reply does not hold."""
        more = False

        def take(partition: int, reply: DeadLetterPage) -> None:
            nonlocal complete_to, more
            letters = _dead_letters(reply.dead_letters, partition, index[partition], queue.locations[partition])
            if reply.more and letters:
                complete_to = min(complete_to, letters[-1].id)
                more = True
            found.extend(letters)
            found.sort(key=lambda letter: letter.id)
            more = _cut(found, request.count) or more

        asked = {
            partition: replace(request, after=max(0, (request.after - at) >> _INDEX_BITS), skip_unreachable=False)
            for partition, at in index.items()
        }
        if request.skip_unreachable:  # without a wait for the nodes that have just been silent
            asked = {each: asked[each] for each in asked if queue.locations[each].node not in self._shards.away}
        await self._ask(queue, asked, take, skips_unreachable=request.skip_unreachable)
        return DeadLetterPage(dead_letters=tuple(each for each in found if each.id <= complete_to), more=more)

    async def act(self, queue: Queue, request: ReplayDeadLetters | DeleteDeadLetters) -> MessageCount:
        """Replay or delete dead letters, all or those with these ids, at the partitions that have them."""
        asked: dict[int, ReplayDeadLetters | DeleteDeadLetters] = dict.fromkeys(queue.locations, request)
        if request.ids is not None:
            partitions = sorted(queue.locations)
            chosen: dict[int, list[int]] = {}
            for each in request.ids:
                if each and each & _INDEX_MASK < len(partitions):
                    chosen.setdefault(partitions[each & _INDEX_MASK], []).append(each >> _INDEX_BITS)
            asked = {partition: replace(request, ids=tuple(ids)) for partition, ids in chosen.items()}
        if isinstance(request, DeleteDeadLetters):
            await self._reach(queue, list(asked))
        replies: dict[int, MessageCount] = {}
        try:
            if moves_keys(queue, request):
                ids = {each: asked[each].ids for each in sorted(asked)}
                await self._replay_by_key(queue, request.channel, ids, replies.__setitem__)
            else:
                await self._ask(queue, asked, replies.__setitem__)
        except Dep2pError as error:
            verb = "deleted" if isinstance(request, DeleteDeadLetters) else "replayed"
            raise with_what_is_done(error, "the chosen dead letters", verb, replies) from None
        done = sum(each.messages for each in replies.values())
        if request.ids is not None and not done:
            raise QueueMessageNotFoundError(f"channel {request.channel!r} has none of these dead letters")
        return MessageCount(messages=done)

    async def _reach(self, queue: Queue, partitions: Sequence[int]) -> None:
        """Raise unless the nodes of these partitions answer."""
        for node, partition in {queue.locations[each].node: each for each in partitions}.items():
            try:
                await self._shards.reach({node: queue.locations[partition].shard})
            except UNREACHABLE_ERRORS as error:
                raise _away(error, queue, partition) from error

    async def _replay_by_key(
        self,
        queue: Queue,
        channel: str,
        ids: Mapping[int, tuple[int, ...] | None],
        take: Callable[[int, MessageCount], None],
    ) -> None:
        replay = KeyedReplay(self._shards, queue, channel)
        # All are listed first, or one that fails again in its new shard would be replayed twice.
        plans = {each: await replay.plan(each, None if wanted is None else set(wanted)) for each, wanted in ids.items()}
        for partition, plan in plans.items():
            take(partition, MessageCount(messages=await replay.perform(partition, plan)))

    async def _ask[R: AdminReply](
        self,
        queue: Queue,
        requests: Mapping[int, QueueRequest[R]],
        take: Callable[[int, R], None],
        *,
        skips_unreachable: bool = False,
    ) -> None:
        """Ask these partitions, a few at a time. Raises the first error, after all requests that were begun have
        ended."""
        limiter = trio.CapacityLimiter(_ASKS)
        errors: list[Exception] = []

        async def ask(partition: int, location: ShardLocation) -> None:
            async with limiter:
                if errors:
                    return
                try:
                    take(
                        partition,
                        await self._shards.ask(location.node, replace(requests[partition], queue=location.shard)),
                    )
                except QueueMessageNotFoundError:
                    pass  # other partitions may have them
                except UNREACHABLE_ERRORS as error:
                    is_change = isinstance(requests[partition], ReplayDeadLetters | DeleteDeadLetters)
                    if not skips_unreachable:
                        errors.append(error if is_change else _away(error, queue, partition))
                except (Dep2pError, ValueError) as error:  # re-raised unwrapped, not in the nursery's exception group
                    errors.append(error)

        async with trio.open_nursery() as nursery:
            for partition in sorted(requests):
                nursery.start_soon(ask, partition, queue.locations[partition])
        if errors:
            raise errors[0]


def moves_keys(queue: Queue, request: ReplayDeadLetters | DeleteDeadLetters) -> bool:
    """Whether a request may have to carry dead letters to the shards that have their keys now."""
    channel = queue.channels.get(request.channel)
    is_exclusive = channel is not None and channel.is_exclusive
    return isinstance(request, ReplayDeadLetters) and is_exclusive and queue.routes.version > 1


def _route_command(queue: Queue) -> str:
    return f"`dep2p queue route {queue.name} --realm {queue.namespace}`"


def _away(error: Dep2pError, queue: Queue, partition: int) -> Dep2pError:
    return reworded(
        error,
        f"the partition {partition} of {queue.name!r} is unreachable, so the result would be incomplete: query each "
        f"partition by its own name ({_route_command(queue)} lists the names). {error}",
    )


def _messages(given: Sequence[MessageInfo], partition: int, location: ShardLocation) -> list[MessageInfo]:
    """Convert a node's messages to the controller's number of their partition. Raises ProtocolError."""
    _require_count(given, location)
    return [
        replace(each, id=_renumbered(each.id, partition, location), partition=partition, node=location.node)
        for each in given
    ]


def _dead_letters(
    given: Sequence[DeadLetterInfo], partition: int, index: int, location: ShardLocation
) -> list[DeadLetterInfo]:
    """Convert a node's dead letters. Raises ProtocolError."""
    _require_count(given, location)
    return [
        replace(
            each,
            id=(each.id << _INDEX_BITS) | index,
            message_id=_renumbered(each.message_id, partition, location),
            partition=partition,
            node=location.node,
        )
        for each in given
    ]


def _require_count(given: Sequence[BrowsedMessage], location: ShardLocation) -> None:
    if len(given) > COUNT_MAX:
        raise ProtocolError(f"the node {location.node} answered with {len(given)} messages: at most {COUNT_MAX}")


def _renumbered(text: str, partition: int, location: ShardLocation) -> str:
    try:
        return message_id(partition, parse_message_id(text)[1])
    except ValueError as error:
        raise ProtocolError(f"the node {location.node}: {error}") from None


def _cut[M: BrowsedMessage](messages: list[M], count: int) -> bool:
    """Keep the first messages that fit into a reply; return whether others are dropped."""
    size = 0
    for at, message in enumerate(messages):
        size += len(message.body)
        if at >= count or (at and size > ANSWER_BYTES):
            del messages[at:]
            return True
    return False
