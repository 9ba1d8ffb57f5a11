"""The controller's repair of shards after a node was lost, or a store was restored from a backup.

The controller's definition of a queue counts: each shard gets its range, channels and settings from it. Nothing here
deletes a message unless an operator has asked for a replacement. Reasons: docs/design/ordering.md.
"""

import itertools
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Final, Literal, NamedTuple
from weakref import WeakKeyDictionary

import trio
from msgspec.structs import replace

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.flag import Flag
from dep2p.errors import (
    Dep2pError,
    NotMemberError,
    PartitionMovedError,
    ProtocolError,
    QueueExistsError,
    QueueNotFoundError,
)
from dep2p.errors.outside_text import one_line
from dep2p.errors.own_removal import reworded
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.distributed.failover_sync import create_shard
from dep2p.node.queues.distributed.moves import PartitionMoves
from dep2p.node.queues.distributed.pending_deletions import PendingDeletions
from dep2p.node.queues.distributed.shard_client import ShardClient, all_locations, lost
from dep2p.node.queues.types import UNREACHABLE_ERRORS
from dep2p.protocols.queues.admin import (
    AccessChange,
    AdminReply,
    ChannelInfo,
    CreateChannel,
    DeleteQueue,
    DescribeQueue,
    PartitionInfo,
    PauseQueue,
    QueueAccess,
    QueueInfo,
    QueueRequest,
    ResumeQueue,
    ServeRange,
    SetRetention,
)
from dep2p.protocols.queues.aging.retention import with_retention
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.flow.limits import NO_CHANNEL_LIMITS, share_of
from dep2p.protocols.queues.names import is_ephemeral
from dep2p.protocols.queues.operations.limits import LimitChannel, LimitQueue, SetMessageSize
from dep2p.protocols.queues.ordering.placement import ShardLocation, ranges_of
from dep2p.protocols.queues.queue import Queue
from dep2p.types import PeerId, RealmId

logger: logging.Logger = logging.getLogger("dep2p.queues")

CHECK_S: Final = 30.0
"""Seconds between two comparisons of each shard with its queue."""
_FIRST_TRIES_S: Final = (0.5, 1.0, 2.0, 4.0, 8.0)
"""Pauses before the tries of the first comparison. A restored controller blocks publishers until that succeeds."""
_FOLLOW_S: Final = 0.25
"""How soon the return of a node is noticed whose shard has missed a change."""
_REPAIR_S: Final = 10.0
"""The time for the repair of one shard, during which its queue takes no other change. The next round goes on."""


class ShardProblem(NamedTuple):
    """What is left to an operator."""

    code: Literal["", "lost", "moved", "narrowed", "extra_channel"]
    text: str


_SOUND: Final = ShardProblem("", "")


def with_problem(partition: PartitionInfo, problem: ShardProblem | None) -> PartitionInfo:
    """Return the description of a partition with its problem, if it has one."""
    return partition if problem is None else replace(partition, problem=problem.text, problem_code=problem.code)


