"""How trace files reach Spark's workers.

Workers open local files themselves, and read ``s3://`` and ``s3a://`` with pyarrow unless Spark is set up for them.
Spark reads all other URLs, and hands each file over whole.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial, reduce
from typing import Final, NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from dep2p.spark_analytics.engines.fetch import fetcher
from dep2p.spark_analytics.engines.pieces import FilePiece, local_sizes, tasks_of, whole_files
from dep2p.spark_analytics.ingest.silver import GLOB, is_local
from dep2p.traces.files import SUFFIX, is_repacked
from dep2p.traces.merged import read_piece, without_merged
from dep2p.traces.places import S3Place, is_store_url, open_place

_Stage = Callable[[Iterator[pa.RecordBatch]], Iterator[pa.RecordBatch]]
_TASK_BYTES: Final = 32 << 20
"""A worker holds the columns of one split: 2.3 million events."""
_S3A_SETTINGS: Final = ("endpoint", "access.key", "aws.credentials.provider")
_AUTO_SLOTS: Final = 200
"""Spark's own default for ``spark.sql.shuffle.partitions``."""


def task_slots(session: SparkSession) -> int:
    """Return how many tasks a session is set up for: its shuffle partitions, which on Databricks may be ``auto``."""
    partitions = str(session.conf.get("spark.sql.shuffle.partitions")).strip()
    return int(partitions) if partitions.isdecimal() else _AUTO_SLOTS


class RawFiles(NamedTuple):
    """Rows that stand for trace files, and the function that turns them into input for the decoder."""

    rows: DataFrame
    fetch: _Stage

    def decoded(self, decode: _Stage, ddl: str) -> DataFrame:
        """Fetch and decode in one stage, so that the bytes never pass through the JVM."""
        fetch = self.fetch
        return self.rows.mapInArrow(lambda batches: decode(fetch(batches)), ddl)


class TraceSource:
    """Lists and opens trace files for a session. Its methods raise ``OSError``, and what Spark raises."""

    def __init__(self, session: SparkSession) -> None:
        self._session = session
        self._by_spark: dict[str, bool] = {}

    def sizes(self, places: Sequence[str]) -> dict[str, int]:
        """List the trace files in these places, with their sizes."""
        sizes = local_sizes([place for place in places if is_local(place)])
        for url in (place for place in places if not is_local(place)):
            if self._is_read_by_spark(url):
                sizes.update(self._binary_files([url]).select("path", "length").collect())
                continue
            for name, size in open_place(url).sizes().items():
                if name.endswith(SUFFIX) and not _is_hidden(name):
                    sizes[f"{url.rstrip('/')}/{name}"] = size
        return without_merged(sizes)

    def repacked(self, urls: Sequence[str]) -> list[str]:
        """List the trace files at these URLs that were unpacked, or packed in another way."""
        paths: list[str] = []
        for url in urls:
            if self._is_read_by_spark(url):
                paths += self._binary_files([url], "*json*").inputFiles()
            else:
                paths += [f"{url.rstrip('/')}/{name}" for name in open_place(url).sizes() if not _is_hidden(name)]
        return [path for path in paths if is_repacked(path.rpartition("/")[2])]

    def store_of(self, place: str) -> S3Place | None:
        """Return the store at a URL, unless Spark reads it."""
        store = None if is_local(place) or self._is_read_by_spark(place) else open_place(place)
        return store if isinstance(store, S3Place) else None

    def of_places(self, places: Sequence[str]) -> RawFiles:
        """Return all trace files in these places."""
        urls = [place for place in places if not is_local(place) and self._is_read_by_spark(place)]
        tasks = self._tasks(whole_files(self.sizes([place for place in places if place not in urls])))
        rows = [self._session.range(0, len(tasks), 1, max(1, len(tasks)))] * (bool(tasks) or not urls)
        rows += [self._binary_files(urls).select("path", "content")] if urls else []
        both = reduce(partial(DataFrame.unionByName, allowMissingColumns=True), rows)
        return RawFiles(both, fetcher(tasks, self._stores()))

    def of_pieces(self, rows: DataFrame, pieces: Sequence[FilePiece]) -> RawFiles:
        """Return the pieces that these rows list. `sizes` or `store_of` must have been called for their places."""
        stores = self._stores()
        remote = (piece.path for piece in pieces if not is_local(piece.path))
        if urls := [_escaped(path) for path in remote if not path.startswith(tuple(stores))]:
            rows = self._binary_files(urls).select("path", "content").join(rows, "path", "right")
        count = len(self._tasks(pieces))
        return RawFiles(rows.repartition(count) if count > 1 else rows, fetcher([], stores, is_retried=True))

    def _tasks(self, pieces: Sequence[FilePiece]) -> list[list[FilePiece]]:
        return tasks_of(pieces, task_slots(self._session), _TASK_BYTES)

    def _stores(self) -> dict[str, Callable[[str], bytes]]:
        return {
            f"{url.rstrip('/')}/": partial(read_piece, open_place(url)) for url, by in self._by_spark.items() if not by
        }

    def _binary_files(self, urls: Sequence[str], glob: str = GLOB) -> DataFrame:
        # A node removes its oldest files at any time, also after Spark has listed them.
        options = {"pathGlobFilter": glob, "recursiveFileLookup": "true", "ignoreMissingFiles": "true"}
        return self._session.read.format("binaryFile").options(**options).load([*urls])

    def _is_read_by_spark(self, url: str) -> bool:
        if url not in self._by_spark:
            self._by_spark[url] = not is_store_url(url) or self._is_set_up_for(url)
        return self._by_spark[url]

    def _is_set_up_for(self, url: str) -> bool:
        """Whether Spark has the jars for a store, or settings for it, which pyarrow would ignore."""
        names = (f"{prefix}fs.s3a.{name}" for prefix in ("spark.hadoop.", "") for name in _S3A_SETTINGS)
        if any(self._session.conf.get(name, None) for name in names):
            return True
        try:
            # With a single path, Spark first looks for the log of a stream there, and prints the failure's stack trace.
            self._binary_files([f"{url}/_dep2p-probe-{number}" for number in (1, 2)]).inputFiles()
        except Exception as error:  # its class depends on the version of Spark, and on Spark Connect
            return not any(text in str(error) for text in ("No FileSystem for scheme", "S3AFileSystem not found"))
        return True


def _is_hidden(name: str) -> bool:
    return any(word.startswith((".", "_")) for word in name.split("/"))


def _escaped(url: str) -> str:
    return re.sub(r"[][{}*?\\]", r"\\\g<0>", url)
