"""The second pass over one period of time. What is unfinished at its end is carried into the next period.

A message, a link or a session may have events on both sides of a boundary. The reducer holds their shuffled rows back,
and the next period shuffles them again with its own. The results of all periods then merge to those of one pass.
"""

import numpy as np
import pyarrow as pa

from dep2p.spark_analytics.ingest.dates import DAY_US
from dep2p.spark_analytics.ingest.screen import T_END_US
from dep2p.spark_analytics.kernels.apps import ENDS, JOB_ENDS
from dep2p.spark_analytics.kernels.holds import unfinished_holds
from dep2p.spark_analytics.kernels.measure import reduce_partition
from dep2p.spark_analytics.kernels.partials import (
    Tables,
    among,
    grouped,
    mixed,
    numbers,
    only,
    ranges_of,
    shuffled,
    where,
    with_columns,
)
from dep2p.spark_analytics.kernels.scope import PassScope
from dep2p.spark_analytics.kernels.session_pushes import push_latency
from dep2p.spark_analytics.kernels.skew import Cuts, by_overlap, by_position, time_order

CARRIED = "carried "
"""The start of the names of the tables that a period hands to the next."""
QUIET_US = 300_000_000
"""A message is finished when it has had no event for this long. Routers forget its id after two minutes."""
WAIT_US_MAX = 7 * DAY_US
"""How long after its last event an unacknowledged message, a link or a session is carried."""
HOLD_US_MAX = 31 * DAY_US
"""The same for a publish that a log holds. MQTT messages wait for 30 days."""
KEY_US_MAX = DAY_US
"""The same for an order key, of which an app may make one for each message."""
_PUBSUB = (
    "copy_rows",
    "iwant_rows",
    "idontwant_rows",
    "text_rows",
    "ihave_rows",
    "discard_rows",
    "hold_rows",
    "relay_rows",
    "reject_rows",
)
_ORDERED = {"arrived_rows": WAIT_US_MAX, "keyed_rows": KEY_US_MAX}
_QUEUE_ENDS = ("published", *JOB_ENDS)


def reduce_period(scope: PassScope, end_us: int, rows: Tables) -> Tables:
    """Return the partial results of all that is finished at ``end_us``, and the `CARRIED` rows."""
    timed = [rows[name] for name in _PUBSUB if "t" in rows[name].column_names]
    spreading = np.concatenate([numbers(each, "msg_id")[numbers(each, "t") >= end_us - QUIET_US] for each in timed])
    holds = unfinished_holds(rows["hold_rows"], rows["copy_rows"])
    spreading = np.append(spreading, numbers(holds, "msg_id")[numbers(holds, "t") >= end_us - HOLD_US_MAX])
    spreading = np.append(spreading, _pooled_until_a_return(rows["hold_rows"], scope, end_us))
    keys = rows["key_rows"]
    held = {name: among(rows[name], "msg_id", spreading) for name in _PUBSUB} | {
        "sent_rows": _is_open(rows["sent_rows"], "node_id peer_id", ENDS, end_us),
        "queue_rows": _is_open(rows["queue_rows"], "namespace queue channel", _QUEUE_ENDS, end_us),
        "key_rows": among(keys, "key_id", numbers(keys, "key_id")[numbers(keys, "t") >= end_us - KEY_US_MAX]),
    }
    carried = {name: where(rows[name], mask) for name, mask in held.items()}
    carried["key_rows"] = grouped(carried["key_rows"], " ".join(keys.column_names[:-1]), t=("max", "t"))
    carried |= {name: _extremes(rows[name], end_us - wait_us, end_us) for name, wait_us in _ORDERED.items()}
    carried["push_rows"] = _unreceived(rows["push_rows"], end_us)
    finished = {name: where(rows[name], ~mask) for name, mask in held.items()}
    # What is not carried waits no longer, so the beginnings of its holds do not count.
    ended = finished["hold_rows"]
    finished["hold_rows"] = with_columns(ended, held=np.minimum(numbers(ended, "held"), 0))
    found = reduce_partition(scope, rows | finished)
    return found | {CARRIED + name: table.replace_schema_metadata() for name, table in carried.items()}


def resumed(stored: Tables, cuts: Cuts) -> Tables:
    """Turn the `CARRIED` tables of a period into input of the next one's reducers."""
    found: Tables = {}
    for name, rows in _carried(stored).items():
        if name in _ORDERED:  # these rows have been counted, and only show what came earlier
            rows = by_position(rows, cuts)
            found[name] = shuffled(with_columns(rows, is_own=np.zeros(len(rows), dtype=bool)), "range_id")
        elif name == "push_rows":  # the pushes that match among these rows would be counted a second time
            rows = grouped(rows, " ".join(rows.column_names))
            again = push_latency(by_overlap(rows, {}))
            found[name] = by_overlap(rows, cuts)
            found["push_latency"] = grouped(
                again, "from_id to_id latency_us", pushes=("sum", -numbers(again, "pushes"))
            )
        else:
            found[name] = shuffled(rows, "key_id" if name == "key_rows" else "msg_id")
    return found


