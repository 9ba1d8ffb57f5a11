"""The one writer of a pipeline's table: commits micro-batches, and runs retention and compaction.

An engine decodes the pieces listed in ``checkpoint/pending/N`` into ``checkpoint/incoming/batch=N``. One transaction of
the ledger commits it. Only then are its files linked into the table, which is repeated after a crash.
"""

import contextlib
import itertools
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from dep2p.base.files.presence import exists
from dep2p.spark_analytics.engines.compact import sync
from dep2p.spark_analytics.engines.interface import AnalysisEngine, FileStream, WriteBatch
from dep2p.spark_analytics.engines.merge import survey_files
from dep2p.spark_analytics.engines.pieces import FilePiece, write_pieces
from dep2p.spark_analytics.file_offsets import OffsetLedger, open_ledger
from dep2p.spark_analytics.ingest.dates import DAY_US
from dep2p.spark_analytics.ingest.decode import local_path
from dep2p.spark_analytics.ingest.silver import layout, silver_files
from dep2p.spark_analytics.kernels.stages import survey_path
from dep2p.spark_analytics.metrics.analysis import RunningSurvey
from dep2p.spark_analytics.table import migration
from dep2p.spark_analytics.table.compaction import compact_batch, due_splits
from dep2p.spark_analytics.table.files import TableScratch, mirror, remove_tree
from dep2p.spark_analytics.table.places import (
    CHECKPOINT,
    LOCK,
    SILVER,
    batch_place,
    check_batches,
    committed,
    has_version,
    mark_version,
)
from dep2p.spark_analytics.table.readers import StreamFeed, expire_snapshots, without_readers
from dep2p.spark_analytics.table.retention import expire, finish_expiry
from dep2p.spark_analytics.table.splits import batch_day, splits_in, unreadable_in

_EXPIRE_EVERY_S: Final = 3600.0
_FREE_BYTES_MIN: Final = 256 << 20
_DATE_FOLDER: Final = re.compile(r"/date=[\d-]+/")


