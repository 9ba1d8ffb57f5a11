"""Takes over the table and the checkpoint of a follower of 0.2.0 or 0.3.0. Functions raise ``OSError``.

Both wrote a directory for each micro-batch; 0.2.0 had no date directories. The new table is built beside the old one
and replaces it in one step, so a migration that was interrupted just starts again.
"""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import pyarrow.parquet as pq

from dep2p.base.files.presence import exists
from dep2p.spark_analytics.engines.compact import sync
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.engines.merge import last_day
from dep2p.spark_analytics.engines.pieces import FilePiece, read_pieces
from dep2p.spark_analytics.ingest.dates import date_of
from dep2p.spark_analytics.ingest.decode import file_of
from dep2p.spark_analytics.ingest.silver import silver_files
from dep2p.spark_analytics.kernels.stages import KEPT, location_of
from dep2p.spark_analytics.table.compaction import write_merged
from dep2p.spark_analytics.table.files import TableScratch, files_in, link_or_copy, mirror, remove_tree
from dep2p.spark_analytics.table.places import CHECKPOINT, SILVER, batch_place, check_batches, committed, mark_version
from dep2p.spark_analytics.table.readers import StreamFeed
from dep2p.spark_analytics.table.splits import SplitPaths, batch_day, splits_in, store_surveys
from dep2p.traces.merged import is_piece

_LISTS: Final = f"{CHECKPOINT}/read"
_WHOLE: Final = 1 << 62
"""The end of a piece of unknown size: nothing more of its file is read."""


def has_lists(out: Path) -> bool:
    """Whether 0.3.0 has followed into this directory since the last migration."""
    return exists(out / _LISTS)


def pieces_read(out: Path, sizes: Mapping[str, int]) -> Iterator[FilePiece]:
    """Yield what a table has read, by the lists of 0.3.0 or else by its rows. Also raises `InputError`.

    ``sizes``: the trace files of now, whose folder may have moved since.
    """
    check_batches(out, (int(path.name) for path in (out / _LISTS).glob("*") if path.name.isdecimal()))
    by_name: dict[str, list[str]] = {}
    for path in sizes:
        by_name.setdefault(os.path.basename(path), []).append(path)
    for path, start, end in (piece for number in committed(out) for piece in _pieces_of(out, number)):
        now = _most_alike(path, by_name.get(os.path.basename(path), [path]))
        yield FilePiece(now, start, sizes.get(now, 0) if end == _WHOLE and is_piece(path) else end)


def _most_alike(path: str, others: list[str]) -> str:
    """Return the path that ends in most of the same folders."""
    return max(
        others, key=lambda other: [*map(str.__eq__, path.split("/")[::-1], other.split("/")[::-1], strict=False)]
    )


def _pieces_of(out: Path, number: int) -> list[FilePiece]:
    for listed in (out / _LISTS / str(number), out / CHECKPOINT / "pending" / str(number)):
        if has_lists(out) and exists(listed):
            return read_pieces(listed)
    columns = (pq.ParquetFile(path).read(["source"])["source"] for path in silver_files([batch_place(out, number)]))
    paths = {file_of(source) for column in columns for source in column.unique().drop_null().to_pylist()}
    return [FilePiece(path, None, _WHOLE) for path in sorted(paths)]


def migrate(out: Path, scratch: TableScratch) -> None:
    """Rewrite a table in today's layout. Its files go to the feed, since a stream's checkpoint may know their names."""
    table, new = out / SILVER, scratch.new()
    feed, days = StreamFeed(table).root, dict[str, list[SplitPaths]]()
    for split in splits_in(table.glob("batch=*")):
        batch, at = f"batch={batch_day(split)}", location_of(split[0])
        if at.part == KEPT:
            kept = new / batch / Path(split[0]).relative_to(at.place).with_suffix(f".{KEPT}")
            _link(split[0], kept)
            store_surveys([str(kept)])
            continue
        days.setdefault(batch, []).append(split)
        for file in split:
            _link(
                file, feed / batch / f"part={location_of(file).part}/date={date_of(last_day(file))}" / Path(file).name
            )
    for directory in feed.glob("**/"):
        sync(directory)
    for batch, splits in days.items():
        write_merged(LocalEngine(), splits, new / batch, scratch)
    foreign = (
        file for file in files_in(table) if not file.relative_to(table).parts[0].lstrip(".").startswith("batch=")
    )
    mirror(foreign, table, new)
    mark_version(new)
    scratch.replace(table, new)


def _link(file: str, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    link_or_copy(Path(file), target)


def remove_old_checkpoint(out: Path) -> None:
    """Remove the lists, merged copies and logs of earlier releases, once the ledger has what they say."""
    checkpoint = out / CHECKPOINT
    if exists(checkpoint / "offsets"):
        (checkpoint / "spark").mkdir(exist_ok=True)  # Spark stays the default engine
    if has_lists(out):
        os.rename(out / _LISTS, checkpoint / "imported")  # with some lists gone, the rest would be misread
    for name in ("imported", "merged", "commits", "offsets", "sources"):
        remove_tree(checkpoint / name)
