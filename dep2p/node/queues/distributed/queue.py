"""Queues whose partitions are on several nodes, as their publishers and consumers see them.

A message goes straight to its partition's node, by a table that is cached here and refreshed when that node says
that a key has moved. So the controller may be away while messages are published and consumed.
"""

import contextlib
import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import trio
from msgspec import UNSET, Struct

from dep2p.base.concurrency.exception_groups import open_nursery_unwrapped
from dep2p.errors import (
    Dep2pError,
    PartitionMovedError,
    QueueFullError,
    QueueNotFoundError,
    QueuePartlyPublishedError,
    RequestTimeoutError,
)
from dep2p.node.queues.consumer import Consumer
from dep2p.node.queues.distributed.batches import DistributedBatches
from dep2p.node.queues.distributed.consumer import DistributedConsumer, ShardAccess
from dep2p.node.queues.distributed.interfaces import MemberQueues
from dep2p.node.queues.distributed.key_order import OrderedPublish
from dep2p.node.queues.distributed.shard_client import away, lost, refuses_publishes
from dep2p.node.queues.distributed.simple_consumer import DistributedSimpleConsumer
from dep2p.node.queues.remote.abandoned_receives import Receivings, Start
from dep2p.node.queues.types import UNREACHABLE_ERRORS, SubscribeOptions
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, CreateChannel, DescribeQueue, DescribeRoute
from dep2p.protocols.queues.attributes import dedup_id_of
from dep2p.protocols.queues.names import message_id
from dep2p.protocols.queues.ordering.key_queues import key_of
from dep2p.protocols.queues.ordering.placement import Placement, ShardLocation
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.protocols.timing.backoff import Backoff

logger: logging.Logger = logging.getLogger("dep2p.queues")

_OFF_PARTITION_AFTER_S: Final = 2.0
"""How long a best-effort message is tried at its own node before it goes to another one."""
_LATE_S: Final = 0.5
"""Messages not accepted within this time count as waiting, and their node is logged as unreachable."""
_AWAY_S: Final = 5.0
"""For this long, a node that failed is not tried first."""
_LOOK_S: Final = 1.0
"""The timeout for fetching a new table when a node is down, since the controller may be down too."""
_CONFIRM_S: Final = 0.1
"""How long calls wait for the table after a reconnect, plus round trips. Its node is up, so they can do without."""
_NOWHERE: Final = (0, 0)
_BACKOFF: Final = Backoff(first_s=0.05, max_s=1.0)


class QueueNodes(Struct, frozen=True):
    """Access of a distributed queue to its nodes."""

    controllers: Callable[[], Sequence[str]]
    """Return the nodes that may be the controller, the present one first."""
    controller: MemberQueues
    at: Callable[[str], MemberQueues]
    """Return the queues of a node, by its id."""
    is_up: Callable[[str], bool]
    """Whether a node is connected."""
    allowing_for: Callable[[str, float], float]
    """Return a timeout plus the round trips to a node."""
    connection_to: Callable[[str], object]
    """Return the connection to a node, or None."""
    abandon: Callable[[ShardLocation, Dep2pError], None]
    """Fail this node's publishes that wait to be sent to a shard."""


@dataclass(slots=True)
class _PublishRound:
    """One attempt to publish messages, using one placement table."""

    used: Placement
    messages: Sequence[WireMessage]
    points: list[tuple[int, int]]
    """For each message its partition and its place there, or `_NOWHERE`; shared by all rounds."""
    deadline: float
    order: OrderedPublish
    unstarted: int
    """How many of its groups have yet to be passed to their nodes."""
    moved: list[int] = field(default_factory=list[int])
    """Indices of messages whose keys have moved to another partition."""
    refusing: list[int] = field(default_factory=list[int])
    """The partitions that have said so."""
    errors: list[Exception] = field(default_factory=list[Exception])


