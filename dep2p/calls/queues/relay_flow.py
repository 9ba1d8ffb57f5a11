"""How the relay of an outbox gets one batch into its queue, or finds that the queue refuses it."""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

from msgspec import Struct

from dep2p.calls.app_outbox.away_shards import AwayShard, OutboxRefusal, OutboxRelayBatch
from dep2p.calls.app_outbox.relay_database import logger
from dep2p.errors import (
    AccessDeniedError,
    Dep2pError,
    MessageTooLargeError,
    NotMemberError,
    OverloadedError,
    PartitionMovedError,
    PeerNotFoundError,
    ProtocolError,
    QueueFullError,
    QueueIsDistributedError,
    QueueNotFoundError,
    RequestTimeoutError,
)
from dep2p.protocols.queues.wire.frames import WireMessage

_REFUSED: Final = (MessageTooLargeError, ProtocolError, AccessDeniedError, QueueNotFoundError, ValueError)
"""The broker refuses at least one message of the batch; another try would meet the same."""
_AWAY: Final = (NotMemberError, PeerNotFoundError, QueueNotFoundError, RequestTimeoutError)
"""With a destination, these mean that its shard is stopped or lost."""
_DISTRIBUTED_MAX: Final = 1_024
"""Queues that are known to be on several nodes; for others the relay asks again."""
RECOVERED: Final = "the outbox is moving again"


class NumberedBroker(Protocol):
    """The broker of a relay: see `dep2p.node.queues.public.broker.QueueBroker`."""

    def publish_sequenced(
        self, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int], destination: str = ""
    ) -> Awaitable[list[tuple[int, int]]]:
        """Publish all or none, under a number that counts once."""
        ...

    def destinations(
        self, name: str, messages: Sequence[WireMessage], *, is_stale: bool = False
    ) -> Awaitable[list[str]]:
        """Return the destination of each message; "" for a queue on one node."""
        ...


class AppOutboxWork(Struct, frozen=True):
    """The steps of a relay at its database, `AppOutboxDatabase`, each in a thread."""

    set_apart: Callable[[OutboxRelayBatch, OutboxRefusal], Awaitable[None]]
    divide: Callable[[OutboxRelayBatch], Awaitable[None]]
    send_to: Callable[[OutboxRelayBatch, Sequence[str]], Awaitable[list[int]]]
    readmits: Callable[[str], Awaitable[bool]]
    hold: Callable[[OutboxRelayBatch, str], Awaitable[None]]


