"""Administrative operations on the queues of this node: the same for its own programs and for other members."""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from dep2p.control.encoding import encode_headers
from dep2p.errors import ChannelNotFoundError, NotInFlightError, QueueNotFoundError
from dep2p.node.queues.access import Rights, parse_access
from dep2p.node.queues.broker.copy_channels import continue_if_gone, dismiss_if_gone, locate_channel, with_other_copy
from dep2p.node.queues.broker.dead_letters import DeadLetter
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.first_filter import require_no_loss
from dep2p.node.queues.broker.inspector import StoredMessage
from dep2p.node.queues.broker.interfaces import CaptureHost, DurableNameAdmin
from dep2p.node.queues.broker.log_reader import LogReader
from dep2p.node.queues.broker.offset_reader import find_offsets, read_columns
from dep2p.node.queues.broker.operations.batches import cancel_batch, forget_batch, read_outcomes, submitter_of
from dep2p.node.queues.broker.operations.deferred import DeferredMessages
from dep2p.node.queues.broker.operations.limits import set_limits
from dep2p.node.queues.broker.receive import ReceivedDelivery, parse_handle
from dep2p.protocols.queues import admin
from dep2p.protocols.queues.admin import AdminReply, AdminRequest
from dep2p.protocols.queues.aging.retention import with_retention
from dep2p.protocols.queues.attributes import readable_attributes, shown_attributes
from dep2p.protocols.queues.chosen_options import given_in_request
from dep2p.protocols.queues.names import is_ephemeral, message_id, parse_message_id
from dep2p.protocols.queues.operations import (
    batches,
    copies,
    deferred,
    durables,
    limits,
    moves,
    offsets,
    replays,
    schedules,
    stats,
)
from dep2p.protocols.queues.operations.catalog import OPERATIONS
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.registry.changes import QueueChanges
from dep2p.protocols.queues.repeated_create import note_create, options_to_create
from dep2p.protocols.queues.rights import Right
from dep2p.protocols.queues.seek_target import unfinished_up_to

logger: logging.Logger = logging.getLogger("dep2p.queues")

_IN_ANY_STAGE: Final = (admin.DeleteQueue, moves.StageShard, moves.TrailShard, moves.CopyShard)