def carried_digest(stored: Tables) -> list[int]:
    """Identify the `CARRIED` rows. Their times are left out, because each new fit of the clocks moves them a little."""
    found: list[int] = []
    for name, rows in sorted(_carried(stored).items()):
        if name in _ORDERED:
            rows = grouped(rows, "series", position=("max", "position"))
        ids = [column for column in rows.column_names if column.endswith("_id") or column in ("series", "position")]
        found.append(int(mixed(*(numbers(rows, column) for column in ids)).sum()))
    return found


def carried_since(stored: Tables, end_us: int) -> int:
    """Return the time of the oldest publish that is carried."""
    return int(numbers(stored[CARRIED + "copy_rows"], "t").min(initial=end_us))


def _carried(stored: Tables) -> Tables:
    return {name.removeprefix(CARRIED): rows for name, rows in stored.items() if name.startswith(CARRIED)}


def _pooled_until_a_return(holds: pa.Table, scope: PassScope, end_us: int) -> np.ndarray:
    """Return the ids of the messages that were pooled during an outage from which a member returns in a later period.

    They are due at that member, which has no hold of its own yet. A member that stays off keeps none carried.
    """
    _, _, since, until = scope.outages
    since_us = since[(end_us - QUIET_US <= until) & (until < T_END_US)].min(initial=T_END_US)
    is_carried = numbers(holds, "pooled") & (numbers(holds, "t") >= max(since_us, end_us - HOLD_US_MAX))
    return numbers(holds, "msg_id")[is_carried]


def _is_open(rows: pa.Table, receiver: str, ends: tuple[str, ...], end_us: int) -> np.ndarray:
    """Mark the rows of the messages that had an event lately, or that have not ended for some receiver."""
    ended_t = only(among(rows, "state", ends), rows["t"])
    each = grouped(rows, f"msg_id {receiver}", t=("max", "t"), ended_t=("max", ended_t))
    t = numbers(each, "t")
    wait_us = np.where(numbers(each, "ended_t") < t - QUIET_US, WAIT_US_MAX, QUIET_US)
    return among(rows, "msg_id", numbers(each, "msg_id")[t >= end_us - wait_us])


def _extremes(rows: pa.Table, since_us: int, end_us: int) -> pa.Table:
    """The recent positions of each series, and since a time its lowest and two highest: one may be an outlier."""
    rows = rows.drop_columns(["range_id", "is_own"]).filter(numbers(rows, "t") >= since_us)
    rows = rows.sort_by([(name, "ascending") for name in ("series", "position", "t")])
    rows = rows.filter(np.diff(mixed(numbers(rows, "series"), numbers(rows, "position")), prepend=0) != 0)
    series, at = numbers(rows, "series"), np.arange(len(rows))
    is_extreme = (at == np.searchsorted(series, series)) | (at + 2 >= np.searchsorted(series, series, "right"))
    return rows.filter(is_extreme | (numbers(rows, "t") >= end_us - QUIET_US))


def _unreceived(rows: pa.Table, end_us: int) -> pa.Table:
    """The recent events of each session, the pushes that its client has yet to receive, and their epochs."""
    rows = rows.take(time_order(rows, numbers(rows, "range_id")))
    t, position, received, count = (numbers(rows, name) for name in ("t", "position", "received", "count"))
    keep, has_epoch = t >= end_us - QUIET_US, rows["epoch"].is_valid().to_numpy()
    for span in ranges_of(numbers(rows, "range_id")):
        if t[span.stop - 1] < end_us - WAIT_US_MAX:
            continue
        at = np.arange(span.start, span.stop)
        client, server = at[received[at]], at[~received[at]]
        if len(client):  # else it has no trace, and no receipt will come
            keep[server] |= (count[server] > 0) & (position[server] > position[client[-1]])
            keep[server] &= t[server] >= end_us - WAIT_US_MAX
        for side in (client, server):
            keep[side[-1:]] = True
            epochs = side[has_epoch[side]]
            before = np.searchsorted(epochs, side[keep[side]], "right") - 1
            keep[epochs[before[before >= 0]]] = True
    return rows.drop_columns(["range_id", "is_own", "low", "high"]).filter(keep)
