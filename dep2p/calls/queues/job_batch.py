"""The submitter of a batch: publishes the jobs that the queue lacks, and reads their outcomes.

It keeps no state that the broker could not tell it again, so a repeated call resumes, and every outage ends the same
way: it asks what the queue has taken. Reasons: docs/design/queues.md, "Batches".
"""

import logging
import math
import re
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import timedelta
from itertools import islice
from typing import Any, Final, Protocol, Self

from msgspec import Struct
from msgspec.structs import replace

from dep2p.base.arguments import WrongTypeError, plain_text
from dep2p.base.encoding.bodies import Payload, decoder_of, encode_all
from dep2p.base.encoding.json_values import encode_headers
from dep2p.base.seams import entropy
from dep2p.calls.queues.async_library import AsyncLibrary
from dep2p.calls.queues.job_outcome import JobOutcome
from dep2p.control.errors import code_of
from dep2p.errors import (
    Dep2pError,
    MessageTooLargeError,
    NotMemberError,
    OverloadedError,
    PartitionMovedError,
    ProtocolNotSupportedError,
    QueueExistsError,
    QueueFullError,
    QueueMessageNotFoundError,
    RateLimitedError,
)
from dep2p.errors.outside_text import one_line
from dep2p.protocols.queues.admin import AdminReply, AdminRequest
from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.jobs import (
    JOBS_MAX,
    NAME_PATTERN,
    PART_JOBS_MAX,
    TOO_MANY_JOBS,
    JobStatus,
    call_digest,
    digest_of,
    other_jobs_text,
)
from dep2p.protocols.queues.operations.batches import (
    OUTCOMES_MAX,
    BatchPage,
    CancelBatch,
    EndedJob,
    FailingJob,
    ForgetBatch,
    ReadOutcomes,
    SubmitJobs,
)
from dep2p.protocols.queues.options import MessageOptions
from dep2p.protocols.queues.range_set import Ranges

_logger = logging.getLogger("dep2p.queues")

_PART_BYTES: Final = 262_144
_PARTS_PER_PARTITION: Final = 4
"""A publish goes to one partition, so a batch needs several to reach the FIFO workers of each."""
_POLL_MIN_S: Final = 0.01
_POLL_MAX_S: Final = 0.5
_POLL_SHARE: Final = 0.05
"""The pause between two polls is this part of the batch's age: a short batch ends promptly, and a long one is cheap."""
_RETRY_S: Final = 1.0
_FIRST_ANSWER_S: Final = 60.0
"""How long a call waits for a node that has only ever refused it. It may be starting, or else is the wrong one."""
_REPORT_FULL_S: Final = 30.0
_FORGET_S: Final = 15.0
_REPORT_AWAY_S: Final = 5.0
_PASSING: Final = (OverloadedError, PartitionMovedError, ProtocolNotSupportedError, RateLimitedError)
_PASSING_CODES: Final = frozenset("D1009 D3001 D3006 D3008 D4001 D4002 D5001 D5213 D5301 D5303 D5304 D6001".split())
"""The daemon, the broker or its store is away, starting or stopping."""


class _Operate(Protocol):
    def __call__[R: AdminReply](self, request: AdminRequest[R], /) -> Awaitable[R]: ...


class BatchBroker(Struct, frozen=True):
    """What a batch needs of a node or a client."""

    library: AsyncLibrary
    operate: _Operate
    gives_up: Callable[[Dep2pError, float], bool]
    """Whether to stop waiting after an error that may pass, and an outage of so many seconds."""


class BatchPlan(Struct, frozen=True):
    """The jobs of a batch, checked and encoded."""

    request: SubmitJobs
    """All but the bodies."""
    bodies: Sequence[bytes]
    result_type: object
    is_named: bool
    bodies_digest: str