class ShardRepair:
    """The repair of one realm's distributed queues."""

    def __init__(
        self,
        ownership: StoreOwnership,
        shards: ShardClient,
        adopt: Callable[[Queue], Awaitable[None]],
        alone: Callable[[str], AbstractAsyncContextManager[None]],
        access: Callable[[Queue, str], AccessChange],
        deletions: PendingDeletions,
        moves: PartitionMoves,
    ) -> None:
        """``alone``: makes a block in which nothing else changes the queue of that name. ``access``: the access of its
        shard at a node. ``adopt``: see `ShardAdoption.adopt`."""
        self._ownership = ownership
        self._adopt = adopt
        self._shards = shards
        self._alone = alone
        self._access = access
        self._deletions = deletions
        self._moves = moves
        self._problems: WeakKeyDictionary[Queue, dict[int, ShardProblem]] = WeakKeyDictionary()
        self._behind: dict[tuple[Queue, int], bool] = {}
        """The partitions that may lack a change, each with whether a task waits for its node."""
        self._is_behind = Flag(trio.Event)

    def problems(self, queue: Queue) -> dict[int, ShardProblem]:
        """Return by partition what the last comparison has left to an operator."""
        return self._problems.setdefault(queue, {})

    def catch_up(self, queue: Queue) -> None:
        """Repair each shard of a queue as soon as its node answers, since one has missed a change."""
        for partition in queue.locations:
            self._behind.setdefault((queue, partition), False)
        self._is_behind.set()

    async def run(self, realm_id: RealmId) -> None:
        """Compare and repair the queues of the realm, in one term."""
        self._behind.clear()  # the first round compares all
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_rounds, realm_id)
            while True:
                self._is_behind.clear()
                for queue, partition in [key for key, is_followed in self._behind.items() if not is_followed]:
                    self._behind[queue, partition] = True
                    follow = partial(self._follow, queue, partition)
                    nursery.start_soon(run_contained, follow, f"the repair of the queue {queue.name!r}")
                await self._is_behind.wait()

    async def _follow(self, queue: Queue, partition: int) -> None:
        try:
            for tries in itertools.count(1):
                if queue.is_deleted or await self._check(queue, partition):
                    return
                is_connected = self._shards.is_connected(queue.locations[partition].node)
                await trio.sleep(min(CHECK_S, _FOLLOW_S * (tries if is_connected else 1)))
                with trio.move_on_after(CHECK_S):
                    while not self._shards.is_connected(queue.locations[partition].node):  # noqa: ASYNC110
                        await trio.sleep(_FOLLOW_S)
        finally:
            self._behind.pop((queue, partition), None)

    async def _run_rounds(self, realm_id: RealmId) -> None:
        pauses_s: Sequence[float] = _FIRST_TRIES_S
        while True:
            async with trio.open_nursery() as nursery:
                for (namespace, name), queue in self._ownership.engine.registry.queues.items():
                    for partition in queue.locations if namespace == realm_id else ():
                        check = partial(self._try_checks, queue, partition, pauses_s)
                        nursery.start_soon(run_contained, check, f"the repair of the queue {name!r}")
            pauses_s = (0.0,)
            await trio.sleep(CHECK_S)

    async def _try_checks(self, queue: Queue, partition: int, pauses_s: Sequence[float]) -> None:
        for pause_s in pauses_s:
            await trio.sleep(pause_s)
            with suppress(Dep2pError):  # the store's error: the next round tries again
                await self._adopt(queue)
            if queue.is_deleted or await self._check(queue, partition):
                return

    async def _check(self, queue: Queue, partition: int) -> bool:
        """Compare and repair one shard. Return whether that was conclusive."""
        location, problem = queue.locations[partition], None
        if partition in queue.pending_expansion:
            return False
        try:
            # Without the lock first: a node that is away must hold up no change.
            await self._shards.ask(location.node, DescribeQueue(queue=location.shard))
            async with self._alone(queue.name):
                if not (queue.is_deleted or queue.pending_expansion):
                    with trio.move_on_after(_REPAIR_S):
                        with suppress(QueueNotFoundError, *UNREACHABLE_ERRORS):  # the repair names what is left
                            await self._moves.reconcile(queue, partition)
                        if queue.moves.plan is None:
                            problem = await self._repair(queue, partition)
        except QueueNotFoundError:
            async with self._alone(queue.name):  # it may be in the middle of its deletion or replacement
                with trio.move_on_after(self._shards.inspect_s(queue.locations[partition].node)), suppress(Dep2pError):
                    if not queue.is_deleted and not await self._is_there(queue.locations[partition]):
                        problem = ShardProblem("lost", lost(queue.name, partition))
        except (Dep2pError, ValueError) as error:
            logger.debug("partition %d of the queue %r cannot be checked now: %s", partition, queue.name, error)
            if isinstance(error, NotMemberError) and self._shards.is_removed(PeerId(location.node)):
                command = f"dep2p queue replace {queue.name} {partition} NODE --force"
                text = f"its node was removed. Run `{command}`: the messages are lost, unless NODE has its store"
                problem = ShardProblem("lost", text)
        problems = self.problems(queue)
        if problem == _SOUND:
            problems.pop(partition, None)
        elif problem is not None and problem != problems.get(partition):
            logger.warning("partition %d of the queue %r: %s", partition, queue.name, one_line(problem.text))
            problems[partition] = problem
        return problem is not None

    async def _is_there(self, location: ShardLocation) -> bool:
        try:
            await self._shards.ask(location.node, DescribeQueue(queue=location.shard))
        except QueueNotFoundError:
            return False
        return True

    async def _repair(self, queue: Queue, partition: int) -> ShardProblem:
        """Make a shard agree with its queue. Returns what is left to an operator."""
        location = queue.locations[partition]
        try:
            last_seq = await self._serve(queue, partition, location)
        except PartitionMovedError:
            return ShardProblem(
                "moved",
                f"it has moved, but the controller's store or the shard's was restored and is older than the move. "
                f"Name the node that has it: `dep2p queue replace {queue.name} {partition} NODE`",
            )
        except ValueError, ProtocolError:
            return ShardProblem(
                "narrowed",
                f"it refuses some of its keys, since the controller's store was restored and is older than an "
                f"expansion. Repeat `dep2p queue expand {queue.name}` with the same count and nodes",
            )
        if queue.routes.lowered(partition, last_seq).routes != queue.routes.routes:
            await self._edit(queue, lambda changed: changed.lower_barriers(partition, last_seq))
        found = await self._shards.ask(location.node, DescribeQueue(queue=location.shard))
        await self._align(queue, location, found, is_logged=True)
        extra = [
            each.name for each in found.channels if each.name not in queue.channels and not is_ephemeral(each.name)
        ]
        if not extra or self._deletions.has(location, extra[0]):
            return _SOUND
        return ShardProblem(
            "extra_channel",
            f"it keeps messages for the channel {extra[0]!r}, which the queue does not have. Create that channel "
            "again, then consume or delete it",
        )

    async def _serve(self, queue: Queue, partition: int, location: ShardLocation, *, is_new: bool = False) -> int:
        low, high = ranges_of(queue.routes)[partition]
        request = ServeRange(queue=location.shard, low=low, high=high, skips_numbers=is_new)
        return (await self._shards.ask(location.node, request)).last_seq

    async def _align(self, queue: Queue, location: ShardLocation, found: QueueInfo, *, is_logged: bool) -> None:
        for request in list(_differences(queue, location, found, self._access(queue, location.node))):
            await self._shards.ask(location.node, request)
            if is_logged:
                logger.warning("the shard %r differed from its queue, and was repaired: %r", location.shard, request)

    async def _edit(self, queue: Queue, edit: Callable[[Queue], None]) -> None:
        await self._ownership.engine.change(queue.namespace, queue.name, lambda changes: changes.edit(edit))

    async def replace(self, queue: Queue, partition: int, node: str, requester: PeerId | None, *, force: bool) -> None:
        """Give a lost partition an empty shard at a node, or the shard that serves there already. It may be repeated.

        The caller lets nothing else change the queue. Raises ``ValueError``, QueueExistsError for a shard that is not
        lost, and what the nodes raise.
        """
        old = queue.locations.get(partition)
        if old is None:
            raise ValueError(f"the queue {queue.name!r} has no partition {partition}: see `dep2p queue route`")
        is_away = await self._require_lost(queue, partition, force=force and node != old.node)
        new = old._replace(node=node)
        await self._shards.may_create({node: new.shard}, requester)
        access = self._access(queue, node)
        try:
            await self._serve(queue, partition, new)
        except (QueueNotFoundError, PartitionMovedError) as error:  # none, or the remains of a move
            if isinstance(error, PartitionMovedError) and new in self._deletions.replaced(queue):
                raise QueueExistsError(f"{node} is still handing over the jobs of its old shard: try again") from None
            with suppress(QueueNotFoundError):
                await self._shards.ask(node, DeleteQueue(queue=new.shard, force=True))
        # Closed to other members until it has all its channels.
        closed = AccessChange(publish=access.administer, consume=access.administer, administer=access.administer)
        found = await self._shards.ask(node, create_shard(queue, new, closed))
        last_seq = await self._serve(queue, partition, new, is_new=True)
        await self._align(queue, new, found, is_logged=False)
        await self._moves.number_replacement(queue, new)

        def edit(changed: Queue) -> None:
            changed.relocate(partition, node)
            changed.lower_barriers(partition, last_seq)
            changed.moves = changed.moves.replaced(partition, old.node, node)

        await self._edit(queue, edit)
        if is_away:
            self._deletions.remember_replaced(old)
        self.problems(queue).pop(partition, None)
        logger.warning("partition %d of the queue %r was replaced: it is at %s", partition, queue.name, node)

    async def _require_lost(self, queue: Queue, partition: int, *, force: bool) -> bool:
        """Raises unless the shard is lost. Returns whether its node is away."""
        location, plan = queue.locations[partition], queue.moves.plan
        try:
            if not await self._is_there(location):
                return False
        except UNREACHABLE_ERRORS as error:
            if force:
                return True
            raise reworded(
                error, f"{error}. If it is gone for good, name another node and use force: its messages are then lost"
            ) from error
        if plan is None or plan.partition != partition:
            try:
                await self._serve(queue, partition, location)
            except PartitionMovedError:
                return False
            except ValueError, ProtocolError:
                pass
        raise QueueExistsError(
            f"partition {partition} of {queue.name!r} is not lost: `dep2p queue move` moves it to another node"
        )


