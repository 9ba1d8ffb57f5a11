"""The last step of a message: the subscriptions that dropped it, and what programs did with the one asked for."""

import numpy as np
import pyarrow as pa

from dep2p.spark_analytics.ingest.keys import keys_of
from dep2p.spark_analytics.kernels.due import discards_of
from dep2p.spark_analytics.kernels.holds import map_holds
from dep2p.spark_analytics.kernels.partials import (
    COUNT,
    Tables,
    among,
    grouped,
    lowest,
    mixed,
    numbers,
    shuffled,
    where,
    with_columns,
)
from dep2p.spark_analytics.kernels.restated import is_restated
from dep2p.spark_analytics.kernels.scope import PassScope, is_kind
from dep2p.spark_analytics.kernels.stages import SilverSplit
from dep2p.spark_analytics.kernels.traffic import STORY_EVENTS_MAX, with_reason

BUFFER_FULL = "buffer full"
_NUMBERS = ("attempt", "position", "partition")
_TEXTS = ("msg", "state", "reason", "consumer", "name", "queue", "channel", "side")


def map_readers(split: SilverSplit, scope: PassScope) -> Tables:
    """Count the messages that readers dropped or publishers gave up, and shuffle them by message."""
    rows = scope.read(split, "app", "msg_id reason consumer state")
    lost = where(rows, is_kind(rows, "discard"))
    fates = discards_of(lambda reason: among(lost, "reason", [reason]), numbers(lost, "peer_id") != 0)
    dropped = with_reason(where(lost, fates.is_dropped))
    counted = scope.selected(with_columns(dropped, consumer=dropped["consumer"].fill_null("")))
    node = np.where(fates.is_given_up, numbers(lost, "peer_id"), numbers(lost, "node_id"))
    losses = pa.table({"msg_id": lost["msg_id"], "node_id": node, **fates._asdict()})
    gaps = scope.selected(where(rows, is_kind(rows, "reader") & among(rows, "state", ["gap"])).drop_null())
    pooled = where(rows, is_kind(rows, "hold") & among(rows, "state", ["pooled"]) & scope.within(numbers(rows, "t")))
    return {
        "history_gaps": grouped(
            gaps, "node_id topic_id consumer reason", gaps=COUNT, first_t=("min", "t"), last_t=("max", "t")
        ),
        "discards": grouped(
            counted, "node_id topic_id consumer reason", messages=COUNT, first_t=("min", "t"), last_t=("max", "t")
        ),
        "discard_rows": shuffled(where(losses, fates.is_dropped | fates.is_given_up), "msg_id"),
        **map_holds(rows),
        "pooled": grouped(scope.in_minutes(pooled), "topic_id bucket minute", messages=COUNT, last_t=("max", "t")),
        "app_story": _story(split, scope),
    }


def _story(split: SilverSplit, scope: PassScope) -> pa.Table:
    """The events of apps about the wanted message; for a publish, the starts and ends of all subscriptions, too."""
    wanted, names = scope.message, " ".join(("msg_id", *_NUMBERS, *_TEXTS))
    rows = scope.read(split if wanted else split.emptied(), "app", f"{names} run seq realm_id")
    if wanted is None:
        keep = np.zeros(0, dtype=bool)
    elif wanted.kind:
        kinds = ("queue", "hold") if wanted.kind == "queue" else (wanted.kind,)
        keep = is_kind(rows, *kinds) & (numbers(rows, "position", -1) == wanted.position)
        keep &= numbers(rows, "partition") == wanted.partition
    else:
        keep = (numbers(rows, "msg_id") == wanted.key) | is_kind(rows, "reader")
    rows = where(rows, keep)
    found = {name: rows[name] for name in ("t", "seq", "run", "k", "node_id", "peer_id", "topic_id", "realm_id")}
    found |= {name: rows[name].fill_null(0) for name in _NUMBERS} | {name: rows[name].fill_null("") for name in _TEXTS}
    return lowest(_without_repeats(pa.table(found)), STORY_EVENTS_MAX)


def _without_repeats(rows: pa.Table) -> pa.Table:
    """Keep a restated subscription only if it is the first event of its reader: each file would add a row."""
    if not len(rows):
        return rows
    rows = rows.sort_by("seq")
    consumers = keys_of(rows["consumer"].combine_chunks()).to_numpy()
    readers = mixed(consumers, *(numbers(rows, name) for name in ("k", "node_id", "run", "realm_id", "topic_id")))
    keep = ~is_restated(rows)
    keep[np.unique(readers, return_index=True)[1]] = True
    return rows.filter(keep)
