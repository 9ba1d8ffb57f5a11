"""A consumer that goes on at another copy of a capture when its channel continues there.

A *capture* is a queue that records a topic, and several nodes may each keep a *copy* of it. A channel, with its record
of finished messages, is at one copy, its *home*. When that copy is lost or replaced, the channel continues at another.

A `FollowingConsumer` wraps an ordinary consumer at the home, the *present* one. Two tasks share its `_State`: the
program's task calls `receive`, and `run` searches for the channel in the background.

    State        Event                                               Next state
    _Consuming   the present consumer fails, or `run` finds a move   _Searching
    _Searching   `run` has opened a consumer at the channel's home   _Found
    _Found       `receive` changes to that consumer                  _Consuming
    _Consuming   `run` ends                                          _Unfollowed
    _Unfollowed  the present consumer fails                          _Ended
    _Searching   `run` ends                                          _Ended
    _Found       `run` ends                                          _Ended

`run` ends when the consumer is closed, when access is denied, when a failure turns out not to be a move, or after a
move if the option ``ends_on_move`` is set. A channel that is missing at its home is opened anew instead. `run` also
searches in `_Consuming`, while the home is unreachable or in doubt.

Only `receive` replaces the present consumer, so that the results of the last batch never reach another copy. After a
move the old consumer is closed, and refuses them.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import trio

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.flag import Flag
from dep2p.errors import ChannelNotFoundError, Dep2pError, QueueAccessError, QueueConsumerClosedError, StreamClosedError
from dep2p.node.queues.consumer import BATCH_ITEMS, Consumer
from dep2p.node.queues.following.locator import RETRY_S, ChannelHome, ChannelLocator
from dep2p.node.queues.sealing import QueueSealing
from dep2p.node.queues.types import MessageDelivery, SubscribeOptions
from dep2p.protocols.capture.meeting import ChannelQuery
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settled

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


@dataclass(frozen=True, slots=True)
class _Consuming:
    """`receive` reads from the present consumer, and `run` watches its home."""


@dataclass(frozen=True, slots=True)
class _Searching:
    """The present consumer has ended with ``failure``. `receive` waits while `run` tries to open another."""

    failure: Dep2pError


@dataclass(frozen=True, slots=True)
class _Found:
    """``successor`` is open at the channel's home. It gets no messages until `receive` changes to it."""

    failure: Dep2pError
    successor: Consumer


@dataclass(frozen=True, slots=True)
class _Unfollowed:
    """`run` has ended, but `receive` still reads from the present consumer. When that fails, it raises ``error``."""

    error: Dep2pError


@dataclass(frozen=True, slots=True)
class _Ended:
    """`receive` raises ``error``. A ``successor`` that was opened and never used is left for `aclose` to close."""

    error: Dep2pError
    successor: Consumer | None = None


