"""The part of the first pass that reads restated state and heartbeats (docs/spec/trace.md)."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dep2p.spark_analytics.ingest.keys import keys_of
from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.kernels.partials import Tables, among, grouped, lowest, mixed, numbers, where, with_columns
from dep2p.spark_analytics.kernels.scope import of_kinds
from dep2p.spark_analytics.kernels.stages import SilverSplit
from dep2p.traces.schema import IDLE, RESTATED, STALLED

STALLS_MAX = 64
"""The longest stalls of one node that are kept."""
_CHANGE = "t node_id run seq k peer_id topic_id realm_id"


def is_restated(rows: pa.Table) -> np.ndarray:
    """Mark the events that repeat earlier ones."""
    return among(rows, "reason", [RESTATED])


def survey_restated(split: SilverSplit, node: pa.Table, mesh: pa.Table, app: pa.Table, stretches: pa.Table) -> Tables:
    """Return ``restated``, ``readers``, ``workers``, ``history_readers``, ``heartbeats`` and ``stalls``.

    ``restated`` has the ``depths`` event that opens each needed restatement, and the ``add_peer``, ``join`` and
    ``graft`` changes that it stands for. ``readers`` has the starts and ends of subscriptions as ``join`` and
    ``leave``, with their consumers as peers. ``workers`` has the ``group`` of those that are in one.
    """
    depths = of_kinds(node, "depths")
    beats = where(depths, among(depths, "reason", [IDLE, STALLED, RESTATED]))
    stalls = where(beats, among(beats, "reason", [STALLED]))
    stalls = with_columns(stalls, rank=-numbers(stalls, "duration_us")).select("rank node_id run seq t".split())
    idle_seq = np.where(among(beats, "reason", [IDLE]), numbers(beats, "seq"), -1)
    openers = where(beats, is_restated(beats))
    moments = _moments(openers)
    repeats = np.setdiff1d(moments, moments[_is_needed(openers, stretches)])

    def needed(rows: pa.Table) -> pa.Table:
        rows = where(rows, is_restated(rows))
        return rows.filter(~np.isin(_moments(rows), repeats))

    has_meshes = len(needed(of_kinds(node, "mesh"))) > 0
    meshes = (split if has_meshes else split.emptied()).read("node", f"{_CHANGE} reason peers")
    meshes = needed(of_kinds(meshes, "mesh"))
    lists = meshes["peers"].combine_chunks()
    grafts = with_columns(meshes.take(pc.list_parent_indices(lists)), peer_id=keys_of(lists.flatten()).fill_null(0))
    changes = (needed(openers), needed(mesh), _as_kind(meshes, "join"), _as_kind(grafts, "graft"))
    with_readers = split if len(of_kinds(app, "reader")) else split.emptied()
    every_reader = of_kinds(with_readers.read("app", f"{_CHANGE} reason consumer state side name"), "reader")
    readers = _live_readers(every_reader)
    readers = pa.concat_tables([readers.filter(~is_restated(readers)), needed(readers)])
    workers = readers.filter(readers["name"].is_valid())
    workers = with_columns(workers, group=keys_of(workers["name"].combine_chunks()))
    return {
        "workers": grouped(workers, "node_id run peer_id group"),
        "readers": grouped(with_columns(readers, is_restated=is_restated(readers)), f"{_CHANGE} is_restated"),
        "history_readers": grouped(where(every_reader, among(every_reader, "side", ["history"])), "topic_id realm_id"),
        "restated": grouped(pa.concat_tables(rows.select(_CHANGE.split()) for rows in changes), _CHANGE),
        "heartbeats": grouped(beats, "node_id run", idle_seq=("max", idle_seq)),
        "stalls": lowest(stalls, STALLS_MAX, per="node_id"),
    }


def _live_readers(rows: pa.Table) -> pa.Table:
    """No live message is due at a reader of history. The broker's own subscriptions stand for its MQTT clients."""
    rows = where(rows, among(rows, "state", ["open", "closed"]) & ~among(rows, "side", ["history", "retained", "mqtt"]))
    kinds = np.where(among(rows, "state", ["open"]), KIND_CODES["join"], KIND_CODES["leave"]).astype(np.int8)
    return with_columns(rows, k=kinds, peer_id=keys_of(rows["consumer"].combine_chunks()).fill_null(0))


def _as_kind(rows: pa.Table, kind: str) -> pa.Table:
    return with_columns(rows, k=np.full(len(rows), KIND_CODES[kind], dtype=np.int8))


def _moments(rows: pa.Table) -> np.ndarray:
    """Return a key that all events of one restatement share."""
    return mixed(*(numbers(rows, name) for name in ("node_id", "run", "t")))


def _is_needed(openers: pa.Table, stretches: pa.Table) -> np.ndarray:
    """Mark the restatements that do not follow an earlier one, or the run's start, without a hole."""
    needed = np.zeros(len(openers), dtype=bool)
    runs, of_stretches = (mixed(numbers(rows, "node_id"), numbers(rows, "run")) for rows in (openers, stretches))
    seq, first, last = numbers(openers, "seq"), numbers(stretches, "first_seq"), numbers(stretches, "last_seq")
    for run in np.unique(runs):
        begins = np.setdiff1d(first[of_stretches == run], np.append(0, last[of_stretches == run] + 1))
        rows = np.flatnonzero(runs == run)
        rows = rows[np.argsort(seq[rows])]
        following = np.searchsorted(seq[rows], begins)
        needed[rows[following[following < len(rows)]]] = True
    return needed