def plan_batch(
    queue: str,
    bodies: Iterable[Payload],
    name: str | None,
    channel: str | None,
    result_type: object,
    options: MessageOptions,
) -> BatchPlan:
    """Check the arguments of ``submit_many``. Raises ``ValueError`` and ``TypeError``."""
    if issubclass(kind := type(bodies), str | bytes | bytearray | dict):
        raise WrongTypeError(f"bodies must be a list with one body for each job, not {kind.__name__}")
    if name is not None and not re.fullmatch(NAME_PATTERN, name):
        raise ValueError(
            f"the batch name {name[:80]!r} is not allowed: begin with a letter or digit, and use up to 64 letters, "
            "digits, dots, dashes and underscores"
        )
    decoder_of(result_type)
    values = list(islice(bodies, JOBS_MAX + 1))
    if len(values) > JOBS_MAX:
        raise ValueError(TOO_MANY_JOBS)
    encoded = encode_all(values, options)
    encode_options(**options)
    key, tags = options.get("key", ""), tuple(options.get("tags", ()))
    headers, bodies_digest = encode_headers(options.get("headers") or {}), digest_of(encoded)
    request = SubmitJobs(
        queue=queue,
        batch=entropy.token_hex(8) if name is None else plain_text(name),
        bodies=(),
        total=len(encoded),
        digest=call_digest(bodies_digest, key, tags, headers),
        channel=channel or "",
        key=key,
        tags=tags,
        priority=options.get("priority", 0),
        delay_s=options.get("delay_s", 0.0),
        headers=headers,
    )
    return BatchPlan(request, encoded, result_type, is_named=name is not None, bodies_digest=bodies_digest)


