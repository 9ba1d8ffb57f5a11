"""Merges the small splits of a batch. Functions raise ``OSError``.

A row never leaves its directory, a file name is never used again, and the batch is replaced in one step. So whoever
lists the table gets either the old or the new files of each directory, and cannot count a row twice or miss it.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from dep2p.base.files.presence import is_dir
from dep2p.spark_analytics.engines.interface import AnalysisEngine
from dep2p.spark_analytics.engines.merge import merge_files
from dep2p.spark_analytics.ingest.silver import layout
from dep2p.spark_analytics.kernels.stages import KEPT, location_of
from dep2p.spark_analytics.table.files import TableScratch, files_in, mirror
from dep2p.spark_analytics.table.splits import SplitPaths, splits_in

MERGED_BYTES_MAX: Final = 32 << 20
"""Bytes of Parquet in a merged split: two or three million events, whose columns a worker holds in memory."""
FILES_MAX: Final = 96
"""Files of a batch that still gets events, surveys included."""
FINISHED_FILES_MAX: Final = 24
_SPLITS_MIN: Final = 4
"""Fewer small splits wait: a day whose full splits alone exceed its limit would be rewritten in every round."""


def due_splits(batch: Path, *, is_finished: bool) -> list[SplitPaths]:
    """Return the splits of a batch that are to be merged now, oldest first."""
    if len(files_in(batch)) <= (FINISHED_FILES_MAX if is_finished else FILES_MAX):
        return []
    splits = (split for split in splits_in([batch]) if location_of(split[0]).part != KEPT)
    small = [split for split in splits if _size_bytes(split) < MERGED_BYTES_MAX // 2]
    # A split waits until it can double, so that an event is rewritten only a few times.
    while small and _size_bytes(small[0]) > sum(map(_size_bytes, small[1:])):
        del small[0]
    return small if len(small) >= _SPLITS_MIN else []


def compact_batch(engine: AnalysisEngine, batch: Path, splits: Sequence[SplitPaths], scratch: TableScratch) -> None:
    """Replace these splits of a batch by merged ones."""
    new, merged = scratch.new(), {location_of(split[0]).split for split in splits}
    write_merged(engine, splits, new, scratch)
    mirror((file for file in files_in(batch) if file.name.partition(".")[0] not in merged), batch, new)
    scratch.replace(batch, new)


def write_merged(engine: AnalysisEngine, splits: Iterable[SplitPaths], place: Path, scratch: TableScratch) -> None:
    """Write the rows of splits of any release to a place, in few splits with today's columns and directories."""
    merge = partial(merge_files, layout().schema(encoded=True), str(scratch.new()))
    for written in map(Path, engine.each(merge, list(_groups(splits)))):
        if not is_dir(written):
            raise OSError(f"a worker wrote {written}, which is not here: use a location that all workers share")
        mirror(files_in(written), written, place)


def _size_bytes(split: SplitPaths) -> int:
    return sum(map(os.path.getsize, split))


def _groups(splits: Iterable[SplitPaths]) -> Iterator[list[str]]:
    files, held_bytes = list[str](), 0
    for split in splits:
        if files and held_bytes + _size_bytes(split) > MERGED_BYTES_MAX:
            yield files
            files, held_bytes = [], 0
        files += split
        held_bytes += _size_bytes(split)
    yield files
