"""The shell of a push consumer, for node and client: it carries out its core's effects, and runs the handlers.

How deliveries arrive and how results leave differs, so each has its own tasks for that.
"""

import logging
import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Any, ClassVar, Final, Protocol, cast

from dep2p.base.handler_path import Opening, handler_path
from dep2p.base.lateness import LateMessageError
from dep2p.base.mistake_warnings import warn_once
from dep2p.base.seams import time
from dep2p.calls.queues.async_library import AsyncLibrary, TaskGroup, Timer
from dep2p.calls.queues.attempt_limit import AttemptLimit
from dep2p.calls.queues.job_values import encode_value
from dep2p.errors import Dep2pError, RetryMessage
from dep2p.errors.outside_text import one_line
from dep2p.protocols.queues.admin import QueueInfo, channel_limits, given_options
from dep2p.protocols.queues.clients.prefetch import Prefetch
from dep2p.protocols.queues.clients.process_queue import Phase, ProcessQueueEntry
from dep2p.protocols.queues.clients.push_consumer import (
    LAST_RENEWAL_S,
    CancelHandler,
    Effect,
    HandlerFailure,
    Outcome,
    PushCore,
    ReportSlowdown,
    SendResult,
    StartHandler,
    failure_of,
)
from dep2p.protocols.queues.clients.retry_room import PROBE_S
from dep2p.protocols.queues.clients.settings import ConsumerSettings
from dep2p.protocols.queues.flow.retries import patient_age_s, patient_retry
from dep2p.protocols.queues.time_limit import allowing_command
from dep2p.protocols.timing.backoff import Backoff

_QUICK_RETRY: Final = Backoff(1.0, 30.0)
"""The delays where somebody has set the number of attempts, a back-off of the channel, or a short time to live."""
_RESULT_CALLS_MIN: Final = 4
_RESULT_CALLS_MAX: Final = 32
_NOT_FINISHED: Final = HandlerFailure(Outcome.CANCELLED, "", None, True)


class _HandlerScope(Protocol):
    def __enter__(self) -> object: ...
    def __exit__(self, kind: Any, error: Any, trace: Any, /) -> bool: ...
    def cancel(self) -> None: ...


class _HandledMessage(Protocol):
    def move_deadline(self, deadline_s: float, /) -> None: ...


class PushedItem(ABC):
    """A delivery, with its handler's message and scope. The core carries it in an entry."""

    __slots__ = ("asleep_s", "message", "scope")

    def __init__(self, asleep_s: float) -> None:
        self.asleep_s: float = asleep_s
        """For how long the machine had slept when it arrived."""
        self.message: _HandledMessage | None = None
        """None until a handler has begun."""
        self.scope: _HandlerScope | None = None
        """None unless a handler runs."""

    @property
    @abstractmethod
    def result_bytes_max(self) -> int | None:
        """The limit of the handler's value; None unless it is a batch's job."""

    @property
    @abstractmethod
    def was_sealed(self) -> bool:
        """Whether its broker cannot read it."""

    @abstractmethod
    def id_and_published_s(self) -> tuple[str, float]:
        """Return what a failure needs to know of the message, once its handler has begun."""


def _item(entry: ProcessQueueEntry) -> PushedItem:
    return cast(PushedItem, entry.item)  # `isinstance` is slow for an abstract class


