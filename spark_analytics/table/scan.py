"""Reads the Parquet files of a table, and corrects their clocks. The rows still have silver's columns."""

import json
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, reduce
from pathlib import Path
from typing import Final, Self

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.engines.merge import MERGED
from dep2p.spark_analytics.engines.spark import SparkEngine
from dep2p.spark_analytics.ingest.dates import DAY_US
from dep2p.spark_analytics.ingest.decode import local_path
from dep2p.spark_analytics.ingest.silver import (
    DELTA_SUFFIX,
    KIND_CODES,
    PARTS,
    delta_files,
    is_delta,
    is_local,
    pattern_of,
    silver_ddl,
    silver_files,
)
from dep2p.spark_analytics.kernels.stages import location_of
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions, RunningSurvey
from dep2p.spark_analytics.request import InputError
from dep2p.spark_analytics.table.catalog import CLOCKS_DDL, NODES_DDL, Catalog, Rows, catalog_of
from dep2p.spark_analytics.table.places import SILVER, is_managed, table_root
from dep2p.spark_analytics.table.readers import StreamFeed, lasting_places

_PARTITIONS: Final = "`part` STRING, `date` STRING, "
_FILE_DDL: Final = silver_ddl().removeprefix(_PARTITIONS)


@dataclass(frozen=True)
class TraceTable:
    """The events of a table as ``stored``, and its ``catalog``. ``settle_us``: see `AnalysisOptions`."""

    stored: DataFrame
    catalog: Catalog
    settle_us: int

    @classmethod
    def open(cls, spark: SparkSession, path: str, options: AnalysisOptions, *, streaming: bool = False) -> Self:
        """Open the table at a path or URL. Raises `InputError` when there is none."""
        if path.startswith("file:") and any(is_managed(Path(local_path(path), below)) for below in ("", SILVER)):
            path = local_path(path)
        if is_local(path):
            root = table_root(path)
            places = lasting_places(Path(root))
        else:
            if not (places := places_behind(spark, path)):
                raise InputError(f"{path} holds no table: create one with `dep2p trace analyze TRACES --silver URL`")
            root = _parent(places[0])
        table = cls.of_places(spark, places, options)
        if not streaming:
            return table
        files = [] if is_local(root) else _files_behind(spark, places)
        if is_delta(root) or _are_delta(files):
            raise InputError(
                f"{path} is a Delta table: stream it with Delta's own source, or give the pipeline's --out"
            )
        # By default Spark silently skips files that are a week older than the newest. Retention may remove a file.
        reader = spark.readStream.options(recursiveFileLookup="true", maxFileAge="36500d", ignoreMissingFiles="true")
        if is_local(root) and is_managed(Path(root)):
            (feed := StreamFeed(Path(root))).open()
            # A checkpoint from before the feed, or from before a move, knows the same files under other paths.
            root, reader = str(feed.root), reader.option("fileNameOnly", "true")
        elif any(f"/{MERGED}" in file for file in files):
            raise InputError(
                f"{path} is a copy of a table that a pipeline compacts, so a stream would repeat events: give the "
                "pipeline's --out as a directory"
            )
        return cls(_undated(reader.schema(_FILE_DDL).parquet(pattern_of(root))), table.catalog, table.settle_us)

    @classmethod
    def of_places(
        cls, spark: SparkSession, places: Sequence[str], options: AnalysisOptions, survey: RunningSurvey | None = None
    ) -> Self:
        """Open these places of silver as one table. ``survey``: that of a report of the same places."""
        is_here = all(is_local(place) and os.path.isdir(place) for place in places)
        files = silver_files(places) if is_here else _files_behind(spark, places)
        snapshots = {} if is_here or not _are_delta(files) else {place: delta_files(place) for place in places}
        files = [file for each in snapshots.values() for file in each] if snapshots else files
        catalog = catalog_of(LocalEngine() if is_here else SparkEngine(spark, snapshots), places, options, survey)
        return cls(_read(spark, files), catalog, round(options.settle_s * 1e6))

    @cached_property
    def rows(self) -> DataFrame:
        """Each event once, with ``at``, its corrected time in µs."""
        rows = self.stored.where(F.col("part").isin(*PARTS))
        if self.catalog.copied_files:
            rows = rows.where(~F.col("source_id").isin(*self.catalog.copied_files))
        if not self.catalog.clocks:
            return rows.withColumn("at", F.col("t"))
        pieces = self.small(self.catalog.clocks, CLOCKS_DDL, "clock_")
        run, seq = F.col("run"), F.coalesce("seq", F.lit(0))
        has_begun, has_ended = (
            (run > F.col(f"{edge}run")) | ((run == F.col(f"{edge}run")) & (seq >= F.col(f"{edge}seq")))
            for edge in ("clock_", "clock_end_")
        )
        rows = rows.join(pieces, (F.col("node_id") == F.col("clock_node_id")) & has_begun & ~has_ended, "left")
        ahead = F.col("clock_ahead_us") + F.expr("CAST(rint(clock_drift * (t - clock_at_us)) AS BIGINT)")
        return rows.withColumn("at", F.col("t") - F.coalesce(ahead, F.lit(0))).drop(*pieces.columns)

    def of_kinds(self, *kinds: str) -> DataFrame:
        """Return `rows` of these kinds. Only the files of their parts are read."""
        parts = [part for part, its in PARTS.items() if set(its) & set(kinds)]
        return self.rows.where(F.col("part").isin(*parts) & is_kind(*kinds))

    def small(self, rows: Rows, ddl: str, prefix: str = "") -> DataFrame:
        """Return rows of the catalog as a DataFrame to broadcast, with ``prefix`` before the name of each column.

        They travel as JSON, which needs neither Arrow nor a Python worker, and is the same in every version of Spark.
        """
        fields = [prefix + field for field in ddl.split(", ")]
        names = [field.split()[0] for field in fields]
        text = json.dumps([dict(zip(names, row, strict=True)) for row in rows])
        parsed = F.from_json(F.lit(text), f"ARRAY<STRUCT<{', '.join(fields)}>>")
        return F.broadcast(self.stored.sparkSession.range(0, 1, 1, 1).select(F.inline(parsed)))

    @cached_property
    def _nodes(self) -> DataFrame:
        return self.small(self.catalog.nodes, NODES_DDL, "known_")

    def named(self, rows: DataFrame, role: str) -> DataFrame:
        """Add ``<role>_name`` for the key ``<role>_id``, and the peer id ``<role>`` if the rows lack it."""
        found = rows.join(self._nodes, F.col(f"{role}_id") == F.col("known_node_id"), "left")
        if role not in rows.columns:
            found = found.withColumn(role, F.col("known_node"))
        return found.withColumn(f"{role}_name", F.coalesce("known_node_name", role)).drop(*self._nodes.columns)

    def realm_name(self, realm: Column) -> Column:
        """Return the name of the realm with this id, or the id if no node wrote its name."""
        if not self.catalog.realms:
            return realm
        names = F.create_map(*(F.lit(text) for pair in self.catalog.realms.items() for text in pair))
        return F.coalesce(F.try_element_at(names, realm), realm)


