"""A consumer of a queue whose partitions are on several nodes: a consumer of each shard, as one.

In an exclusive channel the controller says which partitions are this consumer's. A shard's own lock decides who gets
its messages, so a wrong or old answer of the controller costs time, never order. A consumer that hands a shard over
finishes its work there and leaves; the next one waits there already, and has the shard at once.
"""

import logging
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import trio
from msgspec import Struct
from msgspec.structs import replace

from dep2p.base.callbacks import ignore
from dep2p.base.flag import Flag
from dep2p.errors import Dep2pError, QueueConsumerClosedError, QueueNotFoundError, StreamClosedError
from dep2p.node.queues.client_metrics import Handovers
from dep2p.node.queues.consumer import BATCH_ITEMS, Consumer
from dep2p.node.queues.ordered_consumer import ExclusiveConsumer, PartitionHold
from dep2p.node.queues.remote.consumer import FATAL
from dep2p.node.queues.types import MessageDelivery
from dep2p.protocols.queues.wire.frames import DeliveryResult, QueueCode, Settle, Settled
from dep2p.protocols.timing.backoff import Backoff

logger: logging.Logger = logging.getLogger("dep2p.queues")

_BACKOFF: Final = Backoff(first_s=0.1, max_s=5.0)
_CHECK_S: Final = 5.0
"""How often a shared channel's consumer asks for partitions that were added."""
_SURPLUS_S: Final = 1.0
"""If a message has waited this long for the app, all that wait go back to their shards."""
_TURN_S: Final = 0.25
"""How long a shard whose messages went back is the only one that is asked for more."""


class ShardAccess(Struct, frozen=True):
    """How a consumer finds the partitions of its queue."""

    open: Callable[[int, int], Awaitable[Consumer]]
    """Subscribe to a partition, with this many messages in flight."""
    partitions: Callable[[], Awaitable[tuple[int, ...]]]
    stranded: Callable[[], Awaitable[list[int]]]
    """Return the partitions whose subscription is at a node that is away and has them no more. Raises nothing."""
    open_token: Callable[[], Awaitable[Consumer]]
    """Subscribe at the controller."""


class _ShardSubscription:
    """The subscription to one partition, on its node."""

    def __init__(self, owner: "DistributedConsumer", partition: int) -> None:
        self.partition = partition
        self.consumer: Consumer | None = None
        self.is_retiring: bool = False
        self.ready: int = 0
        """The messages that it may give without a result."""
        self._scope = trio.CancelScope()
        self._owner = owner
        self._local = 0
        self._began_s: float | None = trio.current_time()
        self.retired_s: float = 0.0

    def _until_retired(self) -> trio.CancelScope:
        self._scope = trio.CancelScope()
        if self.is_retiring:
            self._scope.cancel()
        return self._scope

    def local(self, delivery: MessageDelivery) -> MessageDelivery:
        """Return a delivery with the number that the shard's node gives to the partition."""
        return replace(delivery, partition=self._local)

    @property
    def local_partition(self) -> int:
        """The number that the shard's node gives to the partition; 0 until a message came from it."""
        return self._local

    async def run(self, open_shard: Callable[[int, int], Awaitable[Consumer]]) -> None:
        """Consume the partition until it is handed over."""
        failures = 0
        while not self.is_retiring:
            consumer: Consumer | None = None
            try:
                with self._until_retired():
                    consumer = await open_shard(self.partition, self.ready)
                if consumer is None:
                    return
                failures = 0
                async with consumer:
                    self.consumer = consumer
                    if consumer.max_in_flight != self.ready:  # it has changed during the opening
                        consumer.set_ready(self.ready)
                    consumer.on_revoke = self._on_revoke
                    consumer.on_recall = self._on_recall
                    consumer.on_lost = self._on_lost
                    if isinstance(consumer, ExclusiveConsumer):
                        consumer.on_assigned = self._on_assigned
                        self._on_assigned()
                    with self._until_retired():
                        await self._receive(consumer)
                    if isinstance(consumer, ExclusiveConsumer):
                        await consumer.drain()
            except (Dep2pError, ValueError) as error:
                # An error of one node stops one partition only. A restored shard may lack the channel until it is
                # repaired; the controller reports a channel that was deleted.
                self._owner.counters["shards_lost"] += 1
                logger.info("partition %d of %r: %s", self.partition, self._owner.queue, error)
            finally:
                self.consumer = None
                if isinstance(consumer, ExclusiveConsumer):
                    self._owner.counters.update(consumer.counters)
            if not self.is_retiring:
                self._owner.revoked(self, notified=True)
                failures += 1
                with self._until_retired():
                    await trio.sleep(_BACKOFF.after(failures))

    async def _receive(self, consumer: Consumer) -> None:
        while True:
            deliveries = await consumer.receive()
            self._local = deliveries[0].partition
            self._owner.arrived(self, deliveries)

    def _on_lost(self) -> None:
        self._owner.revoked(self, notified=False)

    def _on_revoke(self, _partition: int) -> None:
        self._owner.revoked(self, notified=True)

    def _on_recall(self) -> None:
        self._owner.revoked(self, notified=True)

    def _on_assigned(self) -> None:
        consumer = self.consumer
        if self._began_s is not None and isinstance(consumer, ExclusiveConsumer) and consumer.partitions():
            self._owner.handovers.taken.add(trio.current_time() - self._began_s)
            self._began_s = None

    def set_ready(self, ready: int) -> None:
        """Set the number of messages that it may give."""
        self.ready = ready
        if self.consumer is not None and self.consumer.max_in_flight != ready:
            self.consumer.set_ready(ready)

    def retire(self) -> None:
        """Begin to hand the partition over: take nothing more from it."""
        self.is_retiring = True
        self.retired_s = trio.current_time()
        self._owner.revoked(self, notified=True)
        self._scope.cancel()