class BrokerAdmin:
    """Carries out requests with the queues of one namespace."""

    def __init__(self, engine: QueueEngine, rights: Rights, namespace: str, owner: str = "local") -> None:
        """``owner``: the requester. Only the same requester settles messages that it has received."""
        self._engine = engine
        self._rights = rights
        self._namespace = namespace
        self._owner = owner
        self._member = owner.removeprefix("peer ") if owner.startswith("peer ") else ""

    async def perform[R: AdminReply](self, request: AdminRequest[R]) -> R:
        """Carry out a request; the caller has checked the requester's rights.

        Raises ``ValueError`` for a request that the queue cannot carry out, QueueError, StoreError.
        """
        self._require_unmoved(request)
        self._engine.registry.at(self._engine.wall_us())
        try:
            reply: R = await _METHODS[type(request)](self, request)
        except ChannelNotFoundError as error:
            raise with_other_copy(self._engine, self._namespace, request, error) from None
        return reply

    def _require_unmoved(self, request: AdminRequest[AdminReply]) -> None:
        """Refuse a request whose effect the copy of a moving shard would lack."""
        if not isinstance(request, admin.QueueRequest) or isinstance(request, _IN_ANY_STAGE):
            return
        queue = self._engine.registry.queues.get((self._namespace, request.queue))
        right = OPERATIONS[type(request)].right
        if queue is not None and (right is Right.ADMINISTER or isinstance(request, admin.CreateChannel)):
            queue.require_unfrozen()
        if queue is not None and right in (Right.CONSUME, Right.PUBLISH) and not queue.move.is_here:
            raise QueueNotFoundError(f"the partition {queue.name!r} is on another node: see `dep2p queue route`")

    async def list_queues(self, _request: admin.ListQueues) -> admin.QueueList:
        """All queues in numbers."""
        engine, namespace = self._engine, self._namespace
        return admin.QueueList(
            queues=tuple([await engine.inspector.summary(namespace, name) for name in engine.queue_names(namespace)])
        )

    async def describe(self, request: admin.DescribeQueue | admin.CreateQueue) -> admin.QueueInfo:
        """One queue with its channels."""
        access = self._rights.of(self._namespace, request.queue)
        return await self._engine.inspector.info(self._namespace, request.queue, access.as_reply())

    async def create(self, request: admin.CreateQueue) -> admin.QueueInfo:
        """Create a queue, or set the access of an existing one."""
        namespace, name, rights = self._namespace, request.queue, self._rights
        if request.nodes:
            raise ValueError("only queues of a realm can be on several nodes: name the realm")
        access = None if request.access is None else parse_access(request.access, rights.of(namespace, name))
        changed = None if access == rights.of(namespace, name) else access
        queues, defaults = self._engine.registry.queues, self._engine.defaults
        given = given_in_request(request.options, request.chosen)
        options = options_to_create(given, defaults, queues.get((namespace, name)))
        captures = self._engine.captures.get(namespace)
        if options.capture:
            if captures is None or is_ephemeral(name):
                raise ValueError("only a non-ephemeral queue in a realm can capture topics: name the realm (--realm)")
            captures.check(name, options.capture, self._member)
        await self._engine.create_queue(namespace, name, options, self._member, changed)
        if note_create(self._engine.registry.find(namespace, name), given, defaults):
            await self._engine.flush()
        if options.capture and captures is not None:
            await captures.review()
        return await self.describe(request)

    async def may_create(self, _request: admin.MayCreate) -> admin.Done:
        """Reply that the requester may make the queue: the caller has checked it."""
        return admin.Done()

    async def create_channel(self, request: admin.CreateChannel) -> admin.Done:
        """Make a channel."""
        queue, ack_floors = await self._engine.loaded(self._namespace, request.queue), None
        if request.start is None and not request.from_start:
            await continue_if_gone(self._engine, queue, request.channel, self._owner)
        if request.start is not None and request.channel not in queue.channels:
            ack_floors = await LogReader(self._engine.inspector, queue).ack_floors(request.start)
        if not request.drop_unmatched:
            await require_no_loss(queue, request.filter, ack_floors or {}, self._engine.inspector.page)
        await self._engine.create_channel(
            self._namespace,
            request.queue,
            request.channel,
            from_start=request.from_start,
            filter_text=request.filter,
            exclusive=request.exclusive,
            ack_floors=ack_floors,
        )
        if ack_floors and queue.options.capture:
            await self._engine.change(
                self._namespace, request.queue, lambda changes: changes.begin(request.channel, request.start)
            )
        return admin.Done()

    async def delete(self, request: admin.DeleteQueue) -> admin.QueueDeleted:
        """Delete a queue."""
        await self._engine.delete_queue(self._namespace, request.queue)
        if (captures := self._engine.captures.get(self._namespace)) is not None:
            await captures.review()
        return admin.QueueDeleted()

    async def delete_channel(self, request: admin.DeleteChannel) -> admin.Done:
        """Delete a channel, or give up one whose copy is gone."""
        if dismiss_if_gone(self._engine, await self._engine.loaded(self._namespace, request.queue), request.channel):
            await self._engine.flush()
        else:
            await self._engine.delete_channel(self._namespace, request.queue, request.channel)
        return admin.Done()

    async def locate_channel(self, request: copies.LocateChannel) -> copies.ChannelPlace:
        """Say which copy of a capture has a channel."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        return await locate_channel(self._engine, queue, request, self._owner)

    async def pause(self, request: admin.PauseQueue) -> admin.Done:
        """Pause delivery."""
        await self._engine.pause(self._namespace, request.queue, request.channel)
        return admin.Done()

    async def resume(self, request: admin.ResumeQueue) -> admin.Done:
        """Resume delivery."""
        await self._engine.resume(self._namespace, request.queue, request.channel)
        return admin.Done()

    async def empty(self, request: admin.EmptyQueue) -> admin.MessageCount:
        """Drop the messages that wait."""
        queue, backlogs = await self._engine.loaded(self._namespace, request.queue), self._engine.inspector.backlogs
        await backlogs.scan([queue])
        rejected = 0 if request.channel is None else backlogs.rejected(queue.channel(request.channel))
        dropped = await self._engine.empty(self._namespace, request.queue, request.channel)
        return admin.MessageCount(messages=max(0, dropped - rejected))

    async def peek(self, request: admin.PeekMessages) -> admin.MessageList:
        """List the oldest messages."""
        found = await self._engine.inspector.peek(
            self._namespace, request.queue, request.channel, items_max=request.count, bytes_max=admin.ANSWER_BYTES
        )
        return admin.MessageList(messages=tuple(map(_message, found)))

    async def export(self, request: admin.ExportMessages) -> admin.ExportPage:
        """Return a part of the log."""
        namespace, name = self._namespace, request.queue
        position = parse_message_id(request.after) if request.after else None
        if request.after_seq:
            position = ((await self._engine.loaded(namespace, name)).partition_ids[0], request.after_seq)
        found = await self._engine.inspector.read_log(
            namespace, name, after=position, items_max=request.count, bytes_max=admin.ANSWER_BYTES
        )
        last = message_id(found[-1].partition, found[-1].seq) if found else ""
        return admin.ExportPage(messages=tuple(map(_message, found)), after=last)

    async def browse(self, request: admin.BrowseMessages) -> admin.ExportPage:
        """Find stored messages."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        found, after = await LogReader(self._engine.inspector, queue).browse(request)
        return admin.ExportPage(messages=tuple(map(_message, found)), after=after)

    async def find_offsets(self, request: offsets.FindOffsets) -> offsets.OffsetRange:
        """Find a range of a partition."""
        return await find_offsets(self._engine, await self._engine.loaded(self._namespace, request.queue), request)

    async def read_columns(self, request: offsets.ReadColumns) -> offsets.MessageColumns:
        """Read a page of such a range."""
        return await read_columns(self._engine, await self._engine.loaded(self._namespace, request.queue), request)

    async def describe_producer(self, request: offsets.DescribeProducer) -> offsets.ProducerProgress:
        """Return a publisher's last number."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        return offsets.ProducerProgress(number=queue.producers.last_committed(bytes.fromhex(request.publisher)))

    async def submit(self, _request: batches.SubmitJobs) -> batches.JobsSubmitted:
        """Refuse: the submitter's own node turns that request into a publish."""
        raise ValueError("between nodes, the jobs of a batch travel as a publish")

    async def outcomes(self, request: batches.ReadOutcomes) -> batches.BatchPage:
        """Read a batch of the requester."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        return await read_outcomes(self._engine, queue, self._member or request.submitter, request)

    async def forget_batch(self, request: batches.ForgetBatch) -> batches.BatchForgotten:
        """Delete a batch of the requester."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        return await forget_batch(self._engine, queue, self._member or request.submitter, request)

    async def cancel_batch(self, request: batches.CancelBatch) -> batches.BatchCancelled:
        """Cancel a batch of the requester."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        return await cancel_batch(self._engine, queue, self._member or request.submitter, request)

    async def cancel_any_batch(self, request: batches.CancelAnyBatch) -> batches.BatchCancelled:
        """Cancel a batch of any member."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        return await cancel_batch(self._engine, queue, submitter_of(queue, request), request)

    async def delete_any_batch(self, request: batches.DeleteAnyBatch) -> batches.BatchForgotten:
        """Delete a batch of any member."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        return await forget_batch(self._engine, queue, submitter_of(queue, request), request)

    async def seek(self, request: admin.SeekChannel) -> admin.SeekOutcome:
        """Move a channel."""
        engine, namespace, name, keeps = self._engine, self._namespace, request.queue, bool(request.keep_unfinished)
        queue = await engine.loaded(namespace, name)
        ack_floors = await LogReader(engine.inspector, queue).ack_floors(request.to)

        def count_dropped(of: Queue) -> int:
            position = of.channel(request.channel).position
            return 0 if keeps else sum(unfinished_up_to(position(each), seq) for each, seq in ack_floors.items())

        def plan(changes: QueueChanges) -> Callable[[], admin.SeekOutcome]:
            dropped = count_dropped(changes.queue)
            if changes.queue.serves is None:  # of a shard, the controller has checked it for all at once
                request.check_dropping(dropped, can_keep=not queue.options.capture)
            apply = changes.seek(request.channel, ack_floors, request.to, keeps=keeps)
            return lambda: admin.SeekOutcome(messages=apply(), dropped=dropped)

        if request.dry_run:
            return admin.SeekOutcome(messages=queue.channel(request.channel).depth, dropped=count_dropped(queue))
        done = await engine.change(namespace, name, plan)
        if done.dropped:
            logger.warning(
                "a seek of %r, channel %r, has dropped %d unfinished messages", name, request.channel, done.dropped
            )
        return done

    async def retain(self, request: admin.SetRetention) -> admin.Done:
        """Set the retention."""
        await self._engine.change(
            self._namespace,
            request.queue,
            lambda changes: changes.set_retention(with_retention(changes.queue.given, request)),
        )
        return admin.Done()

    async def set_message_size(self, request: limits.SetMessageSize) -> admin.Done:
        """Set the size of the largest body."""
        await self._engine.change(
            self._namespace, request.queue, lambda changes: changes.set_message_size(request.message_bytes_max)
        )
        return admin.Done()

    async def dead_letters(self, request: admin.ListDeadLetters) -> admin.DeadLetterPage:
        """List dead letters, as many as fit into a reply."""
        found = await self._engine.dead_letters.page(
            self._namespace, request.queue, request.channel, after_id=request.after, items_max=request.count
        )
        more = len(found) >= request.count
        letters: list[admin.DeadLetterInfo] = []
        size = 0
        for each in found:
            size += len(each.message.body)
            if letters and size > admin.ANSWER_BYTES:
                more = True
                break
            letters.append(_dead_letter(each))
        return admin.DeadLetterPage(dead_letters=tuple(letters), more=more)

    async def replay(self, request: admin.ReplayDeadLetters) -> admin.MessageCount:
        """Return dead letters to their channel."""
        count = await self._engine.dead_letters.replay(self._namespace, request.queue, request.channel, request.ids)
        return admin.MessageCount(messages=count)

    async def read_dead_letter(self, request: replays.ReadDeadLetter) -> replays.StoredDeadLetter:
        """Return a dead letter as it is stored."""
        row = await self._engine.dead_letters.stored(self._namespace, request.queue, request.channel, request.dead_id)
        return replays.StoredDeadLetter(meta=row.meta, body=row.body)

    async def adopt_dead_letter(self, request: replays.AdoptDeadLetter) -> admin.Done:
        """Take a piece of another shard's dead letter."""
        await self._engine.dead_letters.adopt(self._namespace, request)
        return admin.Done()

    async def delete_dead_letters(self, request: admin.DeleteDeadLetters) -> admin.MessageCount:
        """Drop dead letters."""
        count = await self._engine.dead_letters.delete(self._namespace, request.queue, request.channel, request.ids)
        return admin.MessageCount(messages=count)

    async def receive(self, request: admin.ReceiveMessages) -> admin.ReceivedMessages:
        """Give messages to the requester for a while."""
        self._engine.stalls.start()
        receiver = await self._engine.simple.receiver(
            self._namespace,
            request.queue,
            request.channel,
            self._owner,
            from_start=request.from_start,
            of_distributed=request.of_distributed,
            exclusive=request.exclusive,
        )
        found = await receiver.receive(
            request.count, request.wait_s, request.invisible_s, request.attempt_id, only_again=request.only_again
        )
        return admin.ReceivedMessages(messages=tuple(map(_received, found)))

    async def end_receive(self, request: admin.EndReceive) -> admin.Done:
        """Release the messages of a receive."""
        receiver = await self._engine.simple.receiver(
            self._namespace, request.queue, request.channel, self._owner, from_start=False, of_distributed=True
        )
        receiver.end(request.attempt_id)
        return admin.Done()

    async def ack(self, request: admin.AckMessages) -> admin.RefusedHandles:
        """Acknowledge received messages."""
        for handle in request.handles:
            parse_handle(handle)  # before any is acknowledged
        receiver = await self._engine.simple.known(self._namespace, request.queue, request.channel, self._owner)
        refused = request.handles if receiver is None else receiver.ack(request.handles)
        if len(refused) < len(request.handles):
            await self._engine.flush()
        return admin.RefusedHandles(refused=tuple(refused))

    async def change_invisible(self, request: admin.ChangeInvisible) -> admin.InvisibleTime:
        """Change the time after which a received message is delivered again."""
        parse_handle(request.handle)
        receiver = await self._engine.simple.known(self._namespace, request.queue, request.channel, self._owner)
        if receiver is None:
            raise NotInFlightError(f"the received messages are no longer held: {request.handle[:40]} has ended")
        left_s = receiver.change_invisible(request.handle, request.invisible_s)
        if not left_s:
            await self._engine.flush()
        return admin.InvisibleTime(invisible_s=left_s)

    async def expand(self, request: admin.ExpandQueue) -> admin.QueueExpanded:
        """Add partitions."""
        name = request.queue
        if request.nodes:
            self._engine.registry.find(self._namespace, name)  # a missing queue is the better reason
            raise ValueError(f"the queue {name!r} is not distributed: its new partitions must be on this node")
        added = await self._engine.expand(self._namespace, name, request.partitions)
        return expanded(name, added, await self._engine.inspector.route(self._namespace, name))

    async def route(self, request: admin.DescribeRoute) -> admin.QueueRoute:
        """Return the route table."""
        return await self._engine.inspector.route(self._namespace, request.queue)

    async def consumers(self, request: admin.ListConsumers) -> admin.ChannelConsumers:
        """List the consumers of a channel."""
        return await self._engine.inspector.group(self._namespace, request.queue, request.channel)

    async def locks(self, request: admin.ListLocks) -> admin.ChannelLocks:
        """List the holders of a channel's partitions."""
        found = await self._engine.inspector.group(self._namespace, request.queue, request.channel)
        return admin.ChannelLocks(exclusive=found.exclusive, locks=found.locks)

    async def limit(self, request: limits.LimitQueue | limits.LimitChannel) -> admin.Done:
        """Replace the limits of a queue or a channel."""
        return await set_limits(self._engine, self._namespace, request)

    async def read_stats(self, request: stats.ReadStats) -> stats.QueueStats:
        """Measure the channels."""
        return await self._engine.figures.read(self._namespace, request.queue)

    async def list_deferred(self, request: deferred.ListDeferred) -> admin.ExportPage:
        """List messages that wait for their time."""
        found, after = await (await self._deferred(request.queue, request.channel)).page(request)
        return admin.ExportPage(messages=tuple(map(_message, found)), after=after)

    async def change_deferred(
        self, request: deferred.CancelDeferred | deferred.RescheduleDeferred
    ) -> admin.MessageCount:
        """Drop such messages, or give them another time."""
        return await (await self._deferred(request.queue, request.channel)).change(request)

    async def _deferred(self, name: str, channel: str | None) -> DeferredMessages:
        queue = await self._engine.loaded(self._namespace, name)
        return DeferredMessages(self._engine, self._engine.inspector, queue, channel)

    def _captures_with(self, name: str) -> CaptureHost:
        queue, captures = self._engine.registry.find(self._namespace, name), self._engine.captures.get(self._namespace)
        if captures is None or not queue.options.capture:
            raise ValueError(f"the queue {name!r} captures no topics, so it has channels and no durable names")
        return captures

    def _durable_names(self, name: str) -> DurableNameAdmin:
        return self._captures_with(name).durable_names(name)

    async def list_durables(self, request: durables.ListDurables) -> durables.DurablePage:
        """List durable names."""
        return await self._durable_names(request.queue).page(request.after)

    async def change_durable(self, request: durables.ResetDurable | durables.DeleteDurable) -> admin.Done:
        """Reset or delete a durable name."""
        to = request.to if isinstance(request, durables.ResetDurable) else None
        await self._durable_names(request.queue).move(request.durable, to)
        return admin.Done()

    async def list_set_aside(self, request: durables.ListSetAside) -> durables.SetAsideList:
        """List what a durable name has set aside."""
        return await self._durable_names(request.queue).set_aside(request.durable, request.after)

    async def drop_set_aside(self, request: durables.DropSetAside) -> durables.SetAsideDropped:
        """Give up what a durable name has set aside."""
        count = await self._durable_names(request.queue).drop_set_aside(request.durable, request.ids)
        return durables.SetAsideDropped(messages=count)

    async def retry_set_aside(self, request: durables.RetrySetAside) -> admin.MessageCount:
        """Have a durable name try again what it has set aside."""
        count = await self._captures_with(request.queue).retry_set_aside(request.queue, request.durable, request.ids)
        return admin.MessageCount(messages=count)

    async def set_schedule(self, request: schedules.SetSchedule) -> schedules.ScheduleInfo:
        """Make or replace a schedule."""
        return await self._engine.schedules.set(self._namespace, request, self._member)

    async def list_schedules(self, request: schedules.ListSchedules) -> schedules.ScheduleList:
        """List the schedules."""
        return self._engine.schedules.listing(self._engine.registry.find(self._namespace, request.queue))

    async def delete_schedule(self, request: schedules.DeleteSchedule) -> admin.Done:
        """Delete a schedule."""
        return await self._engine.schedules.delete(self._namespace, request)

    async def move(self, request: moves.MovePartition | moves.ReplacePartition) -> admin.QueueRoute:
        """Refuse: a controller moves and replaces partitions."""
        self._engine.registry.find(self._namespace, request.queue)
        raise ValueError(
            f"the queue {request.queue!r} is not distributed: only a queue that was created with --node can move"
        )

    async def expect_workers(self, request: moves.ExpectWorkers) -> admin.Done:
        """Note that a shard's channel has workers behind a barrier."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        self._engine.workers.announced(queue.channel(request.channel))
        return admin.Done()

    async def stage_shard(self, request: moves.StageShard) -> moves.ShardProgress:
        """Bring a shard into a stage of its move."""
        return await self._engine.moving.stage(self._namespace, request)

    async def trail_shard(self, request: moves.TrailShard) -> moves.ShardTrail:
        """Describe a shard's latest move, or store the target of its next one."""
        return await self._engine.moving.trail(self._namespace, request)

    async def copy_shard(self, request: moves.CopyShard) -> moves.ShardProgress:
        """Let an arriving shard copy."""
        return await self._engine.moving.copy(self._namespace, request)

    async def read_shard(self, request: moves.ReadShard) -> moves.ShardPart:
        """Return a part of a shard that moves away."""
        return await self._engine.moving.read(self._namespace, request)

    async def serve(self, request: admin.ServeRange) -> admin.RangeServed:
        """Set the range of keys of a shard."""
        if request.skips_numbers:
            self._engine.registry.skip_numbers()
        last_seq = await self._engine.serve(self._namespace, request.queue, request.low, request.high)
        return admin.RangeServed(last_seq=last_seq)

    async def ack_floors(self, request: admin.ReadAckFloors) -> admin.AckFloors:
        """Return how far each channel of a shard has come, for the barriers of an expansion."""
        queue = await self._engine.loaded(self._namespace, request.queue)
        ack_floors = {
            name: min(channel.order_floor(partition) for partition in queue.partition_ids)
            for name, channel in queue.channels.items()
        }
        first = queue.partition_ids[0]
        deferred = {name: seq for name, each in queue.channels.items() if (seq := each.deferred_at_floor(first))}
        # A crash could undo acknowledgements that are not durable, after consumers have passed a barrier.
        await self._engine.flush()
        return admin.AckFloors(
            messages=queue.items,
            bytes=queue.size_bytes,
            last_seq=sum(log.visible for log in queue.logs.values()),
            off_partition=queue.counts["published_off_partition"],
            floors=ack_floors,
            deferred=deferred,
        )


