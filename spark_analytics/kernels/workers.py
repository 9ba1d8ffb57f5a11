"""The jobs that workers hold, and the batches of jobs."""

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
    where,
    with_columns,
)

CHANNEL = "namespace queue channel broker_id"
"""Two members may each have a queue of the same name."""
SLOWEST_JOBS = 3
HUNG_US = 300_000_000
"""No job counts as hung before its worker has held it for so long."""


def map_workers(queued: pa.Table) -> Tables:
    """Return ``late_releases``, ``batches`` and ``batch_jobs``. A broker's peer is the worker."""
    is_late = (numbers(queued, "peer_id") != 0) & (numbers(queued, "duration_us") > HUNG_US)
    released = where(queued, is_late & among(queued, "state", ["released"]))
    since_t = numbers(released, "t") - numbers(released, "duration_us")
    return {
        "late_releases": grouped(
            released, f"{CHANNEL} peer_id bucket", jobs=COUNT, since_t=("min", since_t), last_t=("max", "t")
        ),
        **_batches(where(queued, ~among(queued, "name", [""]))),
    }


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