class _Waiting(Struct, frozen=True, gc=False):
    """A message that a shard has given, and the app has not received."""

    shard: _ShardSubscription
    delivery: MessageDelivery
    since_s: float


class DistributedConsumer(Consumer):
    """Made by `DistributedQueue.open_consumer`; `run` drives it.

    The app holds at most ``max_in_flight`` messages. Any shard may fill all of its free room, and what the shards give
    beyond that goes back, so that it neither times out here nor waits while other consumers are idle. But a crash costs
    those messages an attempt, so in a channel that ``has_one_attempt`` each shard gets only its share of the room.
    """

    max_in_flight: int

    def __init__(
        self,
        queue: str,
        channel: str,
        max_in_flight: int,
        token: Consumer,
        shards: ShardAccess,
        *,
        has_one_attempt: bool,
    ) -> None:
        self.queue = queue
        self.channel = channel
        self.max_in_flight = max_in_flight
        self.is_exclusive: bool = isinstance(token, ExclusiveConsumer)
        self.error: Dep2pError | None = None
        self.counters: Counter[str] = Counter()
        self.handovers: Handovers = Handovers()
        self._has_one_attempt = has_one_attempt
        self._token = token
        self._open_token = shards.open_token
        self._open_shard = shards.open
        self._partitions = shards.partitions
        self._stranded = shards.stranded
        self._shards: dict[int, _ShardSubscription] = {}
        self._running: dict[_ShardSubscription, None] = {}
        self._inbox: deque[_Waiting] = deque()
        self._held: dict[tuple[int, int], None] = {}
        """The messages that the app has received and not settled."""
        self._turns: dict[_ShardSubscription, None] = {}
        """The shards whose messages went back, in the order in which they are asked again."""
        self._arrived = trio.lowlevel.ParkingLot()
        self._wake = Flag(trio.Event)
        self._scope = trio.CancelScope()

    # Life

    async def run(self) -> None:
        """Run until it is closed, or its queue or channel is deleted."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._watch)
                    nursery.start_soon(self._follow_moves)
                    nursery.start_soon(self._return_surplus)
                    while self.error is None:
                        self._wake.clear()
                        await self._follow(nursery)
                        with trio.move_on_after(float("inf") if self.is_exclusive else _CHECK_S):
                            await self._wake.wait()
        finally:
            self._close(QueueConsumerClosedError("the consumer was closed"), is_by_owner=True)
            with trio.CancelScope(shield=True):
                await self._token.aclose()

    async def _watch(self) -> None:
        """Watch the subscription at the controller, which sends no messages and may end the consumer."""
        try:
            while True:
                await self._wait_for_new_controller()
                await self._token.aclose()
                self._token = await self._open_token()
        except Dep2pError as error:
            self._close(error)

    async def _wait_for_new_controller(self) -> None:
        """Return when this node has become the controller, or has ceased to be it. That ends the subscription there,
        but must not cost the jobs of healthy shards their runs. Raises the errors that end the consumer."""
        token = self._token
        if isinstance(token, ExclusiveConsumer):
            token.on_assigned = self._on_assigned
            self._on_assigned()
        try:
            while True:
                await token.receive()
        except Dep2pError as error:
            if isinstance(error, FATAL) or self.error is not None:
                raise

    async def _follow_moves(self) -> None:
        """Resubscribe to partitions that have moved off a node that is down and so cannot report the move."""
        while True:
            await trio.sleep(_CHECK_S)
            for partition in await self._stranded():
                if (shard := self._shards.pop(partition, None)) is not None:
                    shard.retire()

    async def _return_surplus(self) -> None:
        while True:
            await trio.sleep_until((self._inbox[0].since_s if self._inbox else trio.current_time()) + _SURPLUS_S)
            self._free([each for each in self._held if not self.holds(*each)])
            if self._inbox and trio.current_time() >= self._inbox[0].since_s + _SURPLUS_S:
                for shard in self._shards.values():
                    shard.set_ready(0)
                self._turns.update((each.shard, None) for each in self._inbox)
                self._release_inbox()

    def _free(self, keys: Iterable[tuple[int, int]]) -> None:
        was_full = len(self._held) >= self.max_in_flight
        for key in keys:
            self._held.pop(key, None)
        if was_full and len(self._held) < self.max_in_flight:
            self._arrived.unpark_all()

    @property
    def _ready_max(self) -> int:
        """The most messages that one shard may give without a result."""
        if not (self._has_one_attempt and self.max_in_flight and self._shards):
            return self.max_in_flight
        return max(1, self.max_in_flight // len(self._shards))

    def _ask(self, shards: Iterable[_ShardSubscription]) -> None:
        """Let each of these shards fill the app's free room."""
        most = self._ready_max
        if short := [each for each in shards if each.ready < most and not each.is_retiring]:
            held, free = Counter(partition for partition, _ in self._held), self.max_in_flight - len(self._held)
            for shard in short:
                shard.set_ready(max(shard.ready, min(most, held[shard.partition] + free)))

    def _on_assigned(self) -> None:
        self._wake.set()

    async def _follow(self, nursery: trio.Nursery) -> None:
        """Begin with new partitions, and hand over those of other consumers."""
        token = self._token
        if isinstance(token, ExclusiveConsumer):
            if not token.core.is_joined:
                return
            wanted = token.core.assigned
        else:
            try:
                wanted = await self._partitions()
            except QueueNotFoundError as error:
                self.ended(str(error))
                return
            except Dep2pError as error:
                self.counters["owner_checks_failed"] += 1
                logger.info("the partitions of %r are not known: %s", self.queue, error)
                wanted = tuple(self._shards)
            if any(each not in wanted for each in self._shards):  # a queue never loses partitions
                self.ended("the queue was deleted and recreated")
                return
        for partition in [each for each in self._shards if each not in wanted]:
            self._shards.pop(partition).retire()
        for partition in wanted:
            is_leaving = any(each.partition == partition for each in self._running)
            if partition not in self._shards and not is_leaving:
                shard = self._shards[partition] = _ShardSubscription(self, partition)
                shard.ready = max(0, self.max_in_flight - len(self._held))
                self._running[shard] = None
                nursery.start_soon(self._run_shard, shard)
        self.set_ready(self.max_in_flight)  # the shares depend on the number of shards

    async def _run_shard(self, shard: _ShardSubscription) -> None:
        try:
            await shard.run(self._open_shard)
        finally:
            del self._running[shard]
            self._turns.pop(shard, None)
            self._wake.set()
            if shard.retired_s and self.is_exclusive:
                self.handovers.given.add(trio.current_time() - shard.retired_s)

    def keep_partitions(self) -> None:
        self._token.keep_partitions()
        for shard in self._running:
            if shard.consumer is not None:
                shard.consumer.keep_partitions()

    async def aclose(self) -> None:
        """Close. Messages that were not settled go to other consumers at once: no handler may work on them any more."""
        if self.error is None:
            self._release_inbox()
            self._close(QueueConsumerClosedError("the consumer was closed"), is_by_owner=True)
            for shard in list(self._running):
                shard.is_retiring = True
                if shard.consumer is not None:
                    await shard.consumer.aclose()
            await self._token.aclose()
            self._scope.cancel()
        await trio.lowlevel.checkpoint()

    def ended(self, why: str) -> None:
        """End: queue or channel are gone."""
        self._close(QueueConsumerClosedError(f"the consumer of {self.queue!r} has ended: {why}"))

    def _close(self, error: Dep2pError, *, is_by_owner: bool = False) -> None:
        if self.error is None:
            self.error = error
            self._inbox.clear()
            self._wake.set()
            self._arrived.unpark_all()
            if not is_by_owner:
                self._scope.cancel()
            if self.on_lost is not None:
                self.on_lost()

    # From the shards

    def arrived(self, shard: _ShardSubscription, deliveries: Sequence[MessageDelivery]) -> None:
        """Take messages of a shard."""
        now = trio.current_time()
        self._inbox.extend(_Waiting(shard, replace(each, partition=shard.partition), now) for each in deliveries)
        if self.error is not None:  # `aclose` has not reached this shard yet
            self._release_inbox()
        self._arrived.unpark_all()

    def revoked(self, shard: _ShardSubscription, *, notified: bool) -> None:
        """Act on a revoked partition: start nothing more of it, and release messages that the app has not seen."""
        unseen = [each for each in self._inbox if each.shard is shard]
        self._inbox = deque(each for each in self._inbox if each.shard is not shard)
        self._release(unseen)
        if notified and self.on_revoke is not None and self.error is None:
            try:
                self.on_revoke(shard.partition)
            except Exception:
                logger.exception("on_revoke of the consumer of %r failed", self.queue)

    def _release_inbox(self) -> None:
        unseen, self._inbox = self._inbox, deque()
        self._release(unseen)

    def _release(self, unseen: Sequence[_Waiting]) -> None:
        """Release messages, the last one first: each goes to the front at its shard, so that their order stays."""
        for each in reversed(unseen):
            if (consumer := each.shard.consumer) is not None:
                consumer.settle([DeliveryResult(Settle.RELEASE, each.shard.local_partition, each.delivery.seq)])

    # For the app

    async def receive(self, items_max: int = BATCH_ITEMS) -> list[MessageDelivery]:
        await trio.lowlevel.checkpoint()
        turn_ends_s: float | None = None
        while True:
            # Ask before taking, or a shard that always has a message here would starve the others.
            has_room = len(self._held) < self.max_in_flight
            if has_room and self._turns and turn_ends_s is None:
                del self._turns[first := next(iter(self._turns))]
                self._ask([first])
                turn_ends_s = trio.current_time() + _TURN_S
            is_turn = turn_ends_s is not None and trio.current_time() < turn_ends_s
            if has_room and not is_turn:
                self._ask(self._shards.values())
            if found := self._take(items_max):
                return found
            if self.error is not None:
                raise self.error.with_traceback(None)
            with trio.move_on_at(turn_ends_s if is_turn and turn_ends_s is not None else math.inf):
                await self._arrived.park()

    def _take(self, items_max: int) -> list[MessageDelivery]:
        found: list[MessageDelivery] = []
        while self._inbox and len(found) < items_max and len(self._held) < self.max_in_flight:
            waiting = self._inbox.popleft()
            consumer, delivery = waiting.shard.consumer, waiting.delivery
            local = waiting.shard.local(delivery)
            if consumer is not None and consumer.holds(local.partition, local.seq, local.epoch):
                found.append(delivery)
                self._held[delivery.partition, delivery.seq] = None
            elif consumer is not None:
                consumer.drop(local)
        return found

    def _of(self, partition: int) -> _ShardSubscription | None:
        """Return the subscription that works on messages of a partition: the old one, while it hands over, before the
        new one."""
        for shard in self._running:
            if shard.partition == partition and shard.consumer is not None:
                return shard
        return None

    def _sorted(
        self, results: Sequence[DeliveryResult]
    ) -> tuple[dict[_ShardSubscription, list[DeliveryResult]], list[tuple[int, int, int]]]:
        found: dict[_ShardSubscription, list[DeliveryResult]] = {}
        refused: list[tuple[int, int, int]] = []
        self._free((each.partition, each.seq) for each in results if each.kind != Settle.TOUCH)
        for result in results:
            shard = self._of(result.partition)
            if shard is None:
                refused.append((result.partition, result.seq, int(QueueCode.NOT_IN_FLIGHT)))
            else:
                found.setdefault(shard, []).append(replace(result, partition=shard.local_partition))
        return found, refused

    def settle(self, results: Sequence[DeliveryResult]) -> list[tuple[int, int, int]]:
        by_shard, refused = self._sorted(results)
        for shard, each in by_shard.items():
            assert shard.consumer is not None
            refused += [(shard.partition, seq, code) for _local, seq, code in shard.consumer.settle(each)]
        return refused

    def write_results(self) -> None:
        for shard in self._running:
            if shard.consumer is not None:
                shard.consumer.write_results()

    async def confirm(self, results: Sequence[DeliveryResult]) -> Settled:
        by_shard, refused = self._sorted(results)
        touched: list[tuple[int, int, int]] = []
        errors: dict[_ShardSubscription, Dep2pError] = {}

        async def confirm(shard: _ShardSubscription, each: list[DeliveryResult]) -> None:
            assert shard.consumer is not None
            try:
                settled = await shard.consumer.confirm(each)
            except Dep2pError as error:
                errors[shard] = error
                return
            refused.extend((shard.partition, seq, code) for _local, seq, code in settled.refused)
            touched.extend((shard.partition, seq, left_ms) for _local, seq, left_ms in settled.touched)

        async with trio.open_nursery() as nursery:
            for shard, each in by_shard.items():
                nursery.start_soon(confirm, shard, each)
        for shard, error in errors.items():
            if len(errors) == len(by_shard) or not isinstance(error, StreamClosedError):
                raise error
            # A lost shard costs only its own messages: the answers of the others count.
            refused += [(shard.partition, each.seq, int(QueueCode.NOT_IN_FLIGHT)) for each in by_shard[shard]]
        return Settled(0, refused, touched)

    def holds(self, partition: int, seq: int, epoch: int = 0) -> bool:
        shard = self._of(partition)
        return (
            shard is not None and shard.consumer is not None and shard.consumer.holds(shard.local_partition, seq, epoch)
        )

    def scope(self, delivery: MessageDelivery) -> trio.CancelScope:
        shard = self._of(delivery.partition)
        if shard is None or shard.consumer is None:
            scope = trio.CancelScope()
            scope.cancel()
            return scope
        return shard.consumer.scope(shard.local(delivery))

    def limit_s(self, delivery: MessageDelivery) -> float:
        shard = self._of(delivery.partition)
        if shard is None or shard.consumer is None:
            return float("-inf")
        return shard.consumer.limit_s(shard.local(delivery))

    def drop(self, delivery: MessageDelivery) -> None:
        shard = self._of(delivery.partition)
        if shard is not None and shard.consumer is not None:
            shard.consumer.drop(shard.local(delivery))

    def prepare_give_up(self, partition: int, seq: int) -> Callable[[], None]:
        shard = self._of(partition)
        if shard is None or shard.consumer is None:
            return ignore
        return shard.consumer.prepare_give_up(shard.local_partition, seq)

    def partitions(self) -> dict[int, PartitionHold]:
        """Return the partitions that it holds now, in an exclusive channel."""
        found: dict[int, PartitionHold] = {}
        for shard in self._running:
            if isinstance(shard.consumer, ExclusiveConsumer):
                for hold in shard.consumer.partitions().values():
                    found[shard.partition] = hold._replace(
                        partition=shard.partition, is_draining=hold.is_draining or shard.is_retiring
                    )
        return found

    flow_kind = "consumer"

    @property
    def is_over(self) -> bool:
        """Whether nothing more comes."""
        return self.error is not None

    def flow_counts(self) -> dict[str, int]:
        """Return its counts since it began."""
        total = Counter(self.counters)
        for shard in self._running:
            if isinstance(shard.consumer, ExclusiveConsumer):
                total.update(shard.consumer.counters)
        return dict(total)

    def flow_values(self) -> dict[str, float]:
        """Return the gauges of this moment: the number of partitions."""
        return {"partitions": len(self.partitions())}

    def set_ready(self, max_in_flight: int) -> None:
        self.max_in_flight = max_in_flight
        for shard in self._shards.values():
            shard.set_ready(min(shard.ready, self._ready_max))
        self._arrived.unpark_all()
