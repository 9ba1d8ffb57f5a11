"""Describes a capturing queue's log to another copy, which then fetches what it lacks (docs/spec/capture.md)."""

from typing import Final

from msgspec.structs import replace

from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.history.capture.positions.saved_positions import SavedPositions
from dep2p.node.history.capture.recording.log_loader import LogLoader
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.capture.reconcile import answer, summary
from dep2p.protocols.capture.wire import Compare, Compared, JobRow
from dep2p.protocols.queues.channel_notes import log_id
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.read_marks import ReadMarks

_LISTED_KEYS_MAX: Final = 16_384
_LISTED_KEY_BYTES: Final = 28


async def compared(
    request: Compare, engine: QueueEngine, queue: Queue, loader: LogLoader, copy: LogCopy, positions: SavedPositions
) -> Compared:
    """Answer for each of the request's ranges of keys, and list the newest keys if they fit. Raises StoreError."""
    log = queue.logs[queue.partition_ids[0]]
    keys = positions.keys if request.of_positions else copy.index.keys
    end, summaries = copy.indexed, (summary(copy.index.keys), summary(positions.keys))
    for asked in request.ranges if copy.is_saved else ():  # each missing page then repeats only one range
        await copy.paged(answer, keys, [asked])
    parts = await copy.paged(answer, keys, request.ranges)

    listed = None
    if (after := request.listed_after) is not None:
        most = min(_LISTED_KEYS_MAX, loader.page_bytes // _LISTED_KEY_BYTES)
        if request.listed_until is not None:
            end = min(end, request.listed_until)
            end = _end_of_first(min(most, loader.page_items), log.stored(after + 1, end), end)
        if log.count(after + 1, end) <= most:
            listed = await copy.keys_at(range(after + 1, end + 1))

    now_us = engine.wall_us()
    jobs = list[JobRow](ReadMarks(queue, log).reports(now_us))
    reply = Compared(parts, *summaries, log_id(queue), copy.run, end, now_us, listed, jobs, copy.is_catching_up)
    if (run := request.own_run) is not None and run in copy.covered:
        return replace(reply, fetched=(copy.left_out.get(run, 0), copy.covered[run]))
    return reply


def _end_of_first(count: int, stored: list[tuple[int, int]], end: int) -> int:
    """Return the offset of the ``count``th message in some ranges of offsets, or ``end`` if no further one follows."""
    for low, high in stored:
        if high - low >= count:
            return low + count - 1
        count -= high - low + 1
    return end
