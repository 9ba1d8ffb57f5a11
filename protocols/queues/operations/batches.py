"""Requests about a member's batches of jobs with results. Pure."""

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from dep2p.base.limits import PRIORITY_MAX
from dep2p.protocols.queues.admin import AdminReply, QueueRequest, Whole
from dep2p.protocols.queues.jobs import (
    PART_JOBS_MAX,
    BatchDigest,
    BatchName,
    JobCount,
    JobStatus,
    Submitter,
    ValueForm,
)

OUTCOMES_MAX: Final = 2_048
"""The outcomes that one shard puts into a reply."""
FAILING_MAX: Final = 100
"""The failing jobs that a reply lists."""


class EndedJob(Struct, frozen=True, omit_defaults=True, gc=False):
    """The outcome of a job."""

    index: JobCount
    status: JobStatus
    value: bytes = b""
    """The result of a finished job."""
    form: ValueForm = "bytes"
    error: str = ""
    """Why any other job has none."""


class FailingJob(Struct, frozen=True):
    """A job that has failed, and will be tried again."""

    index: JobCount
    """Its place among the bodies of its batch, counting from 0."""
    error: str
    """The reason of its last failure."""


class BatchPage(AdminReply, frozen=True, kw_only=True):
    """The state of a batch, and its next outcomes. A batch that the queue does not know has no ``taken`` jobs."""

    outcomes: tuple[EndedJob, ...] = ()
    after: str = ""
    """Continues behind these outcomes."""
    more: bool = False
    """Whether further outcomes are ready."""
    taken: tuple[tuple[JobCount, JobCount], ...] = ()
    """The indexes of the submitted jobs, as inclusive ranges."""
    open: Whole = 0
    """How many of them have no outcome yet."""
    failing: tuple[FailingJob, ...] = ()
    """Up to 100 of the open jobs that have failed."""
    failing_count: Whole = 0
    channel: str = ""
    """The channel that decides, once there is one."""
    room_items: Whole = 0
    """How many further jobs the queue would take now."""
    room_bytes: Whole = 0
    message_bytes_max: Whole = 0
    partitions: Whole = 1
    away: dict[str, str] = field(default_factory=dict[str, str])
    """By partition, why a shard of a distributed queue is missing from this reply."""
    age_s: float | None = None
    """How long ago its first jobs were submitted."""
    is_cancelled: bool = False
    """Whether it takes no further jobs."""


class JobsSubmitted(AdminReply, frozen=True, kw_only=True):
    """The jobs are on the broker's disk."""

    already: bool = False
    """Whether nothing was stored, because the queue has one of these indexes already."""


class BatchForgotten(AdminReply, frozen=True, kw_only=True):
    """The batch is deleted."""

    was_known: bool = False


class BatchCancelled(AdminReply, frozen=True, kw_only=True):
    """The batch's waiting jobs are dropped."""

    was_known: bool = False


class BatchRequest[Reply: AdminReply](QueueRequest[Reply], frozen=True, kw_only=True):
    """A request about a batch of the requesting member."""

    batch: BatchName
    submitter: Submitter = ""
    """Filled in by the requester's node. A broker believes it only of its own programs."""


class SubmitJobs(BatchRequest[JobsSubmitted], frozen=True, kw_only=True, tag="submit"):
    """Submit the jobs of a batch, or a part of them."""

    bodies: Annotated[tuple[bytes, ...], Meta(min_length=1, max_length=PART_JOBS_MAX)]
    first: JobCount = 0
    """The index of the first of these bodies."""
    total: JobCount | None = None
    """The jobs of the whole batch, if it comes in parts."""
    digest: BatchDigest = ""
    """Needed with ``total``: a hexadecimal hash of all bodies, headers, key and tags, by which others are refused."""
    channel: str = ""
    """The channel whose workers give the results. Needed if the queue has several."""
    key: str = ""
    tags: tuple[str, ...] = ()
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = 0
    delay_s: Annotated[float, Meta(ge=0)] = 0.0
    headers: dict[str, object] = field(default_factory=dict[str, object])


class ReadOutcomes(BatchRequest[BatchPage], frozen=True, kw_only=True, tag="outcomes"):
    """Read the state of a batch and the outcomes of its jobs, in the order in which they ended."""

    after: Annotated[str, Meta(pattern="^([0-9]{1,18}:[0-9]{1,18}(,|$))*$")] = ""
    """From the last reply."""
    count: Annotated[int, Meta(ge=0, le=OUTCOMES_MAX)] = OUTCOMES_MAX
    digest: BatchDigest = ""
    """If given, a batch with another digest is an error."""


class ForgetBatch(BatchRequest[BatchForgotten], frozen=True, kw_only=True, tag="forget_batch"):
    """Delete a batch with its outcomes. Its open jobs still run."""


class CancelBatch(BatchRequest[BatchCancelled], frozen=True, kw_only=True, tag="cancel_batch"):
    """End the waiting jobs of a batch as dropped. Jobs that workers hold may finish, but are not delivered again."""


class AnyBatchRequest[Reply: AdminReply](QueueRequest[Reply], frozen=True, kw_only=True):
    """An administrator's request about a batch of any member."""

    batch: BatchName
    member: Submitter = ""
    """The peer id of its submitter. Needed if several members have a batch of that name."""


class CancelAnyBatch(AnyBatchRequest[BatchCancelled], frozen=True, kw_only=True, tag="cancel_any_batch"):
    """End the waiting jobs of any member's batch as dropped."""


class DeleteAnyBatch(AnyBatchRequest[BatchForgotten], frozen=True, kw_only=True, tag="delete_any_batch"):
    """Delete any member's batch with its outcomes. Its open jobs still run."""


def positions_of(after: str) -> dict[int, int]:
    """Return the last outcome that was read of each shard. A queue on one node is the shard 0."""
    return {int(shard): int(row) for shard, _, row in (each.partition(":") for each in after.split(",") if each)}


def after_of(positions: dict[int, int]) -> str:
    """Return the text of such positions."""
    return ",".join(f"{shard}:{row}" for shard, row in positions.items())
