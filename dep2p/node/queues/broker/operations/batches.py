"""Reads, cancels and deletes a member's batch at the broker."""

from functools import partial
from itertools import islice
from typing import Final

from msgspec.structs import replace

from dep2p.errors import OverloadedError, QueueExistsError
from dep2p.node.queues.broker.interfaces import EngineCore
from dep2p.protocols.queues.admin import ANSWER_BYTES
from dep2p.protocols.queues.batches.stored import BatchRecord, StoredBatch, batch_name, ended_job
from dep2p.protocols.queues.jobs import only_submitter, other_jobs_text
from dep2p.protocols.queues.operations.batches import (
    FAILING_MAX,
    OUTCOMES_MAX,
    BatchCancelled,
    BatchForgotten,
    BatchPage,
    CancelAnyBatch,
    CancelBatch,
    DeleteAnyBatch,
    EndedJob,
    FailingJob,
    ForgetBatch,
    ReadOutcomes,
    after_of,
    positions_of,
)
from dep2p.protocols.queues.queue import Queue

_SCAN_BYTES_MAX: Final = 67_108_864


def page_items(record: BatchRecord) -> int:
    """Return how many outcomes to read at once. A store bounds a read by rows only, and a reply by bytes."""
    usual = ANSWER_BYTES * (record.finished + record.failed) // max(1, record.size_bytes)
    return max(1, min(OUTCOMES_MAX, usual, _SCAN_BYTES_MAX // max(1, record.largest_bytes)))


async def read_outcomes(engine: EngineCore, queue: Queue, submitter: str, request: ReadOutcomes) -> BatchPage:
    """Return a batch's state and next outcomes. Raises QueueError, StoreError."""
    queue.require_unfrozen()
    batch, after = (
        queue.batches.by_name.get(batch_name(request.batch, submitter)),
        positions_of(request.after).get(0, 0),
    )
    page = replace(_room(queue), after=request.after)
    if batch is None:
        return page
    if request.digest not in ("", batch.record.digest):
        raise QueueExistsError(other_jobs_text(request.batch))
    queue.batches.require_channel(batch)
    batch.read_us = engine.wall_us()
    engine.registry.at(batch.read_us)
    has_all_drops = queue.batches.note_dropped(batch)
    page, last_row = _with_state(page, queue, batch), batch.record.last_row
    if last_row <= after:
        return page
    await engine.flush()
    items_max = min(request.count, page_items(batch.record))
    scan = partial(engine.store.scan_dead_letters, batch.record.rows, after, items_max=items_max)
    outcomes: list[EndedJob] = []
    size = 0
    rows = await engine.call(scan) if items_max else []
    if queue.batches.by_name.get(batch.name) is not batch:  # the rows may have left with their shard
        queue.require_unfrozen()
        return replace(_room(queue), after=request.after)
    for row in rows:
        if size and size + len(row.body) > ANSWER_BYTES:
            break
        size, after = size + len(row.body), row.id
        if (job := ended_job(row)) is not None:
            outcomes.append(job)
    more = not has_all_drops or (after < last_row and bool(rows or not items_max))
    return replace(page, outcomes=tuple(outcomes), after=after_of({0: after}), more=more)


def _room(queue: Queue) -> BatchPage:
    options = queue.options
    # An empty queue takes one body of any allowed size.
    room_bytes = (
        options.bytes_max - queue.size_bytes if queue.items else max(options.bytes_max, options.message_bytes_max)
    )
    return BatchPage(
        room_items=max(0, options.items_max - queue.items),
        room_bytes=max(0, room_bytes),
        message_bytes_max=options.message_bytes_max,
        partitions=len(queue.partition_ids),
    )


def _with_state(page: BatchPage, queue: Queue, batch: StoredBatch) -> BatchPage:
    return replace(
        page,
        taken=tuple(batch.taken),
        open=batch.open_items,
        failing=tuple(FailingJob(*each) for each in islice(batch.failing.items(), FAILING_MAX)),
        failing_count=len(batch.failing),
        channel=queue.batches.channel_of(batch),
        age_s=max(0, batch.read_us - (batch.record.began_us or batch.record.changed_us)) / 1e6,
        is_cancelled=batch.record.is_cancelled,
        # Jobs that wait for their commit look missing, and their submitter would send them to another shard too.
        room_items=0 if batch.pending else page.room_items,
    )


async def cancel_batch(
    engine: EngineCore, queue: Queue, submitter: str, request: CancelBatch | CancelAnyBatch
) -> BatchCancelled:
    """End the waiting jobs of a batch. Raises PartitionMovedError, StoreError."""
    queue.require_unfrozen()
    if (batch := queue.batches.by_name.get(batch_name(request.batch, submitter))) is None:
        return BatchCancelled()
    queue.batches.cancel(batch)
    await engine.flush()  # and with it the jobs that were waiting for their commit
    is_done = False
    while not is_done and queue.move.takes and queue.batches.by_name.get(batch.name) is batch:
        is_done = queue.batches.note_dropped(batch)
        await engine.flush()
    return BatchCancelled(was_known=True)


def submitter_of(queue: Queue, request: CancelAnyBatch | DeleteAnyBatch) -> str:
    """Return the member whose batch an administrator means. Raises ``ValueError`` if it could be several."""
    infos = [each.info() for each in queue.batches.by_name.values()]
    return request.member or only_submitter(request.batch, infos)


async def forget_batch(
    engine: EngineCore, queue: Queue, submitter: str, request: ForgetBatch | DeleteAnyBatch
) -> BatchForgotten:
    """Delete a batch. Raises OverloadedError, PartitionMovedError, StoreError."""
    queue.require_unfrozen()
    batch = queue.batches.by_name.get(batch_name(request.batch, submitter))
    if batch is not None:
        if batch.pending:
            raise OverloadedError(f"the batch {request.batch!r} is taking jobs: stop its submitter, and try again")
        queue.batches.note_ended(batch, engine.wall_us())
        queue.batches.forget(batch)
    await engine.flush()
    return BatchForgotten(was_known=batch is not None)
