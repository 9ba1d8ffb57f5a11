"""The controller of queues whose partitions are on several nodes: it makes and expands them, and assigns partitions to
consumers.

A partition is a queue of its own on its node (a shard), so that messages never pass through the controller. The
controller keeps the route table, and its exclusive channel assigns partitions to consumers; locks and epochs are the
shards' own.
"""

import logging
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, Protocol, cast

import trio
from msgspec.structs import replace

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.exception_groups import first_error
from dep2p.base.flag import Flag
from dep2p.errors import (
    ChannelNotFoundError,
    Dep2pError,
    NotOwnerError,
    QueueExistsError,
    QueueIsDistributedError,
    QueueNotFoundError,
    StoreError,
)
from dep2p.node.queues.access import Rights, parse_access
from dep2p.node.queues.broker.admin import expanded
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.distributed.adoption import ShardAdoption
from dep2p.node.queues.distributed.barrier_watch import announce_workers, watch_barriers
from dep2p.node.queues.distributed.controller_inspector import ControllerInspector
from dep2p.node.queues.distributed.controller_messages import ControllerMessages, moves_keys
from dep2p.node.queues.distributed.failover_sync import (
    FailoverGroupSync,
    controllers_of,
    create_shard,
    nodes_of_group,
    who_of,
)
from dep2p.node.queues.distributed.moves import PartitionMoves, former_locations, require_unfrozen
from dep2p.node.queues.distributed.partial_change import with_what_follows
from dep2p.node.queues.distributed.pending_deletions import PendingDeletions
from dep2p.node.queues.distributed.repair import ShardRepair, channel_differences, with_problem
from dep2p.node.queues.distributed.shard_client import ShardClient, all_locations
from dep2p.protocols.queues.admin import (
    NODES_MAX,
    AccessChange,
    AdminReply,
    AdminRequest,
    BrowseMessages,
    CreateChannel,
    CreateQueue,
    DeleteChannel,
    DeleteDeadLetters,
    DeleteQueue,
    DescribeQueue,
    DescribeRoute,
    Done,
    EmptyQueue,
    ExpandQueue,
    ExportMessages,
    ListConsumers,
    ListDeadLetters,
    ListLocks,
    ListQueues,
    MessageCount,
    PauseQueue,
    PeekMessages,
    PendingDeletion,
    QueueDeleted,
    QueueExpanded,
    QueueInfo,
    QueueList,
    QueueRequest,
    QueueRoute,
    ReplayDeadLetters,
    SeekChannel,
    SeekOutcome,
    ServeRange,
    ShardInfo,
    operation_of,
)
from dep2p.protocols.queues.chosen_options import chosen_in, given_in_request
from dep2p.protocols.queues.flow.limits import NO_QUEUE_LIMITS, share_of
from dep2p.protocols.queues.jobs import only_submitter
from dep2p.protocols.queues.names import is_ephemeral, is_shard_of, shard_name
from dep2p.protocols.queues.operations.batches import (
    AnyBatchRequest,
    BatchCancelled,
    BatchForgotten,
    CancelAnyBatch,
    DeleteAnyBatch,
)
from dep2p.protocols.queues.operations.catalog import OPERATIONS, Pacing
from dep2p.protocols.queues.operations.copies import LocateChannel
from dep2p.protocols.queues.operations.deferred import CancelDeferred, ListDeferred, RescheduleDeferred
from dep2p.protocols.queues.operations.limits import LimitChannel, LimitQueue
from dep2p.protocols.queues.operations.moves import MovePartition, ReplacePartition
from dep2p.protocols.queues.operations.offsets import DescribeProducer, FindOffsets, ReadColumns
from dep2p.protocols.queues.operations.schedules import DeleteSchedule, ListSchedules, SetSchedule
from dep2p.protocols.queues.operations.stats import ReadStats
from dep2p.protocols.queues.ordering.placement import ShardLocation, narrowed_by, nodes_for, ranges_of
from dep2p.protocols.queues.queue import Queue
from dep2p.types import PeerId, RealmId, parse_peer_id

logger: logging.Logger = logging.getLogger("dep2p.queues")

_FROZEN_POLL_S: Final = 15.0
_POLL_S: Final = 0.25
"""The polling interval while a range waits behind its barrier, or a creation or expansion is incomplete."""