class OutboxRelayFlow:
    """The steps of a relay with one batch, on any event loop: of a node, or of a client."""

    def __init__(self, broker: NumberedBroker, work: AppOutboxWork) -> None:
        self.counts: Counter[str] = Counter()
        self.problem: str = ""
        self._broker = broker
        self._work = work
        self._distributed: dict[str, None] = {}
        """Queues that the relay knows to be on several nodes."""
        self._unreached: dict[int, None] = {}
        """Numbers of batches that never reached their node: they may go to another one."""
        self._crowded = ""
        """The queue whose last batch was divided. Its next one does not wait for room as a whole."""

    async def publish(
        self, batch: OutboxRelayBatch, away: Sequence[AwayShard], *, has_waited: bool
    ) -> OutboxRelayBatch | None:
        """Publish a batch. Returns it when it is in the queue; None when it was refused and set apart or divided, has
        new destinations, or waits for its shard."""
        if any(each.holds_up(batch) for each in away):
            await self._work.hold(batch, "")
            return None
        try:
            if await self._work.readmits(batch.queue) or not await self._took_unless_away(batch):
                return None
        except QueueFullError as error:
            if len(batch.ids) == 1 or not (error.is_about_batch or has_waited or batch.queue == self._crowded):
                raise
            self._crowded = batch.queue
            await self._work.divide(batch)  # a queue that holds delayed messages may never have room for all at once
            return None
        except OverloadedError, PeerNotFoundError:  # the batch is not at fault
            raise
        except _REFUSED as error:
            is_missing = isinstance(error, QueueNotFoundError) and not batch.destination
            await self._work.set_apart(batch, OutboxRefusal(type(error).__name__, str(error), is_missing))
            if len(batch.ids) == 1:
                self.counts["refused"] += 1
                logger.error(
                    "the queue %r refuses message %d of the outbox, which stays there with its error: %s%s",
                    batch.queue,
                    batch.ids[0],
                    error,
                    "; it is published once the queue exists" if is_missing else "",
                )
            return None
        if len(batch.ids) > 1 and batch.queue == self._crowded:
            self._crowded = ""
        self.counts["published"] += len(batch.ids)
        return batch

    async def _took_unless_away(self, batch: OutboxRelayBatch) -> bool:
        try:
            return await self._took(batch)
        except _AWAY as error:
            if not batch.destination or (isinstance(error, QueueNotFoundError) and await self._is_deleted(batch)):
                raise
            self._unreached.pop(batch.number, None)
            self.counts["failed"] += 1
            await self._work.hold(batch, f"{type(error).__name__}: {error}")
            return False

    async def _is_deleted(self, batch: OutboxRelayBatch) -> bool:
        """Whether the queue of a batch is gone, and not only one of its shards."""
        try:
            await self._broker.destinations(batch.queue, batch.messages[:1], is_stale=True)
        except QueueNotFoundError:
            return True
        return False

    async def try_shard(self, shard: AwayShard) -> None:
        """Send the first batch of a shard again, and set the shard's ``outcome`` if that is known now."""
        if (batch := shard.first) is None:
            shard.outcome = "not taken"
            return
        try:
            try:
                publisher = (batch.publisher, batch.number)
                await self._broker.publish_sequenced(batch.queue, batch.messages, publisher, batch.destination)
            except QueueNotFoundError:
                if any(map(shard.is_at, await self._broker.destinations(batch.queue, batch.messages, is_stale=True))):
                    return
                raise
        except OverloadedError, PeerNotFoundError:
            return
        except (*_REFUSED, PartitionMovedError, QueueFullError):
            shard.outcome = "not taken"
        except Dep2pError:
            return
        else:
            self.counts["published"] += len(batch.ids)
            shard.outcome = "taken"

    async def _took(self, batch: OutboxRelayBatch) -> bool:
        """Whether the queue took the batch; when not, the batch has new destinations."""
        was_unreached = batch.number in self._unreached
        self._unreached.pop(batch.number, None)
        why: Dep2pError
        try:
            if not batch.destination and batch.queue in self._distributed:
                raise QueueIsDistributedError(f"the queue {batch.queue!r} is on several nodes")
            publisher = (batch.publisher, batch.number)
            points = await self._broker.publish_sequenced(batch.queue, batch.messages, publisher, batch.destination)
            if len(points) < len(batch.ids):  # the database was restored from before the batch was divided
                raise ProtocolError(f"the broker returned {len(points)} ids for {len(batch.ids)} messages")
            return True
        except (QueueIsDistributedError, PartitionMovedError) as error:
            why = error
        except QueueNotFoundError as error:
            if not batch.destination:
                raise
            why = error  # the queue may have been made anew
        except PeerNotFoundError as error:
            if not was_unreached:
                raise
            self._unreached[batch.number] = None
            why = error
        await self._redirect(batch, why)
        return False

    async def _redirect(self, batch: OutboxRelayBatch, why: Dep2pError) -> None:
        """Choose new destinations. Raises ``why`` when they stay the same: in strict order, or while a queue is being
        expanded."""
        is_stale = isinstance(why, PartitionMovedError | QueueNotFoundError)
        found = await self._broker.destinations(batch.queue, batch.messages, is_stale=is_stale)
        self._distributed.pop(batch.queue, None)
        if any(found):
            while len(self._distributed) >= _DISTRIBUTED_MAX:
                del self._distributed[next(iter(self._distributed))]
            self._distributed[batch.queue] = None
        if all(each == batch.destination for each in found):
            raise why
        numbers = await self._work.send_to(batch, found)
        self._unreached.pop(batch.number, None)
        self._unreached.update(dict.fromkeys(numbers))
        if batch.destination:
            self.counts["redirected"] += len(batch.ids)

    def forget_batches(self) -> None:
        """Note that another relay may have sent any batch meanwhile."""
        self._unreached.clear()

    def report(self, problem: str) -> None:
        """Log a reason why nothing goes on, once."""
        if self.problem != problem:
            self.problem = problem
            logger.warning("%s", problem)

    def note_progress(self, away: Sequence[AwayShard]) -> None:
        """Log the end of a reported problem. It is a warning, so that a log which shows the problem shows its end."""
        if away:
            self.report(f"rows of the outbox wait for a shard of {away[0].queue!r}: {away[0].why}")
        elif self.problem:
            self.problem = ""
            logger.warning(RECOVERED)
