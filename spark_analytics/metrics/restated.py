"""Restores the peers, subscriptions and meshes of runs whose earlier files are missing, from later files."""

from collections.abc import Iterator
from typing import Final

import pandas as pd

from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.kernels.intervals import points_within
from dep2p.spark_analytics.kernels.partials import mixed
from dep2p.spark_analytics.metrics.runs import columns_of

_RUN: Final = ["node_id", "run"]
_SUBJECT: Final = ["k", "realm_id", "topic_id", "peer_id"]
_ENDED_BY: Final = {
    KIND_CODES[begin]: KIND_CODES[end]
    for begin, end in (("add_peer", "remove_peer"), ("join", "leave"), ("graft", "prune"))
}


def first_restatements(restated: pd.DataFrame, observed: pd.DataFrame) -> pd.DataFrame:
    """Return the first restatement of each span that lacks the run's start. ``span``: its index in ``observed``."""
    spans = observed[~observed["from_start"]]
    of_rows, of_spans = (mixed(*columns_of(each, "node_id run")) for each in (restated, spans))
    row, span = points_within(
        (of_rows, restated["seq"].to_numpy()), (of_spans, *columns_of(spans, "first_seq last_seq"))
    )
    rows = restated.iloc[row].assign(span=spans.index[span]).sort_values("seq", kind="stable")
    openers = rows[rows["k"] == KIND_CODES["depths"]].drop_duplicates("span")
    return rows.merge(openers[["span", "t"]])


def with_known_state(observed: pd.DataFrame, restated: pd.DataFrame) -> pd.DataFrame:
    """Add ``known_t``: from when the node's meshes are known in each span, or -1."""
    restated_t = restated.groupby("span")["t"].min().reindex(observed.index, fill_value=-1)
    return observed.assign(known_t=observed["first_t"].where(observed["from_start"], restated_t))


def with_kept_meshes(changes: pd.DataFrame, observed: pd.DataFrame) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Begin each run that restates nothing with the mesh links that retention has kept; drop those of other runs."""
    firsts = observed.sort_values("first_seq").drop_duplicates(_RUN).reset_index(names="span")
    spans = changes[_RUN].merge(firsts, "left", on=_RUN).set_axis(changes.index)
    is_kept = (changes["k"] == KIND_CODES["graft"]) & (changes["seq"] < spans["first_seq"])
    is_needed = is_kept & (spans["known_t"] < 0)
    known_t = observed["known_t"].mask(observed.index.isin(spans.loc[is_needed, "span"]), observed["first_t"])
    changes = changes.assign(t=changes["t"].mask(is_needed, spans["first_t"]))
    return changes[~is_kept | is_needed], observed.assign(known_t=known_t)


def without_expired(runs: pd.DataFrame, restated: pd.DataFrame) -> pd.DataFrame:
    """Do not count the events before a run's first file as missing, if the run restates what they said."""
    restates = pd.MultiIndex.from_frame(runs[_RUN]).isin(pd.MultiIndex.from_frame(restated[_RUN]))
    inside = runs["last_seq"] + 1 - runs["first_seq"] - runs["events"]
    return runs.assign(missing=inside.where(restates, runs["missing"]))


def restored(changes: pd.DataFrame, restated: pd.DataFrame) -> pd.DataFrame:
    """Add the changes that must have happened in the missing files, with ``is_restated``."""
    stated = restated[restated["k"].isin(list(_ENDED_BY))]
    ended = pd.DataFrame(list(_ended(changes, restated)), columns=[*_RUN, "seq", "t", *_SUBJECT], dtype="int64")
    added = pd.concat([stated.drop(columns="span"), ended]).assign(source_id=0, is_restated=True)
    return pd.concat([changes.assign(is_restated=False), added], ignore_index=True)


def _ended(changes: pd.DataFrame, restated: pd.DataFrame) -> Iterator[tuple[int, ...]]:
    """Yield an end for each link and subscription that was open before a hole, and is not restated after it."""
    begun_by = {end: begin for begin, end in _ENDED_BY.items()}
    of_run = changes.groupby(_RUN).indices if len(restated) else {}
    for run, spans in restated.groupby(_RUN):
        own = changes.iloc[of_run.get(run, [])].sort_values("seq")
        held: set[tuple[int, ...]] = set()
        since = 0
        for _, rows in spans.groupby("span"):
            seq, t = int(rows["seq"].min()), int(rows["t"].min())
            for k, *subject in own.loc[own["seq"].between(since, seq), _SUBJECT].to_numpy().tolist():
                if k in _ENDED_BY:
                    held.add((k, *subject))
                else:
                    held.discard((begun_by[k], *subject))
            stated = {tuple(row) for row in rows[_SUBJECT].to_numpy().tolist() if row[0] in _ENDED_BY}
            yield from ((*run, seq, t, _ENDED_BY[k], *subject) for k, *subject in sorted(held - stated))
            held, since = stated, seq
