"""One batch at its broker, and its stored form (docs/spec/formats.md, "Batches of jobs"). Pure.

A batch is a record, a record for each *run* (the jobs of one publish) that has open jobs, and a row for each outcome.
A run marks its ended jobs, so a job that a seek brings back cannot replace its outcome.
"""

import struct
from typing import Annotated, Final, get_args

import msgspec
from msgspec import Meta, Struct

from dep2p.protocols.queues.jobs import PART_JOBS_MAX, SMALL_RESULT_BYTES, BatchInfo, JobCount, JobStatus, ValueForm
from dep2p.protocols.queues.operations.batches import EndedJob
from dep2p.protocols.queues.range_set import Ranges, joined
from dep2p.protocols.queues.records import DeadLetterRow

KIND: Final = "batch"
"""The first part of the keys. They are no notes, since 0.15.0 would move a note without its rows to another store,
where the id of the rows is some channel's."""

_NO_ROOM: Final = b"the broker's store had no room for its result"

_OUTCOME: Final = struct.Struct(">IBB")
_STATUSES: Final[tuple[JobStatus, ...]] = get_args(JobStatus)
_FORMS: Final[tuple[ValueForm, ...]] = get_args(ValueForm)

_Whole = Annotated[int, Meta(ge=0, le=2**62)]


class BatchRecord(Struct):
    """The stored facts of a batch."""

    rows: _Whole
    """The id under which the store has the outcomes. No channel has it."""
    total: JobCount
    digest: str
    channel: str
    """Empty while the queue has had no channel."""
    changed_us: _Whole
    closed: list[tuple[JobCount, JobCount]] = []
    """The indexes of the runs that have no open job."""
    last_row: _Whole = 0
    finished: JobCount = 0
    failed: JobCount = 0
    size_bytes: _Whole = 0
    largest_bytes: _Whole = 0
    began_us: _Whole | None = None
    """None in a record of release 0.16."""
    awaits_channel: bool = False
    """Whether its submitter has named a channel that has not been seen since."""
    is_cancelled: bool = False


class RunRecord(Struct, frozen=True):
    """The stored form of a run."""

    partition: Annotated[int, Meta(ge=0)]
    """Its place among the queue's partitions, since the id changes when a shard moves."""
    first_seq: _Whole
    count: Annotated[int, Meta(ge=1, le=PART_JOBS_MAX)]
    ended: bytes


class JobRun:
    """Jobs whose indexes and message numbers rise together."""

    __slots__ = ("batch", "count", "ended", "first", "first_seq", "partition")

    def __init__(self, batch: "StoredBatch", first: int, count: int, partition: int, first_seq: int) -> None:
        self.batch: StoredBatch = batch
        self.first: int = first
        self.count: int = count
        self.partition: int = partition
        self.first_seq: int = first_seq
        self.ended: int = 0
        """A bit for each job that has its outcome."""

    @property
    def name(self) -> str:
        """The last part of its key."""
        return f"{self.batch.name}@{self.first}"

    @property
    def is_closed(self) -> bool:
        """Whether all its jobs have ended."""
        return self.ended.bit_count() == self.count


class StoredBatch:
    """A batch of one submitter."""

    def __init__(self, name: str, record: BatchRecord) -> None:
        self.name = name
        """From `batch_name`."""
        self.record = record
        self.taken: Ranges = Ranges(joined(sorted(record.closed)))
        """The indexes of the committed jobs."""
        self.runs: dict[int, JobRun] = {}
        """The committed runs with open jobs, by first index."""
        self.pending: dict[int, JobRun] = {}
        """The runs that wait for their commit."""
        self.failing: dict[int, str] = {}
        self.read_us: int = 0

    @property
    def open_items(self) -> int:
        """How many committed jobs have no outcome."""
        return max(0, self.taken.items - self.record.finished - self.record.failed)

    @property
    def is_closed(self) -> bool:
        """Whether it has no open job, also none that waits for its commit."""
        return not (self.runs or self.pending)

    def has_any(self, first: int, count: int) -> bool:
        """Whether one of these indexes is taken, or about to be."""
        is_pending = any(run.first < first + count and first < run.first + run.count for run in self.pending.values())
        return is_pending or bool(self.taken.inside(first, first + count - 1))

    def without_result(self, row: DeadLetterRow) -> DeadLetterRow:
        """Return the row that replaces an unstored result for which the store has no room."""
        record, index = self.record, _OUTCOME.unpack(row.meta)[0]
        record.finished, record.failed = record.finished - 1, record.failed + 1
        record.size_bytes -= len(row.body) - len(_NO_ROOM)
        return row._replace(meta=_OUTCOME.pack(index, _STATUSES.index("no_result"), 0), body=_NO_ROOM)

    def info(self) -> BatchInfo:
        """Return its progress."""
        name, _, submitter = self.name.partition("@")
        record = self.record
        return BatchInfo(
            name=name,
            submitter=submitter,
            total=record.total,
            submitted=self.taken.items,
            finished=record.finished,
            failed=record.failed,
            failing=len(self.failing),
            bytes=record.size_bytes,
            is_cancelled=record.is_cancelled,
            channel=record.channel,
        )


def batch_name(name: str, submitter: str) -> str:
    """Return the name of a batch among those of all members."""
    return f"{name}@{submitter}"


def is_batch_name(name: str) -> bool:
    """Whether the last part of a key is that of a batch, and not of a run."""
    return name.count("@") == 1


def decode_record[Record: ("BatchRecord", "RunRecord")](raw: bytes, kind: type[Record]) -> Record:
    """Decode a stored record. Raises ``ValueError``."""
    try:
        return msgspec.msgpack.decode(raw, type=kind)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from None


def outcome_row(run: JobRun, offset: int, status: JobStatus, form: ValueForm, body: bytes) -> DeadLetterRow:
    """Return the batch's next row. ``body`` is the result, or else the error."""
    record, meta = run.batch.record, _OUTCOME.pack(run.first + offset, _STATUSES.index(status), _FORMS.index(form))
    seq = run.first_seq + offset
    return DeadLetterRow(record.rows, record.last_row, run.partition, seq, record.changed_us, 0, meta, body, b"")


def is_large_result(row: DeadLetterRow) -> bool:
    """Whether an outcome needs more room than a full store can spare."""
    return len(row.body) > SMALL_RESULT_BYTES and _STATUSES[int(_OUTCOME.unpack(row.meta)[1])] == "finished"


def ended_job(row: DeadLetterRow) -> EndedJob | None:
    """Return the outcome in a row; None for a damaged one."""
    try:
        index, status, form = map(int, _OUTCOME.unpack(row.meta))
        if _STATUSES[status] == "finished":
            return EndedJob(index, "finished", row.body, _FORMS[form])
        return EndedJob(index, _STATUSES[status], error=row.body.decode(errors="replace"))
    except struct.error, IndexError:
        return None
