"""The batches of one queue: which messages are their jobs, and the outcome of each. Pure.

Invariants:

- A run is stored in the commit of its publish, so a job is either taken and stored, or neither.
- An outcome is stored in the commit that ends its message in the batch's channel, or later. A job has one at most.
- A job that its channel is done with, and that has no outcome, was dropped. So no removal of messages needs a hook.
"""

from bisect import bisect_right, insort
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import Final, Protocol

import msgspec

from dep2p.errors import ChannelNotFoundError, QueueExistsError, QueueFullError
from dep2p.protocols.queues.batches.stored import (
    KIND,
    BatchRecord,
    JobRun,
    RunRecord,
    StoredBatch,
    batch_name,
    decode_record,
    is_batch_name,
    outcome_row,
)
from dep2p.protocols.queues.cursor import PartitionCursor
from dep2p.protocols.queues.failure_history import failures_of
from dep2p.protocols.queues.jobs import (
    RESULT_BYTES_MAX,
    BatchInfo,
    JobsHeader,
    JobStatus,
    ValueForm,
    other_jobs_text,
)
from dep2p.protocols.queues.message import NewMessage, author_mark
from dep2p.protocols.queues.names import check_name, is_ephemeral, queue_of_shard
from dep2p.protocols.queues.options import OptionsInForce
from dep2p.protocols.queues.partition_log import PartitionLog
from dep2p.protocols.queues.range_set import Ranges, joined
from dep2p.protocols.queues.records import DeadLetterRow
from dep2p.protocols.queues.wire.frames import DeliveryResult

BATCHES_MAX: Final = 10_000
_LISTED_MAX: Final = 100
_KEPT_US: Final = 7 * 86_400_000_000
_IN_USE_US: Final = 600_000_000
"""A batch that was read so recently does not have to make room."""
_ENDED_MAX: Final = 20
_ENDED_US: Final = 600_000_000
"""For how long an operator still sees a batch that its submitter has read and deleted."""
_SWEEP_US: Final = 60_000_000
_DROPS_MAX: Final = 4_096
"""The outcomes of dropped jobs in one commit, so that emptying a long queue stalls no other."""
_ROW_BYTES: Final = 64
"""About what a store needs for an outcome besides its value."""
_SEAL_BYTES: Final = 4_096
"""Room for the seal of the largest result."""
_NO_VALUE: Final = "it was finished without a value: by finish() or an acknowledgement"
_DROPPED: Final = b"it expired, or was cancelled, emptied, filtered out or left without its channel"

_FIRST_SEQ: Final = attrgetter("first_seq")
_PLACE: Final = attrgetter("partition", "first_seq")


class BatchRegistry(Protocol):
    """The registry of all queues, as batches use it."""

    wall_us: int
    changed_batches: dict["QueueBatches", None]
    """Their `store_changes` is called before the next commit."""

    def store(self, key: str, raw: bytes | None) -> None: ...

    def new_outcomes_id(self) -> int: ...

    def add_outcome(self, row: DeadLetterRow) -> None: ...

    def remove_outcomes(self, rows: int) -> None: ...


class _BatchChannel(Protocol):
    name: str
    is_ephemeral: bool

    def position(self, partition: int) -> PartitionCursor: ...

    def cancel(self, partition: int, seqs: Sequence[tuple[int, int]]) -> None: ...


class _BatchQueue(Protocol):
    namespace: str
    name: str
    options: OptionsInForce
    partition_ids: tuple[int, ...]
    is_ephemeral: bool
    logs: dict[int, PartitionLog]

    @property
    def channels(self) -> Mapping[str, _BatchChannel]: ...

    def withdraw(self, log: PartitionLog, seq: int, count: int) -> None: ...