class TableWriter:
    """Writes the table in ``out``. Its methods raise ``OSError``, `InputError`, and what the engine raises."""

    def __init__(self, out: Path, ledger: OffsetLedger, say: Callable[[str], None]) -> None:
        self.ledger: OffsetLedger = ledger
        self.stream: FileStream = FileStream(
            out / CHECKPOINT / "pending", out / CHECKPOINT, lambda number: str(self._incoming / f"batch={number}")
        )
        self._out, self._table, self._incoming = out, out / SILVER, out / CHECKPOINT / "incoming"
        self._state, self._say = ledger.state, say
        self._scratch, self._feed = TableScratch(self._table), StreamFeed(self._table)
        self._expire_s = 0.0
        self._is_held_up = False

    @property
    def places(self) -> list[str]:
        """The directories of the table's batches."""
        return [batch_place(self._out, day) for day in sorted(self._state.days)]

    def lacks_space(self) -> bool:
        """Whether the disk may be too full for another micro-batch."""
        return shutil.disk_usage(self._table).free < _FREE_BYTES_MIN

    def recover(self, all_sizes: Callable[[], Mapping[str, int]]) -> None:
        """Finish what a crash has interrupted, and migrate. ``all_sizes`` lists every trace file."""
        out, state = self._out, self._state
        self._table.mkdir(exist_ok=True)
        if not state.reader or migration.has_lists(out):
            state.reader = state.reader or secrets.token_hex(8)
            self.ledger.save(migration.pieces_read(out, all_sizes() if committed(out) else {}), _today())
        migration.remove_old_checkpoint(out)
        if not has_version(self._table):
            if committed(out):
                self._say("rewriting the table of an earlier release")
                migration.migrate(out, self._scratch)
                self._scratch.clear()
            else:
                check_batches(out, state.days)
                self._feed.expire()  # of a table that was removed to start over
                mark_version(self._table)
        self._publish()
        finish_expiry(str(self._table))
        check_batches(out, state.days)
        state.unsettled |= set(committed(out)) - state.days
        state.days |= state.unsettled
        self.ledger.save()
        remove_tree(self.stream.pending)
        self.stream.pending.mkdir()

    def add(self, pieces: Sequence[FilePiece], write_batch: WriteBatch, files_per_batch: int) -> dict[str, str]:
        """Commit pieces, except those of files that cannot be read now. Return these files with their errors.

        Each date's folder gets micro-batches of its own, so late events go to their day's batch.
        """
        unread: dict[str, str] = {}
        for _, group in itertools.groupby(sorted(pieces, key=_date_folder), key=_date_folder):
            while some := list(itertools.islice(group, files_per_batch)):
                while some and (failed := self._commit(some, write_batch)):
                    unread |= failed
                    some = [piece for piece in some if piece.path not in failed]
        self._feed.fill()
        return unread

    def _commit(self, pieces: Sequence[FilePiece], write_batch: WriteBatch) -> dict[str, str]:
        """Commit all pieces, or none if it returns unreadable files: these may have given a part of their rows."""
        state, number = self._state, self._state.commits + 1
        self._incoming.mkdir(exist_ok=True)
        write_pieces(self.stream.pending / str(number), pieces)
        write_batch(number)
        (self.stream.pending / str(number)).unlink()
        errors = unreadable_in(self.stream.batch_place(number))
        if failed := {path: errors[local_path(path)] for path, _, _ in pieces if local_path(path) in errors}:
            remove_tree(self._incoming)
            sync(self._incoming.parent)
            state.commits = number  # Spark reads a list of each name only once
            return failed
        sync(self._incoming)
        days = set(map(batch_day, splits_in([Path(self.stream.batch_place(number))])))
        if days - state.days:
            self._expire_s = 0.0
        state.commits, state.days, state.unsettled = number, state.days | days, state.unsettled | days
        self.ledger.save(pieces, max(days, default=_today()))
        self._publish()
        return {}

    def _publish(self) -> None:
        """Link the last committed micro-batch into the table, and discard any other."""
        place = Path(self.stream.batch_place(self._state.commits))
        if exists(place):
            for split in splits_in([place]):
                batch = Path(batch_place(self._out, batch_day(split)))
                target = batch if exists(batch) else self._scratch.new()  # readers fail on a batch without files
                mirror(filter(exists, map(Path, [*split, survey_path(split[0])])), place, target)
                if target != batch:
                    os.rename(target, batch)
                    sync(self._table)
                self._feed.add(batch)
            # In one step, and durably: published again after a merge, or in part, its rows would count twice.
            os.rename(place, self._incoming / "published")
            sync(self._incoming)
        remove_tree(self._incoming)

    def expire(self, keep_days: int, survey: RunningSurvey | None) -> bool:
        """Apply the retention, hourly and for each new day; 0 keeps all. Return whether events were removed."""
        if time.monotonic() < self._expire_s:
            return False
        with self._alone() as is_alone:
            if not is_alone:
                return False
            self._expire_s = time.monotonic() + _EXPIRE_EVERY_S
            expire_snapshots(self._table)
            if not keep_days:
                return False
            if dates := expire(str(self._table), keep_days, survey=survey):
                self._say(f"removed the events of {', '.join(dates)}")
            self._drop_empty_batches()
            self._feed.expire()
            return bool(dates)

    def _drop_empty_batches(self) -> None:
        if empty := {day for day in self._state.days if not silver_files([batch_place(self._out, day)])}:
            self._state.days -= empty
            self._state.unsettled -= empty
            self.ledger.save()
            self.ledger.forget(min(self._state.days, default=0))
            for day in empty:
                remove_tree(Path(batch_place(self._out, day)))

    def complete_surveys(self, engine: AnalysisEngine) -> None:
        """Store the surveys that are missing, as after an upgrade. Each query would read those splits' events."""
        splits = [split for split in splits_in(map(Path, self.places)) if not os.path.exists(survey_path(split[0]))]
        for path in map(Path, engine.each(partial(survey_files, layout().schema(encoded=True)), splits)):
            for outdated in set(path.parent.glob(f"{path.name.partition('.')[0]}.*")) - {path}:
                outdated.unlink()

    def compact(self, engine: AnalysisEngine, *, finished: bool) -> bool:
        """Merge the small files of the days that are ``finished``, or of the others. Return whether any were."""
        has_merged = False
        today = max((day for day in self._state.days if day <= _today()), default=0)
        for day in sorted(day for day in self._state.unsettled if (day < today) == finished):
            batch = Path(batch_place(self._out, day))
            if splits := due_splits(batch, is_finished=finished):
                with self._alone() as is_alone:
                    if not is_alone:
                        break
                    self._feed.add(batch)
                    compact_batch(engine, batch, splits, self._scratch)
                    has_merged = True
            if finished:
                self._state.unsettled.remove(day)
                self.ledger.save()
        self._scratch.clear()
        return has_merged

    @contextlib.contextmanager
    def _alone(self) -> Generator[bool]:
        with without_readers(self._table) as is_alone:
            if not is_alone and not self._is_held_up:
                self._say(f"compaction and retention wait while a reader holds {self._table / LOCK}")
            self._is_held_up = not is_alone
            yield is_alone


@contextlib.contextmanager
def open_table(
    out: Path, all_sizes: Callable[[], Mapping[str, int]], say: Callable[[str], None]
) -> Generator[TableWriter]:
    """Open, create or migrate the table of a follower. The caller has locked ``out``. Raises as `TableWriter` does."""
    out = Path(os.path.abspath(out))
    has_version(out / SILVER)  # refuses a later one before anything is written
    (out / CHECKPOINT).mkdir(parents=True, exist_ok=True)
    with open_ledger(out / CHECKPOINT / "progress.sqlite") as ledger:
        table = TableWriter(out, ledger, say)
        table.recover(all_sizes)
        yield table


def _today() -> int:
    return time.time_ns() // 1000 // DAY_US


def _date_folder(piece: FilePiece) -> list[str]:
    return _DATE_FOLDER.findall(piece.path)[-1:]