_METHODS: Final[Mapping[type[AdminRequest[AdminReply]], Callable[[BrokerAdmin, Any], Awaitable[Any]]]] = {
    admin.ListQueues: BrokerAdmin.list_queues,
    admin.DescribeQueue: BrokerAdmin.describe,
    admin.CreateQueue: BrokerAdmin.create,
    admin.MayCreate: BrokerAdmin.may_create,
    admin.CreateChannel: BrokerAdmin.create_channel,
    admin.DeleteQueue: BrokerAdmin.delete,
    admin.DeleteChannel: BrokerAdmin.delete_channel,
    copies.LocateChannel: BrokerAdmin.locate_channel,
    admin.PauseQueue: BrokerAdmin.pause,
    admin.ResumeQueue: BrokerAdmin.resume,
    admin.EmptyQueue: BrokerAdmin.empty,
    admin.PeekMessages: BrokerAdmin.peek,
    admin.ExportMessages: BrokerAdmin.export,
    admin.BrowseMessages: BrokerAdmin.browse,
    offsets.FindOffsets: BrokerAdmin.find_offsets,
    offsets.ReadColumns: BrokerAdmin.read_columns,
    offsets.DescribeProducer: BrokerAdmin.describe_producer,
    batches.SubmitJobs: BrokerAdmin.submit,
    batches.ReadOutcomes: BrokerAdmin.outcomes,
    batches.ForgetBatch: BrokerAdmin.forget_batch,
    batches.CancelBatch: BrokerAdmin.cancel_batch,
    batches.CancelAnyBatch: BrokerAdmin.cancel_any_batch,
    batches.DeleteAnyBatch: BrokerAdmin.delete_any_batch,
    admin.SeekChannel: BrokerAdmin.seek,
    admin.SetRetention: BrokerAdmin.retain,
    admin.ListDeadLetters: BrokerAdmin.dead_letters,
    admin.ReplayDeadLetters: BrokerAdmin.replay,
    admin.DeleteDeadLetters: BrokerAdmin.delete_dead_letters,
    replays.ReadDeadLetter: BrokerAdmin.read_dead_letter,
    replays.AdoptDeadLetter: BrokerAdmin.adopt_dead_letter,
    admin.ReceiveMessages: BrokerAdmin.receive,
    admin.EndReceive: BrokerAdmin.end_receive,
    admin.AckMessages: BrokerAdmin.ack,
    admin.ChangeInvisible: BrokerAdmin.change_invisible,
    admin.ExpandQueue: BrokerAdmin.expand,
    admin.DescribeRoute: BrokerAdmin.route,
    admin.ListConsumers: BrokerAdmin.consumers,
    admin.ListLocks: BrokerAdmin.locks,
    limits.LimitQueue: BrokerAdmin.limit,
    limits.SetMessageSize: BrokerAdmin.set_message_size,
    limits.LimitChannel: BrokerAdmin.limit,
    stats.ReadStats: BrokerAdmin.read_stats,
    deferred.ListDeferred: BrokerAdmin.list_deferred,
    deferred.CancelDeferred: BrokerAdmin.change_deferred,
    deferred.RescheduleDeferred: BrokerAdmin.change_deferred,
    durables.ListDurables: BrokerAdmin.list_durables,
    durables.ResetDurable: BrokerAdmin.change_durable,
    durables.DeleteDurable: BrokerAdmin.change_durable,
    durables.ListSetAside: BrokerAdmin.list_set_aside,
    durables.DropSetAside: BrokerAdmin.drop_set_aside,
    durables.RetrySetAside: BrokerAdmin.retry_set_aside,
    schedules.SetSchedule: BrokerAdmin.set_schedule,
    schedules.ListSchedules: BrokerAdmin.list_schedules,
    schedules.DeleteSchedule: BrokerAdmin.delete_schedule,
    moves.MovePartition: BrokerAdmin.move,
    moves.ReplacePartition: BrokerAdmin.move,
    moves.StageShard: BrokerAdmin.stage_shard,
    moves.ExpectWorkers: BrokerAdmin.expect_workers,
    moves.TrailShard: BrokerAdmin.trail_shard,
    moves.CopyShard: BrokerAdmin.copy_shard,
    moves.ReadShard: BrokerAdmin.read_shard,
    admin.ServeRange: BrokerAdmin.serve,
    admin.ReadAckFloors: BrokerAdmin.ack_floors,
}
"""Untyped, since a mapping cannot express that each request's method has its own reply type; `perform` does."""


