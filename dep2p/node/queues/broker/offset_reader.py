"""Serves readers that keep their own position: ranges of offsets, and their messages in columns."""

from functools import partial
from typing import Final

from dep2p.base.seams import entropy
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.log_reader import LogReader
from dep2p.protocols.queues.blocks import BlockPart, MessageBlock
from dep2p.protocols.queues.columns import ColumnPage, ColumnRun
from dep2p.protocols.queues.operations.offsets import FindOffsets, MessageColumns, OffsetRange, ReadColumns
from dep2p.protocols.queues.partition_log import PartitionLog
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.read_marks import ReadMarks

_SCAN_ITEMS: Final = 2_048
_SCANS_MAX: Final = 8


async def find_offsets(engine: QueueEngine, queue: Queue, request: FindOffsets) -> OffsetRange:
    """Find a range. Raises ``ValueError`` for an unknown partition, StoreError, PartitionMovedError."""
    log, position = queue.logs[queue.partition_at(request.partition)], request.after
    if position is None:
        position = max(await LogReader(engine.inspector, queue).before(log, request.start), log.trimmed)
    marks = ReadMarks(queue, log)
    found = marks.range_after(position, request.items_max, request.offset_max, 1 + entropy.randbits(52))
    if request.forget_reader:
        marks.forget_reader(request.reader, engine.wall_us())
    elif request.reader:
        marks.note_reader(request.reader, found.after, request.reader_timeout_ms, engine.wall_us())
    if request.reader or found.until != position:
        await engine.flush()
    return found


async def read_columns(engine: QueueEngine, queue: Queue, request: ReadColumns) -> MessageColumns:
    """Read a page. Raises ``ValueError`` for an unknown partition, StoreError."""
    log, until = queue.logs[queue.partition_at(request.partition)], request.until.offset
    after = request.after if ReadMarks(queue, log).knows(request.until) else until
    page = ColumnPage(after, identify=request.identify, signed_headers=request.signed_headers)
    if queue.has_blocks and await _add_blocks(engine, log, page, until):
        return page.packed()
    used_bytes = 0
    for _ in range(_SCANS_MAX):
        room_bytes = page.room_bytes
        if page.after >= until or room_bytes <= used_bytes:  # a scan that fits only in part is read twice
            break
        scan = partial(engine.inspector.rows, log, page.after + 1, min(_SCAN_ITEMS, until - page.after), room_bytes)
        found = await engine.repairs.read(scan)
        last = min(found[-1].seq, until) if found else until
        if found and log.stored(found[0].seq, last) != [(found[0].seq, found[-1].seq)]:
            found = [each for each in found if each.seq <= last and not log.is_gone(each.seq)]
        if not page.add(found, last):
            break
        used_bytes = room_bytes - page.room_bytes
    return page.packed()


async def _add_blocks(engine: QueueEngine, log: PartitionLog, page: ColumnPage, until: int) -> bool:
    """Fill a page from the blocks with which its range begins, and return whether there were any."""
    assert engine.blocks is not None
    began = page.after
    last_part = BlockPart.HEADERS if page.wants_signed_headers or page.wants_identities else BlockPart.BODIES
    while rest := log.stored(page.after + 1, min(until, log.visible)):
        block = await engine.call(engine.blocks.block_after, log.id, rest[0][0] - 1, last_part)
        if block is None or rest[0][0] not in block.seqs:
            break
        run, room_bytes = _run_of(block), page.room_bytes
        if page.wants_signed_headers:
            run = run._replace(signed_headers=block.signed_headers)
        if page.wants_identities:
            run = run.identified(block.seqnos)
        has_all = all(page.add_run(run, *each) for each in log.stored(rest[0][0], min(until, block.seqs[-1])))
        if not has_all or 2 * page.room_bytes < room_bytes:  # a block that fits only in part is read twice
            break
    return page.after > began


def _run_of(block: MessageBlock) -> ColumnRun:
    def meta_of(label: int) -> bytes:
        return block.labels[label].blank_meta()

    return ColumnRun(block.seqs, block.times, block.bodies, block.body_bounds, block.label_indexes, meta_of)
