"""Joins consecutive trace files of a run in a survey, so that it does not grow with the number of files."""

from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa

from dep2p.spark_analytics.ingest.decode import file_of
from dep2p.spark_analytics.ingest.keys import keys_of
from dep2p.spark_analytics.ingest.screen import T_END_US
from dep2p.spark_analytics.kernels.partials import Tables, among, grouped, merged, mixed, remerged
from dep2p.spark_analytics.metrics.runs import APART_US, sources_of

SOURCES_MAX: Final = 8
"""The files of a run are joined when a survey has more of them."""


def run_keys(rows: pd.DataFrame) -> np.ndarray:
    """Return one number for the ``node_id`` and ``run`` of each row."""
    return mixed(rows["node_id"].to_numpy(), rows["run"].to_numpy())


def merged_surveys(rows_max: int, apart: Sequence[int], surveys: Iterable[Tables]) -> Tables:
    """Merge surveys, and join their files."""
    return with_joined_sources(merged((named for each in surveys for named in each.items()), rows_max), apart)


def with_joined_sources(survey: Tables, apart: Sequence[int]) -> Tables:
    """Give each chain of files the key of its first, except in the runs ``apart``.

    The table ``joined`` (run_key, files) lists the runs with chains. Its sum is the number of files no longer named.
    """
    if not survey or len(survey["stretches"]) <= SOURCES_MAX:
        return survey
    rows = survey["stretches"].to_pandas(use_threads=False).sort_values(["node_id", "run", "first_seq"])
    faulty = keys_of(survey["rejected_lines"]["source"].combine_chunks()).to_pylist()
    files = _chains(sources_of(rows), faulty, apart)
    gone = files[files["source_id"] != files["chain"]]
    if not len(gone):
        return survey
    stretches = pa.Table.from_pandas(_chained(rows, files), survey["stretches"].schema, False, nthreads=1)
    names = survey["names"].filter(~among(survey["names"], "id", gone["source_id"].to_numpy()))
    counts = np.zeros(len(gone), dtype=np.int64)
    counts[0] = _files_in(survey["names"]) - _files_in(names)
    joined = [pa.table({"run_key": run_keys(gone), "files": counts}), *filter(None, [survey.get("joined")])]
    return survey | {
        "stretches": remerged(stretches, survey["stretches"]),
        "names": names,
        "joined": grouped(pa.concat_tables(joined), "run_key", files=("sum", "files")),
    }


def _files_in(names: pa.Table) -> int:
    return len(set(map(file_of, names["name"].to_pylist())))


def _chains(files: pd.DataFrame, faulty: Sequence[int], apart: Sequence[int]) -> pd.DataFrame:
    """Return the files that can be joined, each with its ``chain``.

    A file stays alone unless both its neighbours are here, since the rest of it may be in another split. So does one
    with a fault, and the one after it, which may be the remainder of a file that was cut.
    """
    run = pd.Series(run_keys(files))
    before = files.apply(np.roll, shift=1)
    follows = (run == np.roll(run, 1)) & (files["first_seq"] == before["last_seq"] + 1)
    follows &= ((files["first_t"] - before["last_t"]).abs() < APART_US) & ~before["source_id"].isin(faulty)
    inner = follows & follows.shift(-1, fill_value=False) & ~files["source_id"].duplicated(keep=False)
    inner &= (run.groupby(run).transform("size") > SOURCES_MAX) & ~run.isin([*apart, *run[files["overlaps"]]])
    return files[inner].assign(chain=files["source_id"][inner].groupby((~inner).cumsum()[inner]).transform("first"))


def _chained(rows: pd.DataFrame, files: pd.DataFrame) -> pd.DataFrame:
    """Number the stretches of each chain as those of one file, and rank the pauses between its files."""
    inner = rows.merge(files[["source_id", "chain"]], on="source_id")
    chains = inner.groupby("chain")
    number, pause = chains.cumcount(), inner["first_t"] - np.roll(inner["last_t"], 1)
    inner = inner.assign(
        source_id=inner["chain"],
        number=number,
        rank=inner["rank"].where((inner["number"] > 0) | (number == 0), -pause.abs() - (pause < 0) * T_END_US),
        usual_pause_us=chains["usual_pause_us"].transform("median").astype("int64"),
    )
    return pd.concat([rows[~rows["source_id"].isin(files["source_id"])], inner.drop(columns="chain")])