def _differences(
    queue: Queue, location: ShardLocation, found: QueueInfo, access: AccessChange
) -> Iterator[QueueRequest[AdminReply]]:
    """Yield the requests that give a shard the settings of its queue. The access comes last."""
    shard, options = location.shard, queue.options
    if found.is_paused != queue.is_paused:
        yield (PauseQueue if queue.is_paused else ResumeQueue)(queue=shard, all_channels=True)
    shards = len(all_locations(queue))
    limits = share_of(queue.pace.limits, shards)
    if found.limits != limits:
        yield LimitQueue(queue=shard, limits=limits)
    if found.options.msg_timeout_max_s != options.msg_timeout_max_s:
        yield LimitQueue(queue=shard, limits=limits, msg_timeout_max_s=options.msg_timeout_max_s)
    if with_retention(found.options, options) != found.options:
        yield SetRetention(
            queue=shard,
            retention_s=options.retention_s,
            retention_items=options.retention_items,
            retention_bytes=options.retention_bytes,
        )
    if found.options.message_bytes_max != options.message_bytes_max:
        yield SetMessageSize(queue=shard, message_bytes_max=options.message_bytes_max)
    there = {each.name: each for each in found.channels}
    for name, channel in queue.channels.items():
        if not channel.is_ephemeral:
            yield from channel_differences(shard, shards, channel, there.get(name))
    if _members(access) != _members(found.access):
        yield create_shard(queue, location, access)


def channel_differences(
    shard: str, shards: int, channel: Channel, found: ChannelInfo | None
) -> Iterator[QueueRequest[AdminReply]]:
    """Yield the requests that give one of so many shards a channel. ``found``: the channel as the shard has it."""
    if found is None:
        text = "" if channel.filter is None else channel.filter.text
        yield CreateChannel(
            queue=shard,
            channel=channel.name,
            from_start=True,
            filter=text,
            exclusive=channel.is_exclusive,
            drop_unmatched=bool(text),
        )
    limits = share_of(channel.pace.limits, shards)
    if limits != (NO_CHANNEL_LIMITS if found is None else found.limits):
        yield LimitChannel(queue=shard, channel=channel.name, limits=limits)
    if channel.is_paused != (found is not None and found.is_paused):
        yield (PauseQueue if channel.is_paused else ResumeQueue)(queue=shard, channel=channel.name)


def _members(access: AccessChange | QueueAccess) -> list[object]:
    return [
        sorted(who) if isinstance(who, tuple) else who for who in (access.publish, access.consume, access.administer)
    ]