def is_kind(*kinds: str) -> Column:
    """Match these kinds by their number, which silver of all releases has."""
    return F.col("k").isin(*(KIND_CODES[kind] for kind in kinds))


def date_at(us: Column) -> Column:
    """Return the UTC date of a time in µs, whatever the session's time zone."""
    return F.date_from_unix_date(F.floor(us / DAY_US).cast("int"))


def _read(spark: SparkSession, files: Sequence[str]) -> DataFrame:
    """Read the places of these files. Spark's discovery of partitions fails on a mix of both layouts."""
    locations = [location_of(file) for file in files]
    undated = {at.place for at in locations if not at.date}
    dated: dict[str, list[str]] = {}
    for place in sorted({at.place for at in locations} - undated):
        listed = [file for file in files if file.startswith(place)] if _are_delta(files) else [place]
        dated.setdefault(_parent(place), []).extend(map(pattern_of, listed))
    frames = [
        spark.read.schema(f"{_FILE_DDL}, `part` STRING, `date` DATE")
        .option("basePath", f"file:{parent}" if is_local(parent) else parent)
        .parquet(*places)
        .drop("batch")
        for parent, places in dated.items()
    ]
    if undated or not frames:
        reader = spark.read.schema(_FILE_DDL).option("recursiveFileLookup", "true")
        frames.append(_undated(reader.parquet(*map(pattern_of, sorted(undated)))))
    return reduce(lambda one, other: one.unionByName(other), frames)


def _undated(rows: DataFrame) -> DataFrame:
    """Compute the columns that partition directories give, and ``kind``, which silver of 0.2.0 leaves null."""
    kinds = F.array(*map(F.lit, KIND_CODES))
    part = F.regexp_extract("_metadata.file_path", r"/part=(\w+)/(date=[^/]*/)?[^/]*$", 1)
    return rows.withColumns({"part": part, "date": date_at(F.col("t")), "kind": F.get(kinds, F.col("k").cast("int"))})


def _are_delta(files: Sequence[str]) -> bool:
    return any(file.endswith(DELTA_SUFFIX) for file in files)


def _parent(place: str) -> str:
    """Return the table of a batch; any other place is its own."""
    return re.sub(r"/batch=[^/]*$", "", place.rstrip("/"))


def _files_behind(spark: SparkSession, urls: Sequence[str]) -> list[str]:
    reader = spark.read.format("binaryFile").options(pathGlobFilter="*.parquet", recursiveFileLookup="true")
    paths = [row["path"] for row in reader.load([*map(pattern_of, urls)]).select("path").collect()]
    return [re.sub(r"^(\w+):/(?!/)", r"\1:///", path) for path in paths if re.search(r"/part=\w+/", path)]


def places_behind(spark: SparkSession, url: str) -> list[str]:
    """Return the places of silver below a URL; of a follower's directory, only its batches."""
    files = _files_behind(spark, [url])
    files = [file for file in files if not file.endswith(DELTA_SUFFIX)] or files
    places = sorted({location_of(file).place.rstrip("/") for file in files})
    return [place for place in places if re.search(r"/silver/batch=[^/]*$", place)] or places
