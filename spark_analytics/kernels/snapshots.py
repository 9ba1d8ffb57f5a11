"""Snapshots of scores, depths, round trips and meshes, and what nodes say about their traces."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dep2p.spark_analytics.ingest.keys import keys_of
from dep2p.spark_analytics.kernels.backlogs import newest_backlogs
from dep2p.spark_analytics.kernels.partials import (
    COUNT,
    Tables,
    among,
    bucket_of,
    grouped,
    lowest,
    mixed,
    numbers,
    only,
    where,
    with_columns,
)
from dep2p.spark_analytics.kernels.restated import is_restated
from dep2p.spark_analytics.kernels.scope import PassScope, is_kind, of_kinds
from dep2p.spark_analytics.kernels.stages import SilverSplit
from dep2p.spark_analytics.kernels.traffic import with_reason
from dep2p.traces.schema import ROUTER

MESHES_MAX = 64
"""Snapshots of one node's meshes that are compared with its events."""
_SCORE_MAX = 1e9
_RTT_US_MAX = 3_600_000_000
_TRIPS_OF_A_READING = 6
"""Four exchanges, and the opening of their stream."""
_LATE_US = 1_000_000
FAR_US = 250_000
"""A round trip of this length may be that of a slow link."""
_DEPTH_MAX = 1 << 48


def map_snapshots(split: SilverSplit, scope: PassScope) -> Tables:
    """Aggregate the part ``node``, and addresses. Scores are in thousandths, so that their sums are exact."""
    rows = scope.read(split, "node", "reason count peers scores depths rtts sample error_us duration_us name")
    listed = of_kinds(rows, "depths")
    scores, rtts, depths = (scope.selected(_items(rows, name)) for name in ("scores", "rtts", "depths"))
    scores = scores.filter(np.abs(numbers(scores, "score")) <= _SCORE_MAX)
    milli = np.rint(numbers(scores, "score") * 1000).astype(np.int64)
    scores = with_columns(scores, milli=milli, level=np.sign(milli) * bucket_of(np.abs(milli)))
    rtts = _up_to(rtts, "rtt_us", _RTT_US_MAX)
    rtts = with_columns(rtts, rtt_us=bucket_of(numbers(rtts, "rtt_us")))
    depths = _up_to(_up_to(depths, "items", _DEPTH_MAX), "bytes", _DEPTH_MAX)
    starts = rows.filter(is_kind(rows, "node_start") | (is_kind(rows, "depths") & is_restated(rows)))
    added = scope.read(split, "mesh", "address").drop_null()
    if scope.window:  # a connection from before a selected time may last into it
        added = with_columns(added, t=np.maximum(numbers(added, "t"), scope.window[0]))
    return {
        "addresses": grouped(scope.selected(added), "address node_id peer_id"),
        "score_levels": grouped(scores, "bucket level", readings=COUNT),
        "link_scores": grouped(scores, "peer node_id", readings=COUNT, milli=("sum", "milli"), lowest=("min", "score")),
        "round_trips": grouped(rtts, "peer rtt_us", readings=COUNT),
        **_probes(scope.in_minutes(scope.selected(of_kinds(rows, "clock")))),
        "depths": grouped(
            scope.in_minutes(depths),
            "node_id name bucket minute",
            items=("max", "items"),
            bytes=("max", "bytes"),
            last_t=("max", "t"),
        ),
        "last_snapshots": grouped(
            scope.selected(where(listed, listed["reason"].is_null().to_numpy())), "node_id", last_t=("max", "t")
        ),
        "routers": grouped(
            where(listed, among(listed, "reason", [ROUTER])).select(["name", "node_id"]).drop_null(), "name node_id"
        ),
        "backlogs": newest_backlogs(split, scope, rows),
        "mesh_snapshots": _meshes(scope.selected(of_kinds(rows, "mesh"))),
        "samples": grouped(with_columns(starts, share=starts["sample"].fill_null(1.0)), "share node_id"),
        "lost_events": grouped(with_reason(of_kinds(rows, "dropped")), "node_id reason", lost=("sum", "count")),
    }


def _probes(rows: pa.Table) -> Tables:
    """Count the clock readings of each pair, and by step those that may be slow.

    A reading is ``late`` if it took far longer than its quickest round trip explains.
    """
    rows = rows.filter(rows["duration_us"].is_valid())
    trip_us = 2 * numbers(rows, "error_us")
    extra_us = numbers(rows, "duration_us") - _TRIPS_OF_A_READING * trip_us
    is_late = extra_us >= _LATE_US
    late_t = only(is_late, rows["t"])
    rows = with_columns(rows, is_late=is_late, extra_us=extra_us, trip_us=trip_us)
    return {
        "link_readings": grouped(
            rows,
            "node_id peer_id",
            readings=COUNT,
            late=("sum", is_late),
            longest_us=("max", extra_us),
            first_t=("min", late_t),
            last_t=("max", late_t),
            trip_min_us=("min", trip_us),
            trip_max_us=("max", trip_us),
        ),
        "slow_readings": grouped(
            where(rows, is_late | (trip_us >= FAR_US)),
            "node_id peer_id is_late bucket minute",
            late=COUNT,
            longest_us=("max", "extra_us"),
            trip_us=("max", "trip_us"),
            first_t=("min", "t"),
            last_t=("max", "t"),
        ),
    }


def _up_to(rows: pa.Table, name: str, high: int) -> pa.Table:
    values = numbers(rows, name)
    return rows.filter((values >= 0) & (values <= high))


def _items(rows: pa.Table, kind: str) -> pa.Table:
    """Return a row for each whole item in the lists of the snapshots of a kind."""
    rows = of_kinds(rows, kind)
    lists = rows[kind].combine_chunks()
    fields = {
        field.name: column for field, column in zip(lists.type.value_type, lists.flatten().flatten(), strict=True)
    }
    if "peer" in fields:
        fields["peer_id"] = keys_of(fields["peer"])
    else:
        fields["bytes"] = fields["bytes"].fill_null(0)
    return with_columns(
        rows.select(["node_id", "peer_id", "t"]).take(pc.list_parent_indices(lists)), **fields
    ).drop_null()


def _meshes(rows: pa.Table) -> pa.Table:
    """A sample of snapshots, each with the XOR of the keys of its peers as its ``digest``, and their `peer_bits`."""
    rows = rows.filter(rows["peers"].is_valid())
    lists = rows["peers"].combine_chunks()
    digest, bits = np.zeros((2, len(rows)), dtype=np.int64)
    row, peers = pc.list_parent_indices(lists).to_numpy(), keys_of(lists.flatten()).fill_null(0).to_numpy()
    np.bitwise_xor.at(digest, row, peers)
    np.bitwise_or.at(bits, row, peer_bits(peers))
    found = with_columns(rows, hash=mixed(numbers(rows, "t"), numbers(rows, "topic_id")), digest=digest, bits=bits)
    return lowest(found.select(["hash", "node_id", "topic_id", "t", "digest", "bits"]), MESHES_MAX, per="node_id")


def peer_bits(keys: np.ndarray) -> np.ndarray:
    """Return the bits of peers in a Bloom filter of 64 bits: a mesh whose filter lacks one does not have the peer."""
    return np.bitwise_or.reduce([1 << (keys >> shift & 63) for shift in (0, 6, 12, 18)])
