"""The part of a push consumer that node and client share: its core, its figures and its end.

How deliveries arrive and how results leave differs, so each has its own tasks for that.
"""

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, ClassVar, Final

from dep2p.base.handler_path import Opening, handler_path
from dep2p.base.mistake_warnings import warn_once
from dep2p.base.seams import time
from dep2p.calls.queues.async_library import AsyncLibrary, TaskGroup, Timer
from dep2p.calls.queues.attempt_limit import AttemptLimit
from dep2p.errors import Dep2pError, RetryMessage
from dep2p.errors.outside_text import one_line
from dep2p.protocols.queues.admin import QueueInfo, channel_limits, given_options
from dep2p.protocols.queues.clients.prefetch import Prefetch
from dep2p.protocols.queues.clients.process_queue import ProcessQueueEntry
from dep2p.protocols.queues.clients.push_consumer import LAST_RENEWAL_S, HandlerFailure, PushCore, failure_of
from dep2p.protocols.queues.clients.retry_room import PROBE_S
from dep2p.protocols.queues.clients.settings import ConsumerSettings
from dep2p.protocols.queues.flow.retries import patient_age_s, patient_retry
from dep2p.protocols.queues.time_limit import allowing_command
from dep2p.protocols.timing.backoff import Backoff

_QUICK_RETRY: Final = Backoff(1.0, 30.0)
"""The delays where somebody has set the number of attempts, a back-off of the channel, or a short time to live."""


class BasePushConsumer:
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
        self._is_distributed = False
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
        self._is_distributed = bool(info.shards)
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
        self._core.held_max_s = info.options.msg_timeout_max_s
        if self._core.is_fifo and settings.max_attempts is None:
            self._attempt_limit = AttemptLimit(self._library, describe, self.channel, self._core.attempts_max)
            self._core.reports_failures = True
        return self._core

    async def _update_attempts_max(self, core: PushCore) -> None:
        """Learn of a changed limit, before the core decides about a failed message."""
        if self._attempt_limit is not None and self._group is not None:
            core.attempts_max = await self._attempt_limit.current(self._group)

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

    def _shard_of(self, entry: ProcessQueueEntry) -> int:
        """Return the shard to which a message's result goes."""
        return entry.partition if self._is_distributed else 0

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

    def _failure_of(self, error: BaseException, message_id: str, attempts: int, published_s: float) -> HandlerFailure:
        """Return what a handler's error means for its message; log it unless the handler raised it on purpose."""
        failure = failure_of(error)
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