def expanded(queue: str, added: Sequence[int], route: admin.QueueRoute) -> admin.QueueExpanded:
    """The reply to an expansion."""
    return admin.QueueExpanded(
        queue=queue,
        added=tuple(added),
        version=route.version,
        partitions=route.partitions,
        routes=route.routes,
        placement=route.placement,
    )


def _message(stored: StoredMessage) -> admin.MessageInfo:
    attributes = shown_attributes(readable_attributes(stored.attributes))
    return admin.MessageInfo(
        id=message_id(stored.partition, stored.seq),
        published_s=stored.published_us / 1e6,
        key=attributes.key,
        tags=attributes.tags,
        priority=attributes.priority,
        headers_json=encode_headers(attributes.headers),
        body=stored.body,
        encoding="base64",
        due_s=stored.due_us / 1e6,
        state=stored.state,
        attempts=stored.attempts,
        last_error=stored.last_error,
    )


def _dead_letter(dead: DeadLetter) -> admin.DeadLetterInfo:
    message = _message(dead.message)
    return admin.DeadLetterInfo(
        id=dead.id,
        message_id=message.id,
        died_s=dead.died_us / 1e6,
        attempts=dead.attempts,
        reasons=dead.reasons,
        published_s=message.published_s,
        key=message.key,
        tags=message.tags,
        priority=message.priority,
        headers_json=message.headers_json,
        body=message.body,
        encoding="base64",
        due_s=message.due_s,
        state=message.state,
    )


def _received(received: ReceivedDelivery) -> admin.ReceivedMessage:
    delivery = received.delivery
    attributes = shown_attributes(readable_attributes(delivery.message.attributes))
    return admin.ReceivedMessage(
        handle=received.handle,
        id=message_id(delivery.partition, delivery.message.seq),
        attempts=delivery.attempts,
        published_s=delivery.message.published_us / 1e6,
        invisible_s=received.invisible_s,
        key=attributes.key,
        tags=attributes.tags,
        priority=attributes.priority,
        headers_json=encode_headers(attributes.headers),
        body=delivery.message.body,
        encoding="base64",
    )