class QueueController:
    """The controller of those distributed queues of one realm that this node made."""

    def __init__(
        self,
        ownership: StoreOwnership,
        rights: Rights,
        realm_id: RealmId,
        own: PeerId,
        shards: ShardClient,
    ) -> None:
        self._ownership = ownership
        self._rights = rights
        self._realm_id = realm_id
        self._own = own
        self._shards = shards
        self._inspector = ControllerInspector(self._shards)
        self._failover_sync = FailoverGroupSync(ownership, realm_id, own, self._shards, self._alone, self._access)
        self._messages = ControllerMessages(self._shards)
        self._pending_deletions = PendingDeletions(ownership, realm_id, self._shards, self._alone)
        self._moves = PartitionMoves(ownership, self._shards, self._access, self._look_again)
        self._adoption = ShardAdoption(ownership, own, self._alone, self._pending_deletions)
        self._repair = ShardRepair(
            ownership,
            self._shards,
            self._adoption.adopt,
            self._alone,
            self._access,
            self._pending_deletions,
            self._moves,
        )
        self._wake = Flag(trio.Event)
        self._steps: dict[tuple[str, str], None] = {}
        """Queues with an unfinished step, each with its own task, so that a hung node blocks only its own queues."""
        self._locks: dict[str, trio.Lock] = {}
        """One lock by queue name: changes of a queue are made one after another."""
        self._reported: dict[tuple[str, str], str] = {}
        """The last error of each queue's step, which was logged."""

    @property
    def _engine(self) -> QueueEngine:
        """The engine. Raises NotOwnerError while another node is the broker of the queues."""
        return self._ownership.engine

    # Requests

    def handles(self, request: AdminRequest[AdminReply]) -> bool:
        """Whether a request is about a distributed queue, makes one, or lists all queues."""
        if not isinstance(request, QueueRequest) or isinstance(request, LocateChannel):
            return isinstance(request, ListQueues)
        found = self._engine.registry.queues.get((self._realm_id, request.queue))
        is_distributed = found is not None and bool(found.locations)
        return is_distributed or (isinstance(request, CreateQueue) and bool(request.nodes))

    async def perform[R: AdminReply](
        self, request: AdminRequest[R], perform_locally: "PerformLocally", requester: PeerId | None = None
    ) -> R:
        """Carry out a request that this controller `handles`. ``perform_locally`` does the same with a queue of this
        node alone; ``requester``: None for this node itself.

        Raises QueueIsDistributedError for a request that takes one partition at a time, and what ``perform_locally``
        and the nodes raise.
        """
        if not isinstance(request, QueueRequest):
            return cast(R, await self._list(await perform_locally(ListQueues())))
        return cast(R, await self._perform(cast("QueueRequest[AdminReply]", request), perform_locally, requester))

    async def _list(self, local: QueueList) -> QueueList:
        shown, queues = list(local.queues), self._engine.registry.queues

        async def add_up(at: int, queue: Queue) -> None:
            shown[at] = await self._inspector.totals(queue, shown[at])

        async with trio.open_nursery() as nursery:
            for at, each in enumerate(shown):
                if (queue := queues.get((self._realm_id, each.name))) is not None and queue.locations:
                    nursery.start_soon(add_up, at, queue)
        return QueueList(queues=tuple(shown))

    async def _perform(
        self, request: QueueRequest[AdminReply], perform_locally: "PerformLocally", requester: PeerId | None
    ) -> AdminReply:
        if isinstance(request, CreateQueue):
            if request.options.get("capture"):
                raise ValueError(
                    "a queue that captures topics cannot be distributed: create it on each member that needs it"
                )
            async with self._alone(request.queue):
                return await self._create(request, perform_locally, requester)
        return await self._perform_on_queue(request, perform_locally, requester)

    async def _perform_on_queue(
        self, request: QueueRequest[AdminReply], perform_locally: "PerformLocally", requester: PeerId | None
    ) -> AdminReply:
        queue = await self._engine.loaded(self._realm_id, request.queue)
        await self._adoption.adopt(queue)
        match request:
            case DescribeRoute():
                await self._require_made(queue)
                return await self._route(queue, perform_locally, is_brief=request.brief)
            case MovePartition() | ReplacePartition():
                return await self._move(queue, request, perform_locally, requester)
            case ReadStats() | ListDeferred() | CancelDeferred() | RescheduleDeferred():
                return await self._messages.of_all(queue, request)
            case DescribeQueue():
                return replace(
                    await self._inspector.totals(queue, await perform_locally(request)), shards=_shards(queue.locations)
                )
            case ListConsumers():
                return await self._inspector.consumers(queue, request.channel, await perform_locally(request))
            case ListLocks():
                return await self._inspector.locks(queue, request.channel, await perform_locally(request))
            case PeekMessages() | ExportMessages() | BrowseMessages():
                return await self._messages.read(queue, request)
            case FindOffsets() | ReadColumns() | DescribeProducer():
                return await self._messages.by_offset(queue, request)
            case ListDeadLetters():
                return await self._messages.dead_letters(queue, request)
            case ReplayDeadLetters() if moves_keys(queue, request):
                async with self._alone(request.queue):
                    return await self._messages.act(queue, request)
            case ReplayDeadLetters() | DeleteDeadLetters():
                return await self._messages.act(queue, request)
            case _ if _needs_no_shard(queue, request):
                return await perform_locally(request)
            case _ if OPERATIONS[type(request)].pacing is Pacing.SERIAL:
                async with self._alone(request.queue):
                    # Another queue may have that name since.
                    queue = await self._engine.loaded(self._realm_id, request.queue)
                    if not queue.locations:
                        return await perform_locally(request)
                    return await self._change(queue, request, perform_locally, requester)
            case _:
                raise QueueIsDistributedError(
                    f"the queue {queue.name!r} is on several nodes; {operation_of(request)} works with one partition: "
                    + ", ".join(
                        f"{location.shard} at {location.node}" for location in list(queue.locations.values())[:4]
                    )
                )

    async def _route(self, queue: Queue, perform_locally: "PerformLocally", *, is_brief: bool) -> QueueRoute:
        local = self._moves.shown(queue, await perform_locally(DescribeRoute(queue=queue.name)))
        problems = self._repair.problems(queue)
        partitions = tuple(with_problem(each, problems.get(each.partition)) for each in local.partitions)
        group = self._set
        here = [partition for partition, location in queue.locations.items() if location.node in group]
        route = await self._inspector.route(queue, replace(local, partitions=partitions), is_brief=is_brief)
        replaced = [list(each) for each in self._pending_deletions.replaced(queue)]
        more = {"here": here, "shared": self._ownership.is_shared, "replaced": replaced}
        return replace(route, placement={**(route.placement or {}), **more})

    async def _move(
        self,
        queue: Queue,
        request: MovePartition | ReplacePartition,
        perform_locally: "PerformLocally",
        requester: PeerId | None,
    ) -> QueueRoute:
        await self._require_made(queue)
        async with self._alone(queue.name):
            _require_there(queue)
            (node,) = self._nodes([request.node])
            if isinstance(request, MovePartition):
                await self._moves.begin(queue, request.partition, node, requester)
            else:
                await self._repair.replace(queue, request.partition, node, requester, force=request.force)
            return await self._route(queue, perform_locally, is_brief=True)

    async def _require_made(self, queue: Queue) -> None:
        if _is_being_made(queue):
            async with self._alone(queue.name):
                pass
            if queue.is_deleted or _is_being_made(queue):
                raise QueueNotFoundError(
                    f"the queue {queue.name!r} is still being created: one of its nodes is offline"
                )

    @asynccontextmanager
    async def _alone(self, name: str) -> AsyncGenerator[None]:
        lock = self._locks.setdefault(name, trio.Lock())
        async with lock:
            try:
                yield
            finally:
                if not lock.statistics().tasks_waiting:
                    del self._locks[name]

    # Making and removing

    async def _create(
        self, request: CreateQueue, perform_locally: "PerformLocally", requester: PeerId | None
    ) -> QueueInfo:
        name, nodes = request.queue, self._nodes(request.nodes)
        registry, key = self._engine.registry, (self._realm_id, request.queue)
        options = dict(request.options)
        if nodes:
            options.setdefault("partitions", len(nodes))
        local = replace(request, options=options, nodes=())
        found = registry.queues.get(key)
        if found is not None:
            return await self._create_again(found, nodes, local, perform_locally)
        shard_name(name, 1, self._own)
        count = options.get("partitions")
        if not isinstance(count, int) or not nodes or not len(dict.fromkeys(nodes)) <= count <= NODES_MAX:
            raise ValueError(f"{count} partitions for {len(dict.fromkeys(nodes))} nodes: every node needs at least one")
        wanted = self._engine.options_from(given_in_request(options, request.chosen))
        access = None if request.access is None else parse_access(request.access, self._rights.of(*key))
        # Nothing is made before each node has said that it can make its shards.
        await self._shards.may_create({node: shard_name(name, 0, self._own) for node in nodes}, requester)
        if key in registry.queues:
            raise QueueExistsError(f"the queue {name!r} was just created")
        # All at once, so that nothing is ever published to it as to a queue of this node alone.
        queue = registry.create(*key, wanted)
        locations = {
            partition: ShardLocation(node, shard_name(name, partition, self._own))
            for partition, node in zip(queue.partition_ids, nodes_for(count, nodes), strict=True)
        }
        queue.set_locations(locations)
        queue.plan_expansion(locations)
        if access is not None:
            self._rights.set(*key, access)
        try:
            await self._engine.flush()  # the plan, before any shard
            reply = await perform_locally(local)
            await self._complete_expansion(queue)
        except Exception as error:
            await self._undo(queue, error)
            raise
        finally:
            self._wake.set()  # a cancelled creation is completed as after a crash
        return replace(reply, shards=_shards(locations))

    async def _create_again(
        self, found: Queue, nodes: Sequence[str], request: CreateQueue, perform_locally: "PerformLocally"
    ) -> QueueInfo:
        """Handle a repeated creation: apply the access given now, and refuse if anything else differs."""
        there = {location.node: None for location in found.locations.values()}
        if not there:
            raise QueueExistsError(
                f"the queue {found.name!r} already exists on this node alone: its partitions cannot move to others; "
                "choose another name, or delete it first"
            )
        there.update({node: None for _partition, node in found.moves.visited})  # programs make it at each start
        if any(node in there for node in self._set):  # any node that has or had this store stands for it
            makers = (node for node in nodes if any(is_shard_of(each.shard, node) for each in found.locations.values()))
            there.update(dict.fromkeys([*self._set, *makers]))
        more = [node for node in nodes if node not in there]
        if more:
            raise QueueExistsError(
                f"the queue {found.name!r} already exists without the node {more[0]}: move a partition there, or add "
                "one (expand)"
            )
        queue = await self._engine.loaded(self._realm_id, found.name)
        reply = await perform_locally(request)
        await self._complete_expansion(queue)
        if request.access is not None:
            await self._shards.ask_all(
                queue, lambda location: create_shard(queue, location, self._access(queue, location.node))
            )
        elif chosen_in(queue.given):
            await self._pass_on_choices(queue)
        return replace(reply, shards=_shards(queue.locations))

    async def _pass_on_choices(self, queue: Queue) -> None:
        """Tell the shards that answer which options a repeated creation has chosen. A lost one is not made anew."""
        found = await self._shards.ask_all(queue, lambda each: DescribeQueue(queue=each.shard), is_needed=False)
        for partition, location in queue.locations.items():
            if partition in found and set(chosen_in(queue.given)).difference(found[partition].chosen):
                await self._shards.ask(location.node, create_shard(queue, location, self._access(queue, location.node)))

    async def _undo(self, queue: Queue, why: Exception) -> None:
        with trio.CancelScope(shield=True):
            found = await self._delete_shards(queue, is_needed=False)
            unreached = [location for partition, location in all_locations(queue).items() if partition not in found]
            for location in unreached:
                logger.warning(
                    "the queue %r could not be created (%s); its shard %r at %s will be removed when that node is back",
                    queue.name,
                    why,
                    location.shard,
                    location.node,
                )
            self._pending_deletions.remember(unreached)
            if not queue.is_deleted:
                # In memory first, as it was made: a store that fails must not leave a queue whose maker got an error.
                self._engine.registry.delete(queue)
                self._rights.forget(self._realm_id, queue.name)
                with suppress(StoreError):
                    await self._engine.flush()

    async def _delete_shards(self, queue: Queue, *, is_needed: bool) -> dict[int, QueueDeleted]:
        return await self._shards.ask_all(
            queue,
            lambda location: DeleteQueue(queue=location.shard, force=True),
            gone=QueueDeleted(),
            is_needed=is_needed,
            effect=("the messages", "deleted"),
        )

    async def _delete(self, queue: Queue, request: DeleteQueue, perform_locally: "PerformLocally") -> QueueDeleted:
        if not request.force:
            # All nodes or none, as far as that is known before.
            await self._reach_others({location.node: location.shard for location in all_locations(queue).values()})
        found = await self._delete_shards(queue, is_needed=not request.force)
        unreached = [location for partition, location in all_locations(queue).items() if partition not in found]
        for location in unreached:
            logger.warning(
                "the shard %r at %s of a queue that was deleted by force will be removed when that node is back",
                location.shard,
                location.node,
            )
        self._pending_deletions.remember(unreached)
        self._pending_deletions.remember_former(former_locations(queue))
        reply = await perform_locally(DeleteQueue(queue=queue.name))
        if not request.force:
            return reply
        pending = tuple(PendingDeletion(node=location.node, shard=location.shard) for location in unreached)
        return replace(reply, pending_deletions=pending)

    async def _create_channel(self, queue: Queue, request: CreateChannel, perform_locally: "PerformLocally") -> Done:
        """Make a channel, first in all shards: messages would be skipped where it begins later. Ephemeral channels
        begin when a consumer comes."""
        name = request.channel
        start = None if request.start is None else await self._messages.positions(queue, request.start)
        request = replace(request, start=None)  # the controller's own logs are empty
        if name in queue.channels:  # a shard that lacks it is being repaired, which must not fail its consumers
            request = replace(request, drop_unmatched=bool(request.filter))

        def of_shard(location: ShardLocation) -> CreateChannel:
            return replace(request, queue=location.shard, start=None if start is None else start(location))

        if is_ephemeral(name) and (queue.channels or not request.filter):  # each shard must accept a first filter
            reply = await perform_locally(request)
            await self._shards.ask_all(queue, of_shard, is_needed=False)
            return reply
        await self._reach_others({location.node: location.shard for location in queue.locations.values()})
        self._pending_deletions.forget(all_locations(queue).values(), name)
        try:
            await self._shards.ask_all(queue, of_shard, gone=Done())
            return await perform_locally(request)
        except Exception:
            if name not in queue.channels:
                # It would keep messages that no consumer takes.
                found = await self._shards.ask_all(
                    queue,
                    lambda location: DeleteChannel(queue=location.shard, channel=name),
                    gone=Done(),
                    is_needed=False,
                )
                self._pending_deletions.remember(
                    [location for partition, location in all_locations(queue).items() if partition not in found], name
                )
            raise

    async def _change(
        self,
        queue: Queue,
        request: QueueRequest[AdminReply],
        perform_locally: "PerformLocally",
        requester: PeerId | None,
    ) -> AdminReply:
        if not isinstance(request, DeleteQueue):
            require_unfrozen(queue)
        if isinstance(request, ExpandQueue):
            return await self._expand(queue, request, perform_locally, requester)
        if isinstance(request, DeleteQueue):
            return await self._delete(queue, request, perform_locally)
        if isinstance(request, CreateChannel):
            return await self._create_channel(queue, request, perform_locally)
        if isinstance(request, CancelAnyBatch):
            effect = ("the batch's waiting jobs", "dropped")
            return await self._change_batch(queue, request, perform_locally, BatchCancelled(), effect)
        if isinstance(request, DeleteAnyBatch):
            effect = ("the batch's outcomes", "deleted")
            return await self._change_batch(queue, request, perform_locally, BatchForgotten(), effect)
        if not isinstance(request, EmptyQueue | DeleteChannel | SeekChannel):
            return await self._change_setting(queue, request, perform_locally)
        await self._reach_others({location.node: location.shard for location in all_locations(queue).values()})
        if isinstance(request, SeekChannel):
            return await self._seek(queue, request)
        if isinstance(request, DeleteChannel):
            return await self._delete_channel(queue, request, perform_locally)
        dropped = await self._shards.ask_all(
            queue,
            lambda location: replace(request, queue=location.shard),
            gone=MessageCount(messages=0),
            effect=("the messages", "deleted"),
        )
        await perform_locally(request)
        return MessageCount(messages=sum(each.messages for each in dropped.values()))

    async def _change_setting(
        self, queue: Queue, request: QueueRequest[AdminReply], perform_locally: "PerformLocally"
    ) -> AdminReply:
        """Record a change here first. The repair gives each shard what is recorded, so it would undo anything else."""
        of_shard = request
        if isinstance(request, LimitQueue | LimitChannel):
            of_shard = replace(request, limits=share_of(request.limits, len(all_locations(queue))))
        reply = await perform_locally(request)
        try:
            await self._shards.ask_all(queue, lambda location: replace(of_shard, queue=location.shard), gone=reply)
        except Dep2pError as error:
            self._repair.catch_up(queue)
            raise with_what_follows(error) from error
        return reply

    async def _delete_channel(self, queue: Queue, request: DeleteChannel, perform_locally: "PerformLocally") -> Done:
        """Delete a channel here first, or the repair would make it anew at shards that have lost its position."""
        reply, locations = await perform_locally(request), list(all_locations(queue).values())
        self._pending_deletions.remember(locations, request.channel)
        try:
            await self._shards.ask_all(queue, lambda location: replace(request, queue=location.shard), gone=reply)
        except Dep2pError as error:
            raise with_what_follows(error) from error
        self._pending_deletions.forget(locations, request.channel)
        return reply

    async def _change_batch[R: BatchCancelled | BatchForgotten](
        self,
        queue: Queue,
        request: AnyBatchRequest[R],
        perform_locally: "PerformLocally",
        unknown: R,
        effect: tuple[str, str],
    ) -> R:
        if not request.member:  # each shard may know only one of several
            info = await self._inspector.totals(queue, await perform_locally(DescribeQueue(queue=queue.name)))
            request = replace(request, member=only_submitter(request.batch, info.batches))
        found = await self._shards.ask_all(
            queue, lambda location: replace(request, queue=location.shard), gone=unknown, effect=effect
        )
        return next((each for each in found.values() if each.was_known), unknown)

    async def _seek(self, queue: Queue, request: SeekChannel) -> SeekOutcome:
        queue.channel(request.channel)
        if request.keep_unfinished is None and request.to != "end" and not request.dry_run:  # before any shard moves
            request.check_dropping((await self._seek(queue, replace(request, dry_run=True))).dropped)
        to = await self._messages.positions(queue, request.to)
        found = await self._shards.ask_all(
            queue, lambda location: replace(request, queue=location.shard, to=to(location))
        )
        return SeekOutcome(
            messages=sum(each.messages for each in found.values()), dropped=sum(each.dropped for each in found.values())
        )

    def _nodes(self, given: Sequence[str]) -> list[str]:
        return [self._own if each == "home" else str(parse_peer_id(each)) for each in given]

    async def _reach_others(self, shards: Mapping[str, str]) -> None:
        await self._shards.reach({node: shard for node, shard in shards.items() if node not in self._set})

    async def _make_shard(self, queue: Queue, location: ShardLocation, low: int, high: int) -> None:
        access = self._access(queue, location.node)
        await self._shards.ask(location.node, create_shard(queue, location, access))
        await self._shards.ask(location.node, ServeRange(queue=location.shard, low=low, high=high))

    def _access(self, queue: Queue, node: str) -> AccessChange:
        access = self._rights.of(self._realm_id, queue.name)
        nodes = controllers_of(queue, self._set)
        return AccessChange(
            publish=who_of(access.publish, nodes),
            consume=who_of(access.consume, nodes),
            # Only the shard's controller makes it smaller, and deletes it.
            administer=tuple(nodes),
        )

    @property
    def _set(self) -> list[str]:
        """List this node, and the nodes that share its store: any of them may be the controller."""
        return nodes_of_group(self._ownership, self._own)

    # Expansion

    async def _expand(
        self, queue: Queue, request: ExpandQueue, perform_locally: "PerformLocally", requester: PeerId | None
    ) -> QueueExpanded:
        await self._complete_expansion(queue)  # an expansion that a crash has interrupted
        count, there = request.partitions, len(queue.partition_ids)
        if count < there:
            raise ValueError(
                f"the queue {queue.name!r} has {there} partitions: the number can only grow, not become {count}"
            )
        added: list[int] = []
        if count > there:
            nodes = self._nodes(request.nodes) or list(
                dict.fromkeys(queue.locations[each].node for each in sorted(queue.locations))
            )
            ids = self._engine.registry.new_partition_ids(count - there)
            planned = {
                each: ShardLocation(node, shard_name(queue.name, each, self._own))
                for each, node in zip(ids, nodes_for(len(ids), nodes), strict=True)
            }
            changed, _origin = narrowed_by(queue.routes, ids)
            # Nothing begins while a node is away: no key may be left without a partition.
            touched = [planned.get(each) or queue.locations[each] for each in changed]
            if _new_shares(queue, "", count):  # every shard has to lower its rates
                touched += queue.locations.values()
            await self._reach_others({location.node: location.shard for location in touched})
            await self._shards.may_create({location.node: location.shard for location in planned.values()}, requester)
            _require_there(queue)
            queue.plan_expansion(planned)
            try:
                try:
                    await self._engine.flush()
                except StoreError:
                    queue.plan_expansion({})  # no shard has heard of it
                    raise
                added = await self._complete_expansion(queue)
            finally:
                self._wake.set()  # a step that failed halfway resumes automatically
        local = await perform_locally(DescribeRoute(queue=queue.name))
        return expanded(queue.name, added, await self._inspector.route(queue, local, is_brief=True))

    async def _complete_expansion(self, queue: Queue) -> list[int]:
        """Complete a creation or an expansion. Every step may be repeated. The table is stored last: until then shards
        refuse new messages of moved keys."""
        if not queue.pending_expansion:
            return []
        if _is_being_made(queue):
            for partition, (low, high) in ranges_of(queue.routes).items():
                await self._make_shard(queue, queue.locations[partition], low, high)
            _require_there(queue)
            queue.plan_expansion({})
            self._engine.changed()
            await self._engine.flush()
            return []
        planned = dict(queue.pending_expansion)
        changed, _origin = narrowed_by(queue.routes, list(planned))
        last_seq: dict[int, int] = {}
        shards = len(all_locations(queue))
        for location in queue.locations.values():  # first, so that the sum of the rates never exceeds a limit
            for request in _new_shares(queue, location.shard, shards):
                with suppress(QueueNotFoundError, ChannelNotFoundError):  # its repair gives it the share
                    await self._shards.ask(location.node, request)
        for partition, location in planned.items():
            await self._make_shard(queue, location, *changed[partition])
            if queue.pace.limits != NO_QUEUE_LIMITS:
                limits = share_of(queue.pace.limits, shards)
                await self._shards.ask(location.node, LimitQueue(queue=location.shard, limits=limits))
            if queue.is_paused:
                await self._shards.ask(location.node, PauseQueue(queue=location.shard, all_channels=True))
        for partition, (low, high) in changed.items():
            if partition not in planned:
                location = queue.locations[partition]
                served = await self._shards.ask(location.node, ServeRange(queue=location.shard, low=low, high=high))
                last_seq[partition] = served.last_seq
        made: dict[tuple[int, str], None] = {}
        while missing := [
            (partition, name) for partition in planned for name in queue.channels if (partition, name) not in made
        ]:  # also those that consumers make meanwhile
            for partition, name in missing:
                made[partition, name] = None
                await self._make_channel(queue, planned[partition], name)
        _require_there(queue)
        added = queue.complete_expansion(last_seq)
        self._engine.changed()
        await self._engine.flush()
        self._wake.set()
        await announce_workers(queue, self._shards)
        return added

    async def _make_channel(self, queue: Queue, location: ShardLocation, name: str) -> None:
        channel = queue.channels.get(name)
        shards = len(all_locations(queue))
        for request in () if channel is None else channel_differences(location.shard, shards, channel, None):
            await self._shards.ask(location.node, request)

    def values(self) -> dict[str, int]:
        """See `ControllerInspector.values`; empty while another node is the broker of the queues."""
        engine = self._ownership.engine_if_here
        if engine is None:
            return self._inspector.values([], 0, 0)
        queues = [each for key, each in engine.registry.queues.items() if key[0] == self._realm_id and each.locations]
        to_repair = sum(len(self._repair.problems(each)) for each in queues)
        return self._inspector.values(queues, self._pending_deletions.items, to_repair)

    # Barriers

    async def run(self) -> None:
        """Complete steps that a crash interrupted, and let consumers into ranges whose barrier their channel has
        passed.

        No answer of a node, and no deletion meanwhile, ends it.
        """
        while True:
            await self._ownership.here()
            try:
                with self._ownership.during_term():
                    await self._run_term()
            except* NotOwnerError as gone:
                logger.info("another node now controls the distributed queues: %s", first_error(gone))

    def _look_again(self) -> None:
        self._wake.set()

    async def _run_term(self) -> None:
        """Do the same in one term."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._pending_deletions.run)
            nursery.start_soon(self._repair.run, self._realm_id)
            watch = partial(watch_barriers, self._engine, self._realm_id, self._shards)
            nursery.start_soon(run_contained, watch, "watching the barriers of distributed queues")
            if self._ownership.is_shared:
                nursery.start_soon(self._failover_sync.run)
            releasing: set[Queue] = set()
            while True:
                self._wake.clear()
                distributed = [key for key, found in self._engine.registry.queues.items() if found.locations]
                self._reported = {key: why for key, why in self._reported.items() if key in distributed}
                for key in distributed:
                    if (
                        key[0] == self._realm_id
                        and key not in self._steps
                        and _is_open(self._engine.registry.queues[key])
                    ):
                        self._steps[key] = None
                        nursery.start_soon(self._follow, key)
                    queue = self._engine.registry.queues[key]
                    if key[0] == self._realm_id and queue.moves.frozen and queue not in releasing:
                        releasing.add(queue)
                        nursery.start_soon(self._release_frozen, queue, releasing)
                await self._wake.wait()

    async def _release_frozen(self, queue: Queue, releasing: set[Queue]) -> None:
        """Wait for the old nodes of finished moves. They may never return, so this blocks nothing else."""
        while queue.moves.frozen and not queue.is_deleted:
            try:
                released = await self._moves.release_frozen(queue)
                async with self._alone(queue.name):
                    await self._moves.forget(queue, released)
            except (Dep2pError, ValueError) as error:
                logger.debug("an old shard of the queue %r has not been emptied yet: %s", queue.name, error)
            await trio.sleep(_FROZEN_POLL_S)
        releasing.remove(queue)

    async def _follow(self, key: tuple[str, str]) -> None:
        try:
            while await self._try_step(key):  # noqa: ASYNC110  (what it waits for is on other nodes)
                await trio.sleep(_POLL_S)
        finally:
            del self._steps[key]

    async def _try_step(self, key: tuple[str, str]) -> bool:
        """Do one step of a queue. Returns whether there is more to do. Raises nothing but Cancelled; it logs an error
        once."""
        try:
            queue = await self._engine.loaded(*key)
            if not queue.locations or not _is_open(queue):
                self._reported.pop(key, None)
                if queue.locations:  # a repair may have removed the last barrier
                    self._engine.registry.at(self._engine.wall_us())
                    queue.passed(dict.fromkeys(queue.channels, _ack_floor({})))
                    self._engine.changed()
                return False
            await self._step(queue)
        except Exception as error:
            if key not in self._engine.registry.queues:
                return False  # deleted meanwhile
            why = type(error).__name__
            if self._reported.get(key) != why:
                self._reported[key] = why
                if isinstance(error, Dep2pError):
                    logger.info("the queue %r is waiting for one of its nodes: %s", key[1], error)
                else:
                    logger.exception("an operation on the queue %r failed; retrying", key[1])
        else:
            self._reported.pop(key, None)
        return True

    async def _step(self, queue: Queue) -> None:
        if queue.moves.plan is not None:
            async with self._alone(queue.name):
                await self._moves.step(queue)
        if queue.pending_expansion:
            async with self._alone(queue.name):
                _require_there(queue)
                await self._complete_expansion(queue)
        ack_floors = await self._inspector.ack_floors(queue)
        _require_there(queue)
        self._engine.registry.at(self._engine.wall_us())
        queue.passed({name: _ack_floor(each) for name, each in ack_floors.items()})
        self._engine.changed()


class PerformLocally(Protocol):
    """Carries out a request with a queue of this node alone."""

    async def __call__[R: AdminReply](self, request: AdminRequest[R]) -> R:
        """See `BrokerAdmin.perform`."""
        ...


def _needs_no_shard(queue: Queue, request: QueueRequest[AdminReply]) -> bool:
    if isinstance(request, CreateChannel):  # the shards have it: it is the same, or is refused since it differs
        return request.channel in queue.channels
    return isinstance(request, SetSchedule | ListSchedules | DeleteSchedule)


def _new_shares(queue: Queue, shard: str, shards: int) -> list[QueueRequest[Done]]:
    """Return the requests that give one of so many shards its share of each rate."""
    found: list[QueueRequest[Done]] = []
    if queue.pace.limits != NO_QUEUE_LIMITS:
        found.append(LimitQueue(queue=shard, limits=share_of(queue.pace.limits, shards)))
    for name, channel in queue.channels.items():
        if channel.pace.limits.deliver_per_s:
            found.append(LimitChannel(queue=shard, channel=name, limits=share_of(channel.pace.limits, shards)))
    return found


def _ack_floor(known: Mapping[int, int]) -> Callable[[int], int]:
    return lambda partition: known.get(partition, 0)


def _shards(locations: Mapping[int, ShardLocation]) -> tuple[ShardInfo, ...]:
    return tuple(
        ShardInfo(partition=partition, node=location.node, shard=location.shard)
        for partition, location in sorted(locations.items())
    )


def _is_being_made(queue: Queue) -> bool:
    """Whether the queue's shards are not all made yet. They are planned like those of an expansion, and are in the
    table already."""
    return bool(queue.pending_expansion) and all(partition in queue.locations for partition in queue.pending_expansion)


def _is_open(queue: Queue) -> bool:
    """Whether a creation, an expansion or a move is not complete, or a range waits behind its barrier."""
    return bool(queue.pending_expansion) or queue.moves.plan is not None or queue.routes.has_barriers


def _require_there(queue: Queue) -> None:
    if queue.is_deleted:
        raise QueueNotFoundError(f"the queue {queue.name!r} was deleted meanwhile")
