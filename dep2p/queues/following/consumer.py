"""A consumer that goes on at another copy of a capture when its channel continues there."""

import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import trio

from dep2p.base.concurrency.contained import run_contained
from dep2p.errors import ChannelNotFoundError, Dep2pError, QueueAccessError, QueueConsumerClosedError, StreamClosedError
from dep2p.protocols.capture.meeting import ChannelQuery
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settled
from dep2p.queues.consumer import BATCH_ITEMS, Consumer
from dep2p.queues.following.locator import RETRY_S, ChannelHome, ChannelLocator
from dep2p.queues.sealing import QueueSealing
from dep2p.queues.types import MessageDelivery, SubscribeOptions

_logger = logging.getLogger("dep2p.queues")


async def open_following(locator: ChannelLocator, query: ChannelQuery, options: SubscribeOptions) -> Consumer:
    """Open a consumer where its channel is. The caller closes it."""
    home = await locator.patiently(query)
    if home.place is not None and not home.place.capture:
        return await locator.broker_at(home.host).open_consumer(query.queue, query.channel, options)
    consumer = FollowingConsumer(locator, query, options, home, await _open(locator, query, options, home))
    locator.start_soon(partial(run_contained, consumer.run, f"following the channel {query.channel!r}"))
    return consumer


async def _open(locator: ChannelLocator, query: ChannelQuery, options: SubscribeOptions, home: ChannelHome) -> Consumer:
    if home.starts_over:
        _logger.warning(
            "the channel %r of %r starts over at the oldest message on %s: no copy knows what it had finished",
            *(query.channel, query.queue, home.host),
        )
    options = replace(options, from_start=options.from_start or home.starts_over, creates_once=True)
    return await locator.broker_at(home.host).open_consumer(query.queue, query.channel, options)


class FollowingConsumer(Consumer):
    """Passes all calls to the consumer at the channel's present copy, and replaces that one when the channel moves.

    Copies give the same ids to different messages, so a result must never reach another copy than its delivery's.
    """

    def __init__(
        self,
        locator: ChannelLocator,
        query: ChannelQuery,
        options: SubscribeOptions,
        home: ChannelHome,
        first: Consumer,
    ) -> None:
        self._present = first
        self.queue: str = first.queue
        self.channel: str = first.channel
        self.max_in_flight: int = first.max_in_flight
        self.is_exclusive: bool = first.is_exclusive
        self.sealing: QueueSealing | None = first.sealing
        self.log_id: int = _log_of(home)
        self._locator = locator
        self._query = query
        self._options = options
        self._home = home
        self._next: Consumer | None = None
        """The consumer at the new copy, until `receive` changes to it."""
        self._failure: Dep2pError | None = None
        """Why the present consumer has ended."""
        self._end: Dep2pError | None = None
        """Why there will be no other."""
        self._has_failed = trio.Event()
        self._receivers = trio.lowlevel.ParkingLot()
        self._life = trio.CancelScope()
        self._listen()

    def _listen(self) -> None:
        self._present.on_lost = lambda: None if self.on_lost is None else self.on_lost()
        self._present.on_recall = lambda: None if self.on_recall is None else self.on_recall()
        self._present.on_revoke = lambda partition: None if self.on_revoke is None else self.on_revoke(partition)

    # Following

    async def run(self) -> None:
        """Search for the channel whenever its copy is unreachable or has ended the consumer, until this is closed."""
        is_in_doubt, logged = self._home.held is None, ""
        try:
            with self._life:
                while self._end is None:
                    is_away = not self._locator.may_answer(self._home.host)
                    self._has_failed = trio.Event()
                    if self._next is None and (is_in_doubt or is_away or self._failure is not None):
                        try:
                            await self._search()
                            is_in_doubt, logged = is_away, ""  # a copy that returns may have been replaced meanwhile
                        except QueueAccessError as error:
                            self._end = error
                        except Dep2pError as error:
                            if str(error) != logged:
                                _logger.warning("a worker waits: %s", error)
                            is_in_doubt, logged = True, str(error)
                    self._receivers.unpark_all()
                    with trio.move_on_after(RETRY_S):
                        await self._has_failed.wait()
        finally:
            self._end = self._end or self._failure or QueueConsumerClosedError("the consumer was closed")
            self._receivers.unpark_all()

    async def _search(self) -> None:
        before, failure = self._home, self._failure
        query = self._query._replace(origin=before.host, lineage=before.held.lineage if before.held else "")
        home = await self._locator.locate(query)
        has_moved = home.host != before.host or (home.held is not None and self.log_id not in (0, _log_of(home)))
        if has_moved or isinstance(failure, ChannelNotFoundError):  # a consumer that reconnects creates its channel
            await self._move(query, home)
        elif failure is not None:
            self._end = failure
        elif home.held is not None:
            self._home, self.log_id = home, _log_of(home)

    async def _move(self, query: ChannelQuery, home: ChannelHome) -> None:
        self._failure = self._failure or StreamClosedError(f"the channel {self.channel!r} has moved")
        await self._present.aclose()
        self._next = await _open(self._locator, query, replace(self._options, max_in_flight=0), home)
        self._home = home
        if self._options.ends_on_move:
            self._end = StreamClosedError(
                f"the channel {self.channel!r} has moved to {home.host}, and a consumer that reconnects continues there"
            )

    def _change_to(self, consumer: Consumer) -> None:
        self._present, self._next, self._failure, self.log_id = consumer, None, None, _log_of(self._home)
        self._listen()
        if self.on_moved is not None:
            self.on_moved()
        consumer.set_ready(self.max_in_flight)

    # Consuming

    async def receive(self, items_max: int = BATCH_ITEMS) -> list[MessageDelivery]:
        while True:
            if self._failure is None:
                try:
                    return await self._present.receive(items_max)
                except Dep2pError as error:
                    self._failure = self._failure or error
                    self._has_failed.set()
            elif self._end is not None:
                raise self._end.with_traceback(None)
            elif self._next is not None:
                self._change_to(self._next)
            else:
                await self._receivers.park()

    def holder(self) -> Consumer:
        return self._present

    def receive_nowait(self) -> MessageDelivery | None:
        return self._present.receive_nowait()

    def settle(self, results: Sequence[DeliveryResult]) -> list[tuple[int, int, int]]:
        return self._present.settle(results)

    def write_results(self) -> None:
        self._present.write_results()

    async def confirm(self, results: Sequence[DeliveryResult]) -> Settled:
        return await self._present.confirm(results)

    def holds(self, partition: int, seq: int, epoch: int = 0) -> bool:
        return self._present.holds(partition, seq, epoch)

    def scope(self, delivery: MessageDelivery) -> trio.CancelScope:
        return self._present.scope(delivery)

    def limit_s(self, delivery: MessageDelivery) -> float:
        return self._present.limit_s(delivery)

    def drop(self, delivery: MessageDelivery) -> None:
        self._present.drop(delivery)

    def set_ready(self, max_in_flight: int) -> None:
        self.max_in_flight = max_in_flight
        if self._failure is None:
            self._present.set_ready(max_in_flight)

    def __getattr__(self, name: str) -> object:
        """Offer the further members of an exclusive consumer, such as ``partitions``."""
        return getattr(self._present, name)

    async def aclose(self) -> None:
        self._life.cancel()
        await self._present.aclose()
        if self._next is not None:
            await self._next.aclose()


def _log_of(home: ChannelHome) -> int:
    return 0 if home.place is None else home.place.log
