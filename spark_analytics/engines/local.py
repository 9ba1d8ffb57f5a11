"""The engine without a JVM: the kernels on threads of this process. Arrow and numpy release the interpreter's lock."""

import contextlib
import itertools
import os
import shutil
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import pyarrow as pa

from dep2p.spark_analytics.engines.compact import foreign_in, put_in_place, scratch_of, writer
from dep2p.spark_analytics.engines.fetch import local_row
from dep2p.spark_analytics.engines.interface import FileStream, WriteBatch
from dep2p.spark_analytics.engines.pieces import FilePiece, local_sizes, read_pieces, tasks_of, whole_files
from dep2p.spark_analytics.ingest.silver import layout, silver_files
from dep2p.spark_analytics.kernels.partials import Tables, merged
from dep2p.spark_analytics.kernels.stages import SilverPass

_THREADS_MAX: Final = 8


class LocalEngine:
    """Computes in this process, which holds the shuffled rows: up to 41 bytes for each event of a message.

    ``split_bytes``: a task takes no more trace files once it has this many bytes. ``partitions``: of the shuffle, at
    least.
    """

    name: str = "local"

    def __init__(self, *, split_bytes: int = 12 << 20, partitions: int = 1) -> None:
        self._split_bytes = split_bytes
        self._partitions = partitions

    def describe(self) -> str:
        """Name the engine for the readers of a report."""
        return "the local engine (no JVM)"

    def sizes(self, places: Sequence[str]) -> dict[str, int]:
        """List the trace files in these directories, with their sizes. Raises ``OSError``."""
        return local_sizes(places)

    def store_of(self, place: str) -> None:
        """This engine reads no stores."""

    def compact(self, places: Sequence[str], silver: str) -> None:
        """Write silver of the trace files in these directories. Raises ``OSError``, and then leaves nothing behind."""
        self._compact(whole_files(local_sizes(places)), silver)

    def _compact(self, pieces: Sequence[FilePiece], silver: str) -> None:
        silver = os.path.abspath(silver)
        if foreign := foreign_in(silver):
            raise FileExistsError(foreign)
        scratch = scratch_of(silver)
        write, ended = writer(layout(), scratch), threading.Event()

        def compact_split(task: list[FilePiece]) -> list[str]:
            (written,) = write(local_row(*piece) for piece in task if not ended.is_set())
            return list(written["file"].to_pylist())

        try:
            files = _each(compact_split, tasks_of(pieces, _threads(), self._split_bytes), ended.set)
            put_in_place(scratch, silver, set(itertools.chain.from_iterable(files)))
        finally:
            shutil.rmtree(scratch, ignore_errors=True)

    def run(self, silver: Sequence[str], work: SilverPass) -> Tables:
        """Run a pass over local places of silver."""
        splits = work.chosen(silver_files(silver))
        count = max(work.partitions, self._partitions, min(len(splits), _threads()))
        partitions: list[list[tuple[str, pa.Table]]] = [[] for _ in range(count)]

        def map_split(number: int) -> None:
            for partition, name, table in work.map(splits[number], number, count):
                partitions[partition].append((name, table))

        _each(map_split, range(len(splits)))
        return merged(itertools.chain.from_iterable(_each(work.reduce, partitions)), work.rows_max)

    def each(self, call: Callable[[Sequence[str]], str], tasks: Sequence[Sequence[str]]) -> list[str]:
        """Call a kernel with each list of files."""
        return _each(call, tasks)

    def follow(self, stream: FileStream) -> contextlib.AbstractContextManager[WriteBatch]:
        """Write each batch in the calling thread."""
        return contextlib.nullcontext(
            lambda number: self._compact(read_pieces(stream.pending / str(number)), stream.batch_place(number))
        )


def _threads() -> int:
    return min(_THREADS_MAX, os.cpu_count() or 1)


def _each[Task, Result](
    call: Callable[[Task], Result], tasks: Sequence[Task], on_end: Callable[[], None] = lambda: None
) -> list[Result]:
    """Run tasks on threads. After an error or a signal no further task begins, and none runs when this returns."""
    if len(tasks) < 2:
        return [call(task) for task in tasks]
    threads = ThreadPoolExecutor(_threads())
    try:
        return list(threads.map(call, tasks))
    finally:
        on_end()
        threads.shutdown(cancel_futures=True)
