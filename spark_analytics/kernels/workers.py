"""What each worker of a queue or a service has done, and the batches of jobs."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dep2p.spark_analytics.ingest.keys import keys_of
from dep2p.spark_analytics.kernels.partials import (
    COUNT,
    Tables,
    among,
    grouped,
    lowest,
    mixed,
    numbers,
    only,
    where,
    with_columns,
)

CHANNEL = "namespace queue channel"
LOG_UNIT = 1_000
"""Logarithms are stored in thousandths, so that their sums are exact."""
SLOWEST_JOBS = 3
_FAILURES = ("requeued", "timed_out", "rejected")
HUNG_US = 300_000_000
"""No job counts as hung before its worker has held it for so long."""
_FLOOR_US = 1_000
"""Shorter jobs count as this long: their results come in batches, which hide their times."""


def map_workers(queued: pa.Table, requests: pa.Table) -> Tables:
    """Return ``worker_steps``, ``late_releases``, ``batches`` and ``batch_jobs``. A broker's peer is the worker."""
    jobs = where(queued, (numbers(queued, "peer_id") != 0) & among(queued, "state", ["finished", *_FAILURES]))
    is_own = pc.starts_with(requests["name"], "$dep2p/").to_numpy()
    calls = where(requests, among(requests, "side", ["in"]) & ~is_own)
    steps = [
        _steps(
            with_columns(jobs, node_id=jobs["peer_id"], name=pa.repeat("", len(jobs))),
            among(jobs, "state", ["finished"]),
            jobs["service_us"],
        ),
        _steps(calls, among(calls, "outcome", ["ok"]), calls["duration_us"]),
    ]
    is_late = (numbers(queued, "peer_id") != 0) & (numbers(queued, "duration_us") > HUNG_US)
    released = where(queued, is_late & among(queued, "state", ["released"]))
    since_t = numbers(released, "t") - numbers(released, "duration_us")
    return {
        "worker_steps": pa.concat_tables(steps),
        "late_releases": grouped(
            released, f"{CHANNEL} peer_id bucket", jobs=COUNT, since_t=("min", since_t), last_t=("max", "t")
        ),
        **_batches(where(queued, ~among(queued, "name", [""]))),
    }


def _steps(rows: pa.Table, is_done: np.ndarray, service_us: pa.ChunkedArray) -> pa.Table:
    """Sum up by worker and step. ``is_exact`` is false for times that include the wait among prefetched jobs."""
    us = pc.coalesce(service_us, rows["duration_us"]).fill_null(0).to_numpy()
    log = np.rint(np.log(np.maximum(us, _FLOOR_US)) * LOG_UNIT).astype(np.int64) * is_done
    return grouped(
        with_columns(rows, channel=rows["channel"].fill_null(""), is_exact=service_us.is_valid()),
        f"{CHANNEL} name node_id is_exact bucket",
        finished=("sum", is_done),
        failed=("sum", ~is_done),
        log_sum=("sum", log),
        log_squares=("sum", log * log),
        longest_us=("max", us * is_done),
        held_us=("max", numbers(rows, "duration_us") * is_done),
        finished_t=("max", only(is_done, rows["t"])),
        first_failed_t=("min", only(~is_done, rows["t"])),
        failed_t=("max", only(~is_done, rows["t"])),
    )


def _batches(rows: pa.Table) -> Tables:
    is_done = among(rows, "state", ["finished"])
    waited_us = numbers(rows, "duration_us") * among(rows, "state", ["handed_out"])
    rows = with_columns(rows, batch_id=mixed(*(_keys(rows, name) for name in ("namespace", "queue", "name"))))
    done = where(rows, is_done)
    slowest = {
        "rank": -pc.coalesce(done["service_us"], done["duration_us"]).fill_null(0).to_numpy(),
        **{name: numbers(done, name) for name in ("batch_id", "job", "peer_id")},
    }
    return {
        "batches": grouped(
            rows,
            "batch_id namespace queue name",
            jobs=("max", numbers(rows, "count")),
            finished=("sum", is_done),
            first_t=("min", numbers(rows, "t") - waited_us),
            last_t=("max", "t"),
        ),
        "batch_jobs": lowest(pa.table(slowest), SLOWEST_JOBS, per="batch_id"),
    }


def _keys(rows: pa.Table, name: str) -> np.ndarray:
    return keys_of(rows[name].combine_chunks()).fill_null(0).to_numpy()


def held_jobs(rows: pa.Table, messages: pa.Table) -> pa.Table:
    """Count, by worker and by the broker's run, the jobs whose last event is a hand-out.

    ``rows``: the events of whole messages. ``messages``: for each, ``last_t`` of its hand-outs, ``settled_t`` of its
    other events, and the number of hand-outs that are ``open``.
    """
    last_t, settled_t = numbers(messages, "last_t", -1), numbers(messages, "settled_t", -1)
    is_held = (last_t > settled_t) | ((last_t == settled_t) & (numbers(messages, "open") > 0))
    held = where(messages, is_held).select([*CHANNEL.split(), "msg_id", "last_t"])
    rows = where(rows, among(rows, "msg_id", numbers(held, "msg_id")) & among(rows, "state", ["handed_out"]))
    rows = rows.join(held, [*CHANNEL.split(), "msg_id"], join_type="inner", use_threads=False)
    rows = where(rows, (numbers(rows, "t") == numbers(rows, "last_t")) & (numbers(rows, "peer_id") != 0))
    return grouped(rows, f"{CHANNEL} run peer_id", jobs=COUNT, since_t=("min", "t"))