class BasePushConsumer(ABC):
    """Runs as long as its ``async with`` block."""

    _logger: ClassVar[logging.Logger]
    _opening: ClassVar[Opening] = "client"

    def __init__(
        self,
        library: AsyncLibrary,
        queue: str,
        channel: str,
        handler: Callable[[Any], Awaitable[object]],
        settings: ConsumerSettings,
    ) -> None:
        self.queue = queue
        self.channel = channel
        self.settings: ConsumerSettings = settings
        self.error: Dep2pError | None = None
        """Why the consumer stopped early: the queue was deleted, or there was another error that no retry fixes."""
        self.counts: Counter[str] = Counter()
        """``cancelled_at_the_end``: handlers that did not finish in time when the block ended. A client also has
        ``results_lost``: results that were not sent before the connection to the daemon was lost, and
        ``results_malformed``: results that the daemon refuses each time, whose messages are redelivered."""
        self._library = library
        self._handler = handler_path(handler, "queue", queue, self._opening)
        self._core: PushCore | None = None
        self._group: TaskGroup | None = None
        self._attempt_limit: AttemptLimit | None = None
        self._patient_age_s = math.inf
        self._timer = Timer(library)
        self._quiet = library.waiting_tasks()

    @property
    def running(self) -> int:
        """The number of running handlers."""
        return 0 if self._core is None else self._core.running

    @property
    def cached(self) -> int:
        """The number of messages that the consumer holds."""
        return 0 if self._core is None else self._core.items

    def statistics(self) -> dict[str, float]:
        """Return the counters since the consumer started (`PushCore.counts`), and its current load."""
        return {**self.flow_counts(), **self.flow_values()}

    @property
    def is_over(self) -> bool:
        """Whether the consumer has stopped handling messages for good."""
        return self._group is None

    def flow_counts(self) -> dict[str, int]:
        """Return its counts since it began."""
        return {} if self._core is None else {**self._core.counts, **self.counts}

    def flow_values(self) -> dict[str, float]:
        """Return the gauges of this moment: running handlers, messages and bytes held, results on their way."""
        core = self._core
        if core is None:
            return {}
        return {
            "running": core.running,
            "cached": core.items,
            "cached_bytes": core.bytes,
            "settling": core.settling,
        }

    # What node and client do in their own ways

    @abstractmethod
    def _start(self, entry: ProcessQueueEntry) -> None:
        """Have a task call `_work`."""

    @abstractmethod
    def _begin(self, entry: ProcessQueueEntry) -> _HandlerScope | None:
        """Give the entry's item its message, and return the handler's scope; None without a connection."""

    @abstractmethod
    def _send_result(self, result: SendResult) -> None: ...

    @abstractmethod
    def _renew_soon(self, entries: list[ProcessQueueEntry]) -> None: ...

    @abstractmethod
    def _tell_failure(self, entry: ProcessQueueEntry, reason: str) -> None:
        """Tell a job's batch of a failed attempt that this consumer repeats itself."""

    @abstractmethod
    def _after_effects(self, core: PushCore) -> None:
        """Act on the core's new window and room."""

    @abstractmethod
    def _is_failure(self, error: BaseException) -> bool:
        """Return whether a handler's error is its failure, and not its cancellation. May raise it again."""

    def _note_no_result(self, entry: ProcessQueueEntry) -> None:  # noqa: B027  (a daemon counts them itself)
        """Stop counting a delivery whose handler was cancelled, or that was lost."""

    # Effects and handlers

    def _do(self, effects: Iterable[Effect]) -> None:
        core = self._core
        assert core is not None
        for effect in effects:
            if isinstance(effect, StartHandler):
                self._start(effect.entry)
            elif isinstance(effect, SendResult):
                self._send_result(effect)
            elif isinstance(effect, CancelHandler):
                if (scope := _item(effect.entry).scope) is not None:
                    scope.cancel()
            elif isinstance(effect, ReportSlowdown):
                self._report_slowdown(effect.keys)
            else:
                self._renew_soon(effect.entries)
        self._after_effects(core)
        if core.is_idle or core.is_stopping:
            self._quiet.unpark_all()
        at = core.next_deadline()
        if at is not None and at < self._timer.at:
            self._timer.wake()

    async def _work(self, core: PushCore, entry: ProcessQueueEntry) -> None:
        """Run the handler for one attempt, and tell the core its outcome."""
        outcome, reason, delay_s, _was_meant = await self._handle(entry)
        if outcome is Outcome.FAILED and self._attempt_limit is not None and self._group is not None:
            core.attempts_max = await self._attempt_limit.current(self._group)  # it may have been changed
        if outcome is Outcome.CANCELLED or entry.phase is Phase.GONE:
            self._note_no_result(entry)
        self._do(core.handled(entry, outcome, self._library.now(), reason=reason, delay_s=delay_s))
        if entry.phase is Phase.RETRYING and _item(entry).result_bytes_max is not None:
            self._tell_failure(entry, reason)

    async def _handle(self, entry: ProcessQueueEntry) -> HandlerFailure:
        """Run the handler; "failure" has its success, too."""
        item = _item(entry)
        try:
            if entry.phase is Phase.GONE or (scope := self._begin(entry)) is None:  # lost before its handler began
                return _NOT_FINISHED
            item.scope = scope
            with scope:
                returned, reason = await self._handler(item.message), ""
                if (bytes_max := item.result_bytes_max) is not None:
                    entry.value, reason = encode_value(returned, bytes_max)
                return HandlerFailure(Outcome.DONE, reason, None, True)
        except LateMessageError:
            return HandlerFailure(Outcome.LATE, "", None, True)
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            if self._is_failure(error):
                return self._failure_of(error, entry.attempts, item)
        finally:
            item.scope = None
        self._note_cancelled(entry, item.id_and_published_s()[0], self._library.now())
        return _NOT_FINISHED

    def _renewed(self, core: PushCore, entry: ProcessQueueEntry, left_s: float | None, now: float) -> None:
        """Act on the broker's answer to a touch; None if the message is not held any more."""
        if left_s is None:
            self._do(core.lost(entry, now))
            return
        self._do(core.renewed(entry, now + left_s, now))
        if (message := _item(entry).message) is not None and entry.phase is not Phase.GONE:
            message.move_deadline(entry.deadline)

    # Life

    def _fail(self, error: Dep2pError) -> None:
        self.error = self.error or error
        if self._group is not None:
            self._group.cancel_scope.cancel()

    def _new_core(self, info: QueueInfo, describe: Callable[[], Awaitable[QueueInfo]]) -> PushCore:
        """Make the core from the queue's settings, before anything is delivered. ``describe`` reads them again."""
        if info.max_attempts_of(self.channel) == 1 and not self.settings.cache_items:
            # A crash would use up the only attempt of each prefetched message.
            self.settings = replace(self.settings, cache_items=self.settings.concurrency)
        settings = self.settings
        prefetch = None if settings.cache_items else Prefetch(settings.concurrency, settings.items_max)
        has_own_attempts = settings.mode == "fifo" and settings.max_attempts is not None
        limits = channel_limits(info, self.channel)
        patient = None if has_own_attempts else patient_retry(given_options(info), limits)
        if patient and not settings.retry:
            self._patient_age_s = patient_age_s(info.options)
        self._core = PushCore(
            settings.mode,
            concurrency=settings.concurrency,
            items_max=settings.items_max,
            bytes_max=settings.cache_bytes,
            attempts_max=info.max_attempts_of(self.channel) if settings.max_attempts is None else settings.max_attempts,
            backoff=settings.retry or patient or _QUICK_RETRY,
            prefetch=prefetch,
        )
        self._core.is_distributed = bool(info.shards)
        self._core.held_max_s = info.options.msg_timeout_max_s
        if self._core.is_fifo and settings.max_attempts is None:
            self._attempt_limit = AttemptLimit(self._library, describe, self.channel, self._core.attempts_max)
            self._core.reports_failures = True
        return self._core

    def _report_slowdown(self, keys: int) -> None:
        self._logger.warning(
            "%d keys of %r, channel %r, wait for a retry, which looks like an outage: until jobs succeed again, this "
            "worker tries one more key every %g s, so healthy keys may be delayed. Check what its handler needs. "
            "If only these keys are at fault, set cache_items above their number",
            keys,
            self.queue,
            self.channel,
            PROBE_S,
        )

    async def _wait_for_handlers(self, core: PushCore) -> None:
        """After a stop, wait up to ``drain_timeout_s`` for the running handlers."""
        with self._library.move_on_after(self.settings.drain_timeout_s):
            while not core.is_idle:
                await self._quiet.park()
        while core.unsent_bytes:  # their work is done, and a link that stands still ends this wait
            await self._quiet.park()
        if not core.is_idle:
            self.counts["cancelled_at_the_end"] += core.running
            self._logger.warning(
                "the consumer of %r, channel %r, is closing with %d handlers that did not finish within %g s: they are "
                "cancelled, and their messages go to other consumers",
                self.queue,
                self.channel,
                core.running,
                self.settings.drain_timeout_s,
            )

    @property
    def _result_calls_max(self) -> int:
        """The calls with results that may wait for one shard. On a thin link, each handler's result has its own."""
        return max(_RESULT_CALLS_MIN, min(self.settings.concurrency, _RESULT_CALLS_MAX))

    def _shard_of(self, entry: ProcessQueueEntry) -> int:
        """Return the shard to which a message's result goes."""
        assert self._core is not None
        return self._core.shard_of(entry.partition)

    def _note_cancelled(self, entry: ProcessQueueEntry, message_id: str, now: float) -> None:
        """Log a handler that was cancelled, if that was because its message's time is over."""
        if entry.is_at_limit and now >= entry.deadline - LAST_RENEWAL_S:
            cause = f"the queue allows no more. If jobs need longer, run {allowing_command(one_line(self.queue))}"
        elif now >= entry.deadline:
            cause = "its timeout could not be extended, because the broker did not answer or this program was blocked"
        else:
            return
        self._logger.warning(
            "the handler of message %s of %r, channel %r, was cancelled after %.0f s on attempt %d: %s",
            one_line(message_id),
            self.queue,
            self.channel,
            now - entry.started_at,
            entry.attempts,
            cause,
        )

    def _failure_of(self, error: BaseException, attempts: int, item: PushedItem) -> HandlerFailure:
        """Return what a handler's error means for its message; log it unless the handler raised it on purpose."""
        message_id, published_s = item.id_and_published_s()
        failure = failure_of(error, was_sealed=item.was_sealed)
        if isinstance(error, RetryMessage) and error.delay_s is not None and failure.delay_s is None:
            warn_once(
                f"the handler of {self.queue!r} raised RetryMessage with a delay_s ({type(error.delay_s).__name__}) "
                "that is no number of seconds, so the usual delay applies: pass 0 or more seconds, or a timedelta"
            )
        if not failure.was_meant:
            self._logger.warning(
                "the handler of message %s of %r, channel %r, failed on attempt %d",
                one_line(message_id),
                self.queue,
                self.channel,
                attempts,
                exc_info=error,
            )
        if failure.delay_s is None and time.time() - published_s >= self._patient_age_s:
            return failure._replace(delay_s=_QUICK_RETRY.after(attempts))
        return failure