class DistributedQueue:
    """A queue whose partitions are on several nodes. Made by `QueueService.distributed`."""

    def __init__(
        self,
        name: str,
        nodes: QueueNodes,
        counters: Counter[str],
        receivings: Receivings,
        start: Start,
    ) -> None:
        self.name = name
        self.simple: DistributedSimpleConsumer = DistributedSimpleConsumer(self, nodes.at, receivings, start)
        self.batches: DistributedBatches = DistributedBatches(self, nodes.at, nodes.is_up)
        self.waiting: int = 0
        """Messages in key queues for nodes that are away."""
        self._controllers = nodes.controllers
        self._controller = nodes.controller
        self._at = nodes.at
        self.allowing_for: Callable[[str, float], float] = nodes.allowing_for
        self._is_up = nodes.is_up
        self._connection_to = nodes.connection_to
        self._abandon = nodes.abandon
        self._publishing = 0
        self._is_watching = False
        self._connections: dict[str, object] = {}
        """Those of the shards' nodes when the controller was last asked."""
        self._confirming: trio.Event | None = None
        self._confirming_until_s = -math.inf
        self._counters = counters
        self._start = start
        self._placement: Placement | None = None
        self._refusals: dict[int, str] = {}
        """Why partitions refuse publishes until an operator repairs them, as of the last table."""
        self._refreshing = trio.Lock()
        self._turn = 0
        self._looked_s = float("-inf")
        self._away_until: dict[str, float] = {}
        self._reported_away: dict[str, None] = {}

    async def placement(self, other_than: Placement | None = None) -> Placement:
        """Return the known placement, or ask the controller when that is still ``other_than``.

        Raises QueueNotFoundError when the controller has it no more, or as a local queue; ProtocolError for a table
        that cannot be.
        """
        if self._placement is not None and self._placement is not other_than:
            return self._placement  # also while another caller waits for the controller
        async with self._refreshing:
            if self._placement is None or self._placement is other_than:
                route = await self._controller.ask(DescribeRoute(queue=self.name, brief=True))
                self._refusals = {
                    each.partition: each.problem
                    for each in route.partitions
                    if refuses_publishes(each) and not each.moving
                }
                placement = route.placement
                if placement is UNSET:
                    raise QueueNotFoundError(f"the queue {self.name!r} is no longer distributed: it was recreated")
                # One request at a time, so a lower version means that the queue was recreated.
                self._placement = Placement.of_controller(placement, self.name, *self._controllers())
                self._looked_s, self._connections = trio.current_time(), self._connections_of(self._placement)
            return self._placement

    async def _current(self) -> Placement:
        """Return the placement. While one of its nodes is away, refresh it periodically: a partition may have moved."""
        used = await self.placement()
        if trio.current_time() >= self._looked_s + _AWAY_S:
            self._looked_s = trio.current_time()
            if not all(map(self._is_up, {each.node for each in used.locations.values()})):
                with trio.move_on_after(_LOOK_S), contextlib.suppress(Dep2pError):
                    return await self.placement(used)
            elif self._confirming is None and (connections := self._connections_of(used)) != self._connections:
                self._connections, self._confirming = connections, trio.Event()
                self._confirming_until_s = self._looked_s + self.allowing_for(self._controllers()[0], _CONFIRM_S)
                self._start(partial(self._confirm, used, self._confirming))
        if self._confirming is not None and trio.current_time() < self._confirming_until_s:
            with trio.move_on_at(self._confirming_until_s):
                await self._confirming.wait()
            return await self.placement()
        return used

    def _connections_of(self, used: Placement) -> dict[str, object]:
        return {each.node: self._connection_to(each.node) for each in used.locations.values()}

    async def _confirm(self, used: Placement, is_over: trio.Event) -> None:
        """Ask for the table after a reconnect: a shard that was replaced meanwhile would hand its jobs over late."""
        try:
            with contextlib.suppress(Dep2pError, ValueError):
                await self.placement(used)
        finally:
            self._confirming = None
            is_over.set()

    async def ask_controller[R: AdminReply](self, request: AdminRequest[R]) -> R:
        """Carry out an administrative request at the controller."""
        return await self._controller.ask(request)

    def is_off_partition(self, key: str, partition: int) -> bool:
        """Whether a message that was published to that partition belongs to another one."""
        return self._placement is not None and self._placement.is_off_partition(key, partition)

    # Publishing

    async def publish_batch(
        self, messages: Sequence[WireMessage], timeout_s: float | None, order: OrderedPublish
    ) -> list[tuple[int, int]]:
        """Publish messages; return the ids when all are durable. All messages without a key go to one partition, and so
        do those of one key: each group is taken as a whole or not at all.

        Raises QueuePartlyPublishedError when some were taken, and others not.
        """
        points: list[tuple[int, int]] = [_NOWHERE] * len(messages)
        if not self._is_watching:
            self._start(self._watch_replacements)
            self._is_watching = True
        self._publishing += 1
        try:
            await self._publish_all(messages, timeout_s, points, order)
        except Dep2pError as error:
            taken = {index: message_id(*point) for index, point in enumerate(points) if point is not _NOWHERE}
            if not taken:
                raise
            raise QueuePartlyPublishedError(
                f"{len(taken)} of {len(messages)} messages are in the queue {self.name!r}, the others are not: {error}",
                taken,
            ) from error
        finally:
            self._publishing -= 1
        return points

    async def _watch_replacements(self) -> None:
        """While publishes wait, send on those whose shard was replaced: its node may never answer."""
        while self._is_watching:
            await trio.sleep(_AWAY_S)
            if self._publishing and self._placement is not None:
                with contextlib.suppress(Dep2pError):
                    for location in (await self._current()).replaced:
                        self._abandon(location, PartitionMovedError(f"the shard {location.shard!r} was replaced"))
            self._is_watching = bool(self._publishing)

    async def _publish_all(
        self,
        messages: Sequence[WireMessage],
        timeout_s: float | None,
        points: list[tuple[int, int]],
        order: OrderedPublish,
    ) -> None:
        deadline = math.inf if timeout_s is None else trio.current_time() + timeout_s
        todo = list(range(len(messages)))
        used = await self._current()
        tries = 0
        while True:
            while not order.may_go(used.version):
                await order.wait_for_turn(used.version, deadline)
                used = await self.placement()  # an earlier call may have fetched a newer table
            groups = self._groups(used, messages, todo)
            publish_round = _PublishRound(used, messages, points, deadline, order, len(groups))
            async with trio.open_nursery() as nursery:
                for candidates, group in groups.items():
                    nursery.start_soon(self._publish_group, publish_round, candidates, group)
            if publish_round.errors:
                raise publish_round.errors[0]
            if not publish_round.moved:
                return
            todo = sorted(publish_round.moved)
            before, used = used, await self.placement(used)
            if used.version == before.version:  # an expansion or a move is in progress: its table is stored last
                self._require_sound(publish_round.refusing)
                tries += 1
                retry_s = _BACKOFF.after(tries)
                if trio.current_time() + retry_s >= deadline:
                    raise RequestTimeoutError(
                        f"the queue {self.name!r} is still being expanded or moved: see `dep2p queue route`"
                    )
                await trio.sleep(retry_s)

    def _require_sound(self, partitions: Sequence[int]) -> None:
        """Raises QueueNotFoundError if waiting for a new table is of no use."""
        for partition in partitions:
            if problem := self._refusals.get(partition):
                raise QueueNotFoundError(f"the partition {partition} of the queue {self.name!r}: {problem}")

    def _lost(self, partition: int) -> QueueNotFoundError:
        return QueueNotFoundError(f"the partition {partition} of the queue {self.name!r}: {lost(self.name, partition)}")

    def _groups(
        self, used: Placement, messages: Sequence[WireMessage], todo: Sequence[int]
    ) -> dict[tuple[int, ...], list[int]]:
        """Group the indices of messages that have the same candidate partitions. The messages of one key stay together,
        in their order."""
        self._turn += 1
        groups: dict[tuple[int, ...], list[int]] = {}
        for index in todo:
            key, dedup_id = key_of(messages[index].attributes), dedup_id_of(messages[index].attributes)
            # Only the shard that stored an id can deduplicate it, so such a message has one partition, up or down.
            candidates = (
                (used.partition_of(key or dedup_id),)
                if dedup_id
                else tuple(used.candidates(key, self._turn, self._is_away))
            )
            groups.setdefault(candidates, []).append(index)
        return groups

    def _is_away(self, node: str) -> bool:
        return not self._is_up(node) and trio.current_time() < self._away_until.get(node, 0.0)

    async def _publish_group(
        self, publish_round: _PublishRound, candidates: Sequence[int], group: Sequence[int]
    ) -> None:
        used, messages, deadline = publish_round.used, publish_round.messages, publish_round.deadline
        bodies = [messages[index] for index in group]
        publish_round.unstarted -= 1
        if not publish_round.unstarted:
            publish_round.order.sent(used.version)
        for tried, partition in enumerate(candidates, 1):
            location = used.locations[partition]
            left_s = deadline - trio.current_time()
            is_last = tried == len(candidates)
            patience_s = None if deadline == float("inf") else max(0.0, left_s)
            if not is_last:
                patience_s = min(_OFF_PARTITION_AFTER_S, max(0.0, left_s))
            try:
                if self._is_up(location.node):
                    found = await self._publish_when_room(location, bodies, patience_s, deadline)
                else:
                    found = await self._publish_late(location, partition, bodies, patience_s, is_strict=used.is_strict)
            except PartitionMovedError:
                publish_round.order.refused()
                publish_round.moved.extend(group)
                publish_round.refusing.append(partition)
                return
            except UNREACHABLE_ERRORS as error:
                if is_last:
                    publish_round.errors.append(away(error, self.name, partition, location.node))
                    return
                self._away_until[location.node] = trio.current_time() + _AWAY_S
                continue
            except QueueNotFoundError:
                publish_round.errors.append(self._lost(partition))
                return
            except (Dep2pError, ValueError) as error:
                publish_round.errors.append(error)
                return
            if self._reported_away.pop(location.node, 0) is None:
                logger.info("the node %s of the queue %r is back", location.node, self.name)
            for index, (_local, seq) in zip(group, found, strict=True):
                publish_round.points[index] = (partition, seq)
                if used.is_off_partition(key_of(messages[index].attributes), partition):
                    self._counters["distributed_sent_off_partition"] += 1
            return

    async def _publish_when_room(
        self, location: ShardLocation, bodies: Sequence[WireMessage], patience_s: float | None, deadline: float
    ) -> list[tuple[int, int]]:
        """Publish to a connected node. ``patience_s`` is for its silence: a full shard has until ``deadline``."""
        while True:
            until_s = math.inf if patience_s is None else trio.current_time() + patience_s
            try:
                # A shard is a local queue: never a table of its own, which could lead back here.
                return await self._at(location.node).publish_to_broker(location.shard, bodies, patience_s)
            except QueueFullError:
                if patience_s is None or not until_s <= (now := trio.current_time()) < deadline:
                    raise
                patience_s = min(patience_s, deadline - now)

    async def _publish_late(
        self,
        location: ShardLocation,
        partition: int,
        bodies: Sequence[WireMessage],
        timeout_s: float | None,
        *,
        is_strict: bool,
    ) -> list[tuple[int, int]]:
        """Publish to a node without a connection: it may take a moment, or until the node is back."""
        found: list[tuple[int, int]] = []
        self.waiting += len(bodies)
        try:
            async with open_nursery_unwrapped() as nursery:
                nursery.start_soon(self._report_away, location.node, partition, len(bodies), is_strict)
                found = await self._at(location.node).publish_to_broker(location.shard, bodies, timeout_s)
                nursery.cancel_scope.cancel()
        finally:
            self.waiting -= len(bodies)
        return found

    async def _report_away(self, node: str, partition: int, items: int, is_strict: bool) -> None:
        await trio.sleep(_LATE_S)
        if is_strict:
            self._counters["distributed_waited_in_key_queue"] += items
        if node not in self._reported_away:
            self._reported_away[node] = None
            what = "wait in their key queues" if is_strict else "go to other nodes"
            logger.warning(
                "the node %s of partition %d of the queue %r cannot be reached: messages %s",
                node,
                partition,
                self.name,
                what,
            )

    # Publishing under numbers

    async def destinations(self, messages: Sequence[WireMessage], *, is_stale: bool) -> list[str]:
        """Return the destination of each message for `publish_sequenced`, as a text that may be kept.

        All messages of a key have one destination, and those without a key have one, too. ``is_stale``: the known table
        is old, since a destination from it did not take a message.
        """
        used = await self.placement(self._placement if is_stale else None)
        self._turn += 1
        found: list[str] = []
        for message in messages:
            partition = used.candidates(key_of(message.attributes), self._turn, self._is_away)[0]
            found.append(" ".join((str(partition), *used.locations[partition])))
        return found

    async def publish_sequenced(
        self, destination: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int]
    ) -> list[tuple[int, int]]:
        """Publish all messages or none to one of `destinations`: only that shard knows the producer's numbers.

        Raises PartitionMovedError when a key has moved, and nothing was taken; ``ValueError`` for a bad destination.
        """
        partition, location = _parse_destination(destination)
        used = self._placement and await self._current()
        while True:
            # A shard takes its numbers along when it moves. So the same number goes to its new node, and a refusal
            # counts only from the node that the controller names.
            moved = None if used is None else used.locations.get(partition)
            if moved is not None and moved.shard == location.shard:
                location = moved
            try:
                return await self._publish_at(partition, location, messages, publisher)
            except (PartitionMovedError, QueueNotFoundError, *UNREACHABLE_ERRORS) as error:
                if used is not None and isinstance(error, UNREACHABLE_ERRORS):
                    raise
                before, used = used, await self.placement(self._placement)
                if before is not None and used.version == before.version:
                    self._require_sound([partition])
                    if isinstance(error, QueueNotFoundError):
                        raise self._lost(partition) from None
                    raise

    async def _publish_at(
        self, partition: int, location: ShardLocation, messages: Sequence[WireMessage], publisher: tuple[bytes, int]
    ) -> list[tuple[int, int]]:
        try:
            found = await self._at(location.node).publish_sequenced_to_broker(location.shard, messages, publisher)
        except UNREACHABLE_ERRORS as error:
            self._away_until[location.node] = trio.current_time() + _AWAY_S
            raise away(error, self.name, partition, location.node) from error
        if self._placement is not None and partition in self._placement.locations:
            used = self._placement
            self._counters["distributed_sent_off_partition"] += sum(
                used.is_off_partition(key_of(message.attributes), partition) for message in messages
            )
        return [(partition, seq) for _local, seq in found]

    # Consuming

    async def open_consumer(
        self,
        channel: str,
        options: SubscribeOptions,
    ) -> Consumer:
        """Open a consumer of all partitions, or of those that the controller assigns to it."""
        await self.placement()
        await self._controller.ask(
            CreateChannel(
                queue=self.name,
                channel=channel,
                from_start=options.from_start,
                filter=options.filter,
                exclusive=options.exclusive,
            )
        )
        has_one_attempt = (await self._controller.ask(DescribeQueue(queue=self.name))).max_attempts_of(channel) == 1
        of_distributed = replace(options, of_distributed=True)

        async def open_token() -> Consumer:
            return await self._controller.open_subscription(
                self.name, channel, replace(of_distributed, max_in_flight=1, bytes_max=None)
            )

        token = await open_token()
        opened_at: dict[int, ShardLocation] = {}

        async def open_shard(partition: int, ready: int) -> Consumer:
            used = await self._current()
            if partition not in used.locations:
                used = await self.placement(used)
            location = used.locations.get(partition)
            if location is None:
                raise PartitionMovedError(
                    f"the controller of {self.name!r} has not reported the partition {partition} yet"
                )
            opened_at[partition] = location
            try:
                return await self._at(location.node).open_subscription(
                    location.shard, channel, replace(of_distributed, max_in_flight=ready)
                )
            except PartitionMovedError, QueueNotFoundError:
                await self.placement(used)  # for the next try
                raise

        async def partitions() -> tuple[int, ...]:
            return (await self.placement(self._placement)).partitions

        async def stranded() -> list[int]:
            used = await self._current()
            moved = {each: at for each, at in opened_at.items() if used.locations.get(each, at) != at}
            return [each for each, at in moved.items() if at in used.replaced or not self._is_up(at.node)]

        shards = ShardAccess(open_shard, partitions, stranded, open_token)
        consumer = DistributedConsumer(
            self.name, channel, options.max_in_flight, token, shards, has_one_attempt=has_one_attempt
        )
        self._start(consumer.run)
        return consumer


def _parse_destination(text: str) -> tuple[int, ShardLocation]:
    partition, *location = text.split(" ")
    if not (partition.isascii() and partition.isdigit()) or len(location) != 2:
        raise ValueError(f"{text[:80]!r} is not a destination of a queue on several nodes")
    return int(partition), ShardLocation(*location)