class QueueBatches:
    """The batches of one queue or shard."""

    def __init__(self, queue: _BatchQueue, registry: BatchRegistry) -> None:
        self._queue = queue
        self._registry = registry
        self.by_name: dict[str, StoredBatch] = {}
        self.runs: dict[int, list[JobRun]] = {}
        """The committed runs with open jobs: by partition, in the order of their numbers."""
        self._changed: dict[JobRun, None] = {}
        self._swept_us = 0
        self._ended: tuple[tuple[int, BatchInfo], ...] = ()

    # The store

    def _key(self, name: str) -> str:
        return f"{KIND}/{self._queue.partition_ids[0]}/{name}"

    def keys(self) -> list[str]:
        """Return the keys of all records."""
        runs = [run.name for each in self.by_name.values() for run in (*each.runs.values(), *each.pending.values())]
        return [self._key(name) for name in (*self.by_name, *runs, *(run.name for run in self._changed))]

    def rows_ids(self) -> list[int]:
        """Return the ids under which the store has outcomes."""
        return [each.record.rows for each in self.by_name.values()]

    def restore(self, name: str, raw: bytes) -> None:
        """Take a stored record; a batch comes before its runs. Raises ``ValueError``."""
        if is_batch_name(name):
            self.by_name[name] = StoredBatch(name, decode_record(raw, BatchRecord))
            return
        of, _, first = name.rpartition("@")
        record, partitions = decode_record(raw, RunRecord), self._queue.partition_ids
        if of not in self.by_name or record.partition >= len(partitions):
            raise ValueError("the jobs have no batch or no partition")
        run = JobRun(self.by_name[of], int(first), record.count, partitions[record.partition], record.first_seq)
        run.ended = int.from_bytes(record.ended)
        self._open(run)

    def restore_failures(self) -> None:
        """Find the failing jobs, once the queue is loaded."""
        for channel in self._queue.channels.values() if self.runs else ():
            for partition in self.runs:
                for state in channel.position(partition).states.values():
                    for failure in failures_of(state.history)[-1:]:
                        self.failed(channel.name, partition, state.seq, failure.reason)

    def stored_run(self, run: JobRun) -> tuple[str, bytes | None]:
        """Return the key and the record of a run. A closed one has none."""
        partition, ended = self._queue.partition_ids.index(run.partition), run.ended.to_bytes(-(-run.count // 8))
        record = RunRecord(partition, run.first_seq, run.count, ended)
        return self._key(run.name), None if run.is_closed else msgspec.msgpack.encode(record)

    def store_changes(self) -> None:
        """Put the records that outcomes have changed into the next commit."""
        changed, self._changed = self._changed, {}
        for run in changed:
            self._registry.store(*self.stored_run(run))
        for batch in dict.fromkeys(run.batch for run in changed):
            self._store(batch)

    def _store(self, batch: StoredBatch) -> None:
        self._registry.store(self._key(batch.name), msgspec.msgpack.encode(batch.record))

    # Submitting

    def admit(self, messages: Sequence[NewMessage], author: bytes) -> list[tuple[int, JobsHeader]]:
        """Return the headers of a publish, each with the place of its first message.

        Raises QueueExistsError for a job that is taken, ChannelNotFoundError, QueueFullError and ``ValueError``.
        """
        found: list[tuple[int, JobsHeader]] = []
        at = 0
        for jobs, group in groupby(messages, attrgetter("jobs")):
            count = len(list(group))
            if jobs is not None:
                if count != jobs.count or jobs.first + count > jobs.total:
                    raise ValueError(f"the jobs from {jobs.first} on do not fit a batch of {jobs.total}")
                if author and author != author_mark(self._queue.namespace, jobs.submitter):
                    raise ValueError("a member can submit jobs only to its own batches")
                if any((each.batch, each.submitter) == (jobs.batch, jobs.submitter) for _, each in found):
                    raise ValueError("one publish cannot have two parts of a batch")
                self._admit(jobs)
                found.append((at, jobs))
            at += count
        return found

    def _admit(self, jobs: JobsHeader) -> None:
        queue, batch = self._queue, self.by_name.get(batch_name(jobs.batch, jobs.submitter))
        if queue.is_ephemeral or queue.options.capture:
            raise ValueError(f"{self._shown} is ephemeral or a capture, and keeps no results: use a plain queue")
        if not queue.channels and not queue.options.hold_without_channel:
            raise ChannelNotFoundError(f"{self._shown} drops jobs while it has no channel: create one first")
        if batch is None:
            self._first_channel(jobs.channel)
            if len(self.by_name) >= BATCHES_MAX and not any(each.is_closed for each in self.by_name.values()):
                raise QueueFullError(f"{self._shown} has {BATCHES_MAX} open batches, the most allowed")
            return
        record = batch.record
        if (record.digest, record.total) != (jobs.digest, jobs.total) or jobs.channel not in ("", record.channel):
            raise ValueError(other_jobs_text(jobs.batch))
        if record.is_cancelled:
            raise QueueExistsError(f"the batch {jobs.batch!r} is cancelled, and takes no more jobs")
        if batch.has_any(jobs.first, jobs.count):
            raise QueueExistsError(f"the batch {jobs.batch!r} has some of these jobs already")

    @property
    def _shown(self) -> str:
        return f"the queue {queue_of_shard(self._queue.name)!r}"

    def _durable_channels(self) -> list[str]:
        return [name for name, each in self._queue.channels.items() if not each.is_ephemeral]

    def _first_channel(self, wanted: str) -> str:
        """Return the channel of a new batch."""
        channels = self._durable_channels()
        if not wanted:
            if len(channels) > 1:
                raise ValueError(
                    f"{self._shown} has several channels ({', '.join(channels[:8])}): name the channel whose workers "
                    "give the results"
                )
            return "".join(channels)
        check_name(wanted, "channel")
        if is_ephemeral(wanted):
            raise ValueError(f"the channel {wanted!r} is ephemeral, and keeps no results: use a durable one")
        if channels and wanted not in channels:  # it would begin behind the jobs
            raise ChannelNotFoundError(self._no_channel_text(wanted))
        return wanted

    def _no_channel_text(self, wanted: str) -> str:
        return f"{self._shown} has no channel {wanted!r} (channels: {', '.join(self._durable_channels()[:8])})"

    def require_channel(self, batch: StoredBatch) -> None:
        """Raises ChannelNotFoundError if a batch came before any channel, and other ones than its own have its jobs."""
        record = batch.record
        if record.awaits_channel and record.channel not in self._queue.channels and self._durable_channels():
            raise ChannelNotFoundError(
                f"{self._no_channel_text(record.channel)}. The submitted jobs of the batch {batch.info().name!r} go to "
                "those, and their results are not kept. Delete it with `dep2p queue batch rm`, and correct its channel"
            )

    def take(
        self, parts: Sequence[tuple[int, JobsHeader]], points: Sequence[tuple[int, int]], wall_us: int
    ) -> list[JobRun]:
        """Note the numbers of admitted jobs. `committed` or `release` follows."""
        runs: list[JobRun] = []
        for at, jobs in parts:
            batch = self.by_name.get(name := batch_name(jobs.batch, jobs.submitter))
            if batch is None:
                for oldest in self._closed()[:1] if len(self.by_name) >= BATCHES_MAX else ():
                    self.forget(oldest)
                rows, channel = self._registry.new_outcomes_id(), self._first_channel(jobs.channel)
                record = BatchRecord(rows, jobs.total, jobs.digest, channel, wall_us, began_us=wall_us)
                record.awaits_channel = bool(channel) and channel not in self._queue.channels
                batch = self.by_name[name] = StoredBatch(name, record)
                self._store(batch)
            runs.append(JobRun(batch, jobs.first, jobs.count, *points[at]))
            batch.pending[jobs.first] = runs[-1]
        return runs

    def committed(self, runs: Sequence[JobRun]) -> None:
        """Open the runs of a publish, before its messages are delivered."""
        for run in runs:
            if run.batch.pending.pop(run.first, None) is not None:  # otherwise its queue was deleted
                self._open(run)

    def _open(self, run: JobRun) -> None:
        run.batch.runs[run.first] = run
        run.batch.taken.add_range(run.first, run.first + run.count - 1)
        insort(self.runs.setdefault(run.partition, []), run, key=_FIRST_SEQ)

    def release(self, runs: Sequence[JobRun]) -> None:
        """Free the indexes of a publish whose commit has failed."""
        for run in runs:
            run.batch.pending.pop(run.first, None)

    # Outcomes

    def channel_of(self, batch: StoredBatch) -> str:
        """Return the name of the channel that decides. For a batch that came before any, that is the first."""
        if not batch.record.channel:
            batch.record.channel = next(iter(self._durable_channels()), "")
        return batch.record.channel

    def open_job(self, channel: str, partition: int, seq: int) -> tuple[JobRun, int] | None:
        """Return the run of a message and its place there, if it is an open job that this channel decides."""
        runs = self.runs.get(partition, ())
        if not (at := bisect_right(runs, seq, key=_FIRST_SEQ)):
            return None
        run = runs[at - 1]
        offset = seq - run.first_seq
        is_open = offset < run.count and not run.ended >> offset & 1
        return (run, offset) if is_open and self.channel_of(run.batch) == channel else None

    def finished(
        self, channel: str, partition: int, seqs: range, results: Mapping[tuple[int, int], DeliveryResult]
    ) -> None:
        """Take finished messages, with the ``results`` of those whose workers have said more."""
        bytes_max = min(self._queue.options.message_bytes_max, RESULT_BYTES_MAX + _SEAL_BYTES)
        for seq in seqs:
            if (job := self.open_job(channel, partition, seq)) is None:
                continue
            result = results.get((partition, seq))
            if result is None or result.value is None:
                self._end(*job, "no_result", (_NO_VALUE if result is None else result.reason).encode())
            elif (size := len(result.value.body)) > bytes_max:
                text = f"its result has {size} bytes, and {self._shown} accepts at most {bytes_max}"
                self._end(*job, "no_result", text.encode())
            else:
                self._end(*job, "finished", result.value.body, result.value.form)

    def died(self, channel: str, partition: int, seq: int, reason: str) -> None:
        """Take a message that a channel has given up."""
        if (job := self.open_job(channel, partition, seq)) is not None:
            self._end(*job, "dead", reason.encode(errors="replace"))

    def failed(self, channel: str, partition: int, seq: int, reason: str) -> None:
        """Take a failure after which a message is tried again."""
        if (job := self.open_job(channel, partition, seq)) is not None:
            run, offset = job
            run.batch.failing[run.first + offset] = reason[:200] or "it was requeued"

    def note_dropped(self, batch: StoredBatch) -> bool:
        """End the jobs that have left the channel without an outcome. Return False if some must wait for a commit."""
        if batch.record.awaits_channel and batch.record.channel in self._queue.channels:
            batch.record.awaits_channel = False
        if batch.record.is_cancelled:
            self._drop_waiting(batch)
        dropped = list(islice(self._dropped(batch), _DROPS_MAX))
        for job in dropped:
            self._end(*job, "dropped", _DROPPED)
        return len(dropped) < _DROPS_MAX

    def _dropped(self, batch: StoredBatch) -> Iterator[tuple[JobRun, int]]:
        channel = self._queue.channels.get(self.channel_of(batch))
        for run in batch.runs.values():
            low, high = run.first_seq, run.first_seq + run.count - 1
            if channel is not None:
                gone = channel.position(run.partition).done_in(low, high)
            elif self._durable_channels():
                gone = [(low, high)]
            else:  # the jobs wait for the next channel
                gone = Ranges(self._queue.logs[run.partition].stored(low, high)).outside(low, high)
            bits = sum([(1 << last - low + 1) - (1 << first - low) for first, last in gone]) & ~run.ended
            yield from ((run, offset) for offset in range(bits.bit_length()) if bits >> offset & 1)

    def _end(self, run: JobRun, offset: int, status: JobStatus, body: bytes, form: ValueForm = "bytes") -> None:
        batch, record, registry = run.batch, run.batch.record, self._registry
        run.ended |= 1 << offset
        batch.failing.pop(run.first + offset, None)
        # The ids follow the clock, so a reader's position skips nothing in a restored or replaced store.
        record.changed_us, record.last_row = registry.wall_us, max(record.last_row + 1, registry.wall_us)
        record.finished += status == "finished"
        record.failed += status != "finished"
        record.size_bytes += len(body) + _ROW_BYTES
        record.largest_bytes = max(record.largest_bytes, len(body))
        registry.add_outcome(outcome_row(run, offset, status, form, body))
        self._changed[run] = None
        registry.changed_batches[self] = None
        if run.is_closed:
            record.closed = joined(sorted([*record.closed, (run.first, run.first + run.count - 1)]))
            self._close(run)

    def _close(self, run: JobRun) -> None:
        del run.batch.runs[run.first]
        runs = self.runs[run.partition]
        runs.remove(run)
        if not runs:
            del self.runs[run.partition]

    # The end of a batch

    def cancel(self, batch: StoredBatch) -> None:
        """Let no job of a batch be delivered any more. `note_dropped` gives them their outcomes."""
        batch.record.is_cancelled = True
        self._store(batch)
        self._drop_waiting(batch)

    def _drop_waiting(self, batch: StoredBatch) -> None:
        channel = self._queue.channels.get(self.channel_of(batch))
        for partition, runs in groupby(sorted(batch.runs.values(), key=_PLACE), attrgetter("partition")):
            seqs = joined([(run.first_seq, run.first_seq + run.count - 1) for run in runs])
            if channel is not None:
                channel.cancel(partition, seqs)
            elif not self._durable_channels():
                log = self._queue.logs[partition]
                for low, high in [part for each in seqs for part in log.stored(*each)]:
                    self._queue.withdraw(log, low, high + 1 - low)

    def is_cancelled(self, channel: str, partition: int, seq: int) -> bool:
        """Whether a message is a job of a cancelled batch. A worker had it at that time, and has given it back."""
        job = self.open_job(channel, partition, seq)
        return job is not None and job[0].batch.record.is_cancelled

    @property
    def size_bytes(self) -> int:
        """About what the outcomes of all batches take in the store."""
        return sum(each.record.size_bytes for each in self.by_name.values())

    def infos(self) -> tuple[BatchInfo, ...]:
        """Describe some of the batches: the oldest open ones first, and then the largest closed ones."""
        listed = sorted(
            self.by_name.values(), key=lambda each: (1, -each.record.size_bytes) if each.is_closed else (0, 0)
        )
        return tuple(each.info() for each in listed[:_LISTED_MAX])

    def ended(self, wall_us: int) -> tuple[BatchInfo, ...]:
        """Describe the batches that were lately deleted after their end, the last of each name."""
        return tuple(info for at_us, info in self._ended if 0 <= wall_us - at_us < _ENDED_US)

    def note_ended(self, batch: StoredBatch, wall_us: int) -> None:
        """Remember a batch for `ended`, unless it has open jobs."""
        if batch.is_closed:
            info = batch.info()
            others = [each for each in self._ended if (each[1].name, each[1].submitter) != (info.name, info.submitter)]
            self._ended = ((wall_us, info), *others[: _ENDED_MAX - 1])

    def forget(self, batch: StoredBatch) -> None:
        """Delete a batch with its outcomes. Its open jobs become plain messages. It must have no pending run."""
        assert not batch.pending
        self.store_changes()
        for run in list(batch.runs.values()):
            self._registry.store(self._key(run.name), None)
            self._close(run)
        del self.by_name[batch.name]
        self._registry.store(self._key(batch.name), None)
        self._registry.remove_outcomes(batch.record.rows)

    def forget_all(self) -> None:
        """Delete all batches, because their queue is deleted or their shard has left."""
        for batch in list(self.by_name.values()):
            for run in batch.pending.values():
                self._registry.store(self._key(run.name), None)
            batch.pending.clear()
            self.forget(batch)

    def _closed(self) -> list[StoredBatch]:
        """Return the batches without open jobs, the longest unused first."""
        return sorted((each for each in self.by_name.values() if each.is_closed), key=_used_us)

    def sweep(self, wall_us: int) -> None:
        """Once a minute, delete the batches without open jobs that are too old, or take too much space."""
        if 0 <= wall_us - self._swept_us < _SWEEP_US:
            return
        if not all(map(self.note_dropped, list(self.by_name.values()))):
            return
        self._swept_us = wall_us
        size_bytes = self.size_bytes
        latest = max(self.by_name.values(), key=_used_us, default=None)
        for batch in self._closed():
            # A batch whose results alone exceed the limit would otherwise go before its submitter wakes up.
            is_spare = batch is not latest and wall_us - batch.read_us >= _IN_USE_US
            if wall_us - _used_us(batch) >= _KEPT_US or (is_spare and size_bytes > self._queue.options.bytes_max):
                size_bytes -= batch.record.size_bytes
                self.forget(batch)


def _used_us(batch: StoredBatch) -> int:
    return max(batch.record.changed_us, batch.read_us)