class JobBatch[BodyT = bytes]:
    """An async iterator over the outcomes of a batch, in the order in which its jobs end; from ``submit_many``."""

    def __init__(self, broker: BatchBroker, plan: BatchPlan) -> None:
        self.name: str = plan.request.batch
        """Pass it to ``submit_many`` with the same bodies and options to resume."""
        self.total: int = len(plan.bodies)
        """The number of jobs."""
        self.failing: tuple[FailingJob, ...] = ()
        """Up to 100 jobs that have failed and will be tried again. The loop updates them while it waits."""
        self.failing_count: int = 0
        """The number of all such jobs."""
        self._broker = broker
        self._now = broker.library.now
        self._request, self._bodies, self._result_type = plan.request, plan.bodies, plan.result_type
        self._taken = Ranges()
        """The jobs that the queue has said that it has."""
        self._knows_all_taken = not plan.is_named
        """Whether no other job can be in the queue, also not in a shard that is away."""
        self._part_jobs = PART_JOBS_MAX
        self._ended = Ranges()
        self._ready: deque[EndedJob] = deque()
        self._after = ""
        self._began_s = self._poll_at = -math.inf
        self._has_answer = self._has_logged_failure = False
        self._away_since_s: float | None = None
        self._has_logged_away = False
        self._refused_since_s = math.inf
        self._bodies_digest = plan.bodies_digest
        self._may_resume = plan.is_named
        """Whether jobs that the queue has are from an earlier call, and that has not been logged."""
        self._submitted_s = -math.inf
        """When the queue last took jobs; infinite once a wait for room has been logged."""
        self._is_cancelled = False
        self._cancelled_items = 0
        """How many jobs the queue had when this call last cancelled it."""
        self._has_wrong_type = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> JobOutcome[BodyT]:
        while not self._ready:
            if self._ended.items >= self.total:
                raise StopAsyncIteration
            await self._step(OUTCOMES_MAX)
        job = JobOutcome[BodyT](self.name, self._ready[0], self._result_type)
        self._has_wrong_type |= self._ready.popleft().status == "finished" and job.exception() is not None
        return job

    async def cancel(self) -> None:
        """End the waiting jobs as ``dropped``. Those that workers hold may finish, and the loop yields all outcomes."""
        self._is_cancelled, items = True, self._taken.items
        await self._broker.operate(CancelBatch(queue=self._request.queue, batch=self.name))
        self._cancelled_items = items

    @asynccontextmanager
    async def _running(self) -> AsyncGenerator[Self]:
        """Submit what fits, and the rest while the block waits for outcomes or when it ends."""
        self._began_s = self._submitted_s = self._now()
        while self.total and not await self._step(0):
            pass
        yield self
        while self._has_more_jobs:
            await self._step(0)
        if self.total and self._ended.items >= self.total and not (self._ready or self._has_wrong_type):
            await self._forget()

    @property
    def _has_more_jobs(self) -> bool:
        return self._taken.items < self.total and not self._is_cancelled

    async def _step(self, count: int) -> bool:
        """Read up to so many outcomes, and submit what fits. Return False if an outage has prevented that."""
        await self._broker.library.sleep(max(0.0, self._poll_at - self._now()))
        known = list(self._taken)
        try:
            page = await self._read(count)
            self._take(page, known)
            pause_s = min(_POLL_MAX_S, max(_POLL_MIN_S, (self._now() - self._began_s) * _POLL_SHARE))
            self._poll_at = self._now() + (0.0 if page.more and count else pause_s)
            if self._has_more_jobs and self._knows_all_taken:
                await self._submit(page)
                self._note_lack_of_room(page)
            elif self._is_cancelled and page.open and not page.away and self._cancelled_items < self._taken.items:
                await self.cancel()  # a shard may have been away, or have got its first jobs since
        except Dep2pError as error:
            self._outlast(error)
            return False
        if page.away:
            self._note_away("; ".join(f"partition {each}: {why}" for each, why in islice(page.away.items(), 4)))
        else:
            self._away_since_s, self._has_logged_away = None, False
        return self._knows_all_taken

    # Outcomes

    async def _read(self, count: int) -> BatchPage:
        request = self._request
        read = ReadOutcomes(queue=request.queue, batch=self.name, after=self._after, count=count, digest=request.digest)
        try:
            return await self._broker.operate(read)
        except QueueExistsError:
            if not self._may_resume:
                raise
        page = await self._broker.operate(replace(read, digest=self._bodies_digest))  # release 0.16 may have stored it
        if page.taken:
            self._request = replace(request, digest=self._bodies_digest)
        return page

    def _take(self, page: BatchPage, known: Sequence[tuple[int, int]]) -> None:
        """Take a reply. ``known``: the jobs that the queue had taken before the request."""
        if page.channel and self._request.channel not in ("", page.channel):
            raise QueueExistsError(other_jobs_text(self.name))
        self._request = replace(self._request, channel=page.channel or self._request.channel)
        self._has_answer, self._after = True, page.after
        self._is_cancelled |= page.is_cancelled
        if self._may_resume and page.taken:
            self._may_resume = False
            _logger.warning(
                "the batch %r resumes one that was submitted %s, and gets the outcomes of those jobs. For a new run, "
                "choose another name, or run `dep2p queue batch rm`",
                self.name,
                "earlier" if page.age_s is None else f"{timedelta(seconds=round(page.age_s))} ago",
            )
        for job in page.outcomes:
            if job.index < self.total and self._ended.add(job.index):
                self._ready.append(job)
        for low, high in page.taken:
            self._taken.add_range(low, min(high, self.total - 1))
        if self._taken.items >= self.total:
            self._bodies = ()
        self.failing, self.failing_count = page.failing, page.failing_count
        if page.failing and not self._has_logged_failure:
            self._has_logged_failure = True
            index, error = page.failing[0].index, one_line(page.failing[0].error)
            _logger.warning("job %d of the batch %r has failed, and will be tried again: %s", index, self.name, error)
        if not page.away:
            self._knows_all_taken = True
            self._account_for_all(page, known)

    def _account_for_all(self, page: BatchPage, known: Sequence[tuple[int, int]]) -> None:
        """Find the jobs whose outcomes will never come."""
        taken = Ranges(page.taken)
        lost = [part for each in known for gap in taken.outside(*each) for part in self._ended.outside(*gap)]
        if lost and not self._ready:
            raise QueueMessageNotFoundError(
                f"the queue no longer has {sum(high - low + 1 for low, high in lost)} jobs of the batch {self.name!r}: "
                "the batch was deleted or has expired, or a store was replaced. Repeat the call to run them again"
            )
        if not (page.open or page.more):
            if self._is_cancelled and not lost:
                for gap in self._taken.outside(0, self.total - 1):
                    self._end_all(*gap, "dropped", "its batch was cancelled before it was submitted")
            if taken.items >= self.total or (self._is_cancelled and not lost):
                for low, high in taken:
                    self._end_all(low, high, "no_result", "its outcome is damaged in the broker's store")

    def _end_all(self, first: int, last: int, status: JobStatus, error: str) -> None:
        for low, high in self._ended.outside(first, min(last, self.total - 1)):
            self._ready += [EndedJob(index, status, error=error) for index in range(low, high + 1)]
            self._ended.add_range(low, high)

    # Jobs

    async def _submit(self, page: BatchPage) -> None:
        bodies, missing = self._bodies, self._taken.outside(0, self.total - 1)
        if not page.room_items:
            return
        if not self._taken:
            self._require_fitting(page.message_bytes_max)
        # Others publish too, so a batch that cannot fit whole leaves them half of the room.
        left = self.total - self._taken.items
        room_items, room_bytes = left if left <= page.room_items else max(1, page.room_items // 2), page.room_bytes
        spread = -(-self.total // (page.partitions * _PARTS_PER_PARTITION)) if page.partitions > 1 else self.total
        for first, last in missing:
            while first <= last and room_items and not self._is_cancelled and len(bodies[first]) <= room_bytes:
                end = first + min(last + 1 - first, room_items, spread, self._part_jobs)
                part = _within(bodies[first:end], min(_PART_BYTES, room_bytes))
                if not await self._publish(first, part):
                    return
                first, room_items = first + len(part), room_items - len(part)
                room_bytes -= sum(map(len, part))
                self._poll_at = min(self._poll_at, self._now() + _POLL_MIN_S)
            if first <= last:  # later jobs must not overtake these
                return

    def _note_lack_of_room(self, page: BatchPage) -> None:
        if self._has_more_jobs and not page.away and self._now() - self._submitted_s >= _REPORT_FULL_S:
            self._submitted_s = math.inf
            _logger.warning(
                "the batch %r waits for room for %d of its %d jobs: the queue %r is full, or at a limit of its rate",
                self.name,
                self.total - self._taken.items,
                self.total,
                self._request.queue,
            )

    def _require_fitting(self, bytes_max: int) -> None:
        for index, body in enumerate(self._bodies):
            if len(body) > bytes_max:
                raise MessageTooLargeError(
                    f"job {index} has {len(body)} bytes, and the queue {self._request.queue!r} accepts at most "
                    f"{bytes_max}: nothing was submitted. Send a file's name instead, or run `dep2p queue message-size`"
                )

    async def _publish(self, first: int, part: tuple[bytes, ...]) -> bool:
        """Publish jobs, and return whether the queue has taken them."""
        self._knows_all_taken = self._may_resume = False
        try:
            if (await self._broker.operate(replace(self._request, first=first, bodies=part))).already:
                return False
        except QueueFullError:  # by a rate limit or a quota, or because others were faster
            self._part_jobs, self._knows_all_taken = max(1, len(part) // 2), True
            return False
        self._taken.add_range(first, first + len(part) - 1)
        self._submitted_s = max(self._submitted_s, self._now())
        self._part_jobs, self._knows_all_taken = min(PART_JOBS_MAX, self._part_jobs + 1), True
        return True

    # Outages

    def _outlast(self, error: Dep2pError) -> None:
        """Plan another try, or raise an error that waiting does not help."""
        away_s = 0.0 if self._away_since_s is None else self._now() - self._away_since_s
        is_refusal = not self._has_answer and isinstance(error, NotMemberError | ProtocolNotSupportedError)
        self._refused_since_s = min(self._refused_since_s, self._now()) if is_refusal else math.inf
        if self._now() - self._refused_since_s >= _FIRST_ANSWER_S:
            raise error
        if not _may_pass(error) or self._broker.gives_up(error, away_s):
            raise error
        self._note_away(str(error))
        self._submitted_s = max(self._submitted_s, self._now())  # this is no wait for room
        self._poll_at = self._now() + min(_RETRY_S, max(_POLL_MIN_S, away_s))

    def _note_away(self, why: str) -> None:
        if self._away_since_s is None:
            self._away_since_s = self._now()
        if not self._has_logged_away and self._now() - self._away_since_s >= _REPORT_AWAY_S:
            self._has_logged_away = True
            _logger.warning("the batch %r waits for the queue %r: %s", self.name, self._request.queue, one_line(why))

    async def _forget(self) -> None:
        """Delete the batch. The program has all outcomes, so a failure is no reason to raise."""
        library, why = self._broker.library, "its broker did not answer"
        with library.move_on_after(_FORGET_S):
            while True:
                try:
                    await self._broker.operate(ForgetBatch(queue=self._request.queue, batch=self.name))
                except Dep2pError as error:
                    why = str(error)
                    if not _may_pass(error):
                        break
                else:
                    return
                await library.sleep(_RETRY_S)
        _logger.warning(
            "the batch %r was not deleted, so a call with its name would get these outcomes again: %s. Run `dep2p "
            "queue batch rm`",
            self.name,
            one_line(why),
        )


def running_batch(broker: BatchBroker, plan: BatchPlan) -> AbstractAsyncContextManager[JobBatch[Any]]:
    """Return the block of ``submit_many``."""
    return JobBatch[Any](broker, plan)._running()  # pyright: ignore[reportPrivateUsage]


def _may_pass(error: Dep2pError) -> bool:
    return isinstance(error, _PASSING) or code_of(error) in _PASSING_CODES


def _within(bodies: Sequence[bytes], size_bytes: int) -> tuple[bytes, ...]:
    """Return the first bodies that fit into so many bytes, and at least one."""
    for count, body in enumerate(bodies):
        size_bytes -= len(body)
        if size_bytes < 0 and count:
            return tuple(bodies[:count])
    return tuple(bodies)
