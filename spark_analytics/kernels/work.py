"""The table ``work``: requests, streams, files, sends, jobs and handled publishes in one form.

A row counts what the member ``peer_id`` did for ``node_id``, of one ``kind`` and ``name``, in one step of time, and
with one ``outcome``. A job's ``node_id`` is its broker, and a publish has a ``topic_id`` instead of a name. ``side``
says whose trace has it: ``out`` that of the caller, sender or broker, and ``in`` that of the server.
"""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dep2p.spark_analytics.kernels.partials import COUNT, among, grouped, numbers, where, with_columns
from dep2p.spark_analytics.kernels.scope import PassScope
from dep2p.traces.schema import DECLINED, UNSERVED

OK = "ok"
LOG_UNIT = 1_000
"""Logarithms are stored in thousandths, so that their sums are exact."""
_FLOOR_US = 1_000
"""Shorter work counts as this long: results come in batches, which hide their times."""
_OWN = "$dep2p/"
_FILES = "dep2p.file"
"""The stream of `send_file`, unless its caller gives a name."""
_JOB_ENDS = ("finished", "requeued", "timed_out", "rejected", "expired")


def of_calls(requests: pa.Table, streams: pa.Table, notifies: pa.Table, scope: PassScope) -> list[pa.Table]:
    """Return the work in these events. A cancelled or declined call is none, nor is one of dep2p itself."""
    # Before 0.17.0, a stream has no outcome. Its reset may be its caller's own, or a part of `stream_any`'s search.
    outcome = pc.if_else(among(streams, "state", ["closed"]), OK, "cancelled")
    ended = with_columns(
        streams,
        outcome=pc.if_else(among(streams, "outcome", [""]), outcome, streams["outcome"]),
        size=numbers(streams, "bytes_in") + numbers(streams, "bytes_out"),
    )
    ended = where(ended, ~among(streams, "state", ["open"]))
    is_file = among(ended, "name", [_FILES])
    kinds = {
        "request": with_columns(requests, size=numbers(requests, "size")),
        "stream": where(ended, ~is_file),
        "file": where(ended, is_file),
        "notify": where(notifies, among(notifies, "side", ["in"])),
    }
    return [_of_calls(kind, rows, scope) for kind, rows in kinds.items() if len(rows)]


def _of_calls(kind: str, rows: pa.Table, scope: PassScope) -> pa.Table:
    rows = where(
        rows, ~among(rows, "outcome", ["cancelled", DECLINED]) & ~pc.starts_with(rows["name"], _OWN).to_numpy()
    )
    is_in, node, peer = among(rows, "side", ["in"]), numbers(rows, "node_id"), numbers(rows, "peer_id")
    peer = np.where(among(rows, "outcome", [UNSERVED]), 0, peer)
    ends = {"node_id": np.where(is_in, peer, node), "peer_id": np.where(is_in, node, peer)}
    return _summed(kind, with_columns(rows, **ends, us=rows["duration_us"], channel=_same("", rows)), scope)


def of_jobs(queued: pa.Table, scope: PassScope) -> pa.Table:
    """Return each attempt at a job, and each expiry. ``is_exact`` is false for times that include a prefetch."""
    rows = where(queued, among(queued, "state", _JOB_ENDS))
    rows = with_columns(
        rows,
        outcome=pc.if_else(among(rows, "state", ["finished"]), OK, rows["state"]),
        us=pc.coalesce(rows["service_us"], rows["duration_us"]),
        is_exact=rows["service_us"].is_valid(),
        channel=rows["channel"].fill_null(""),
        name=_same("", rows),
        side=_same("out", rows),
    )
    return _summed("job", rows, scope)


def of_deliveries(each: pa.Table, scope: PassScope) -> list[pa.Table]:
    """Return the reliable messages that were handled, or have failed there. ``each`` has a row for each message.

    The time is that from the last sending, so it includes the wait behind other messages, and no absence.
    """
    t = pc.coalesce(each["acknowledged"], each["failed"])
    rows = with_columns(each, t=t, name=each["name"].fill_null(""), us=pc.subtract(t, each["last_sending"]))
    rows = where(rows, t.is_valid().to_numpy() & ~pc.starts_with(rows["name"], _OWN).to_numpy())
    rows = with_columns(
        rows,
        **{name: _same("", rows) for name in ("namespace", "queue", "channel")},
        outcome=pc.if_else(rows["acknowledged"].is_valid(), OK, "handler_failed"),
        side=_same("out", rows),
        duration_us=rows["us"],
        size=np.zeros(len(rows), dtype=np.int64),
    )
    is_publish = numbers(rows, "topic_id") != 0
    return [_summed(kind, where(rows, mask), scope) for kind, mask in (("publish", is_publish), ("send", ~is_publish))]


def _same(text: str, rows: pa.Table) -> pa.Array:
    return pa.repeat(text, len(rows))


def _summed(kind: str, rows: pa.Table, scope: PassScope) -> pa.Table:
    """``us``: the time of the work; ``duration_us``: that with its wait."""
    if "is_exact" not in rows.column_names:
        rows = with_columns(rows, is_exact=np.zeros(len(rows), dtype=bool))
    us, held_us = (np.maximum(numbers(rows, name), 0) for name in ("us", "duration_us"))
    log = np.rint(np.log(np.maximum(us, _FLOOR_US)) * LOG_UNIT).astype(np.int64)
    return grouped(
        scope.in_minutes(with_columns(rows, kind=_same(kind, rows))),
        "kind namespace queue channel name topic_id peer_id node_id side is_exact outcome bucket minute",
        calls=COUNT,
        bytes=("sum", "size"),
        log_sum=("sum", log),
        log_squares=("sum", log * log),
        longest_us=("max", us),
        waited_us=("sum", np.maximum(held_us - us, 0)),
        held_us=("max", held_us),
        first_t=("min", "t"),
        last_t=("max", "t"),
    )