_State = _Consuming | _Searching | _Found | _Unfollowed | _Ended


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
        self._state: _State = _Consuming()
        self._has_failed = Flag(trio.Event)
        """`receive` sets it when the present consumer fails, so that `run` searches at once."""
        self._receivers = trio.lowlevel.ParkingLot()
        """Where `receive` waits in `_Searching`."""
        self._life = trio.CancelScope()
        """`aclose` cancels it to end `run`."""
        self._listen()

    def _listen(self) -> None:
        self._present.on_lost = lambda: None if self.on_lost is None else self.on_lost()
        self._present.on_recall = lambda: None if self.on_recall is None else self.on_recall()
        self._present.on_revoke = lambda partition: None if self.on_revoke is None else self.on_revoke(partition)

    # Following

    async def run(self) -> None:
        """Search for the channel whenever its copy is unreachable or has ended the consumer, until this is closed."""
        # The home is in doubt until a search has confirmed that the channel is there.
        is_in_doubt, logged = self._home.held is None, ""
        try:
            with self._life:
                while not isinstance(self._state, _Unfollowed | _Ended):
                    is_away = not self._locator.may_answer(self._home.host)
                    self._has_failed.clear()
                    if not isinstance(self._state, _Found) and (is_in_doubt or is_away or self._failure() is not None):
                        try:
                            await self._search()
                            is_in_doubt, logged = is_away, ""  # a copy that returns may have been replaced meanwhile
                        except QueueAccessError as error:
                            self._stop_following(error)
                        except Dep2pError as error:
                            if str(error) != logged:
                                _logger.warning("a worker waits: %s", error)
                            is_in_doubt, logged = True, str(error)
                    self._receivers.unpark_all()
                    with trio.move_on_after(RETRY_S):
                        await self._has_failed.wait()
        finally:
            self._stop_following(self._failure() or QueueConsumerClosedError("the consumer was closed"))
            self._receivers.unpark_all()

    def _failure(self) -> Dep2pError | None:
        """Return why the present consumer has ended, as long as it may still get a successor."""
        return self._state.failure if isinstance(self._state, _Searching | _Found) else None

    def _stop_following(self, error: Dep2pError) -> None:
        """Record that the present consumer is the last, and that `receive` raises ``error`` after it."""
        match self._state:
            case _Consuming():
                self._state = _Unfollowed(error)
            case _Searching():
                self._state = _Ended(error)
            case _Found(successor=successor):
                self._state = _Ended(error, successor)
            case _Unfollowed() | _Ended():
                pass  # the first reason stays

    def _note_failure(self, failure: Dep2pError) -> None:
        """Record that the present consumer has ended."""
        match self._state:
            case _Consuming():
                self._state = _Searching(failure)
            case _Unfollowed(error=error):
                self._state = _Ended(error)
            case _Searching() | _Found() | _Ended():
                pass  # the first reason stays

    async def _search(self) -> None:
        """Ask where the channel is, and move there if it has moved. Any other failure of the consumer is final."""
        before, failure = self._home, self._failure()
        query = self._query._replace(origin=before.host, lineage=before.held.lineage if before.held else "")
        home = await self._locator.locate(query)
        has_moved = home.host != before.host or (home.held is not None and self.log_id not in (0, _log_of(home)))
        if has_moved or isinstance(failure, ChannelNotFoundError):  # a consumer that reconnects creates its channel
            await self._move(query, home)
        elif failure is not None:
            self._stop_following(failure)
        elif home.held is not None:
            self._home, self.log_id = home, _log_of(home)

    async def _move(self, query: ChannelQuery, home: ChannelHome) -> None:
        """Close the present consumer, and open its successor at ``home``."""
        failure = self._failure() or StreamClosedError(f"the channel {self.channel!r} has moved")
        self._state = _Searching(failure)
        await self._present.aclose()
        successor = await _open(self._locator, query, replace(self._options, max_in_flight=0), home)
        self._state, self._home = _Found(failure, successor), home
        if self._options.ends_on_move:
            moved = f"the channel {self.channel!r} has moved to {home.host}"
            self._stop_following(StreamClosedError(f"{moved}, and a consumer that reconnects continues there"))

    def _change_to(self, consumer: Consumer) -> None:
        self._present, self._state, self.log_id = consumer, _Consuming(), _log_of(self._home)
        self._listen()
        if self.on_moved is not None:
            self.on_moved()
        consumer.set_ready(self.max_in_flight)

    # Consuming

    async def receive(self, items_max: int = BATCH_ITEMS) -> list[MessageDelivery]:
        while True:
            match self._state:
                case _Consuming() | _Unfollowed():
                    try:
                        return await self._present.receive(items_max)
                    except Dep2pError as failure:
                        self._note_failure(failure)
                        self._has_failed.set()
                case _Searching():
                    await self._receivers.park()
                case _Found():
                    self._change_to(self._state.successor)
                case _Ended():
                    raise self._state.error.with_traceback(None)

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

    def prepare_give_up(self, partition: int, seq: int) -> Callable[[], None]:
        return self._present.prepare_give_up(partition, seq)

    def set_ready(self, max_in_flight: int) -> None:
        self.max_in_flight = max_in_flight
        if isinstance(self._state, _Consuming | _Unfollowed):
            self._present.set_ready(max_in_flight)

    def __getattr__(self, name: str) -> object:
        """Offer the further members of an exclusive consumer, such as ``partitions``."""
        return getattr(self._present, name)

    def keep_partitions(self) -> None:
        self._present.keep_partitions()

    async def aclose(self) -> None:
        self._life.cancel()
        await self._present.aclose()
        if isinstance(self._state, _Found | _Ended) and self._state.successor is not None:
            await self._state.successor.aclose()


def _log_of(home: ChannelHome) -> int:
    """Return the id of the copy's log, or 0 if it is unknown. Another id at the same host means a replaced copy."""
    return 0 if home.place is None else home.place.log
