"""Reliable publishes that are still in a log. Such a message is on its way, and not missing."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dep2p.spark_analytics.ingest.keys import keys_of
from dep2p.spark_analytics.kernels.partials import Tables, among, grouped, mixed, numbers, shuffled, sums, where
from dep2p.spark_analytics.kernels.scope import is_kind, of_kinds
from dep2p.traces.schema import FORWARDED_BY

FAILED_HOLDS = ("failed", "expired")
NEUTRAL_HOLDS = ("captured", "shared", "relayed", "pooled")
"""The states that neither begin nor end a hold."""


def map_holds(events: pa.Table) -> Tables:
    """Shuffle the events of the kind ``hold`` by message. ``held``: 1 begins a hold, -1 ends it, 0 does neither."""
    is_hold, is_relay = is_kind(events, "hold"), among(events, "state", ["relayed"])
    rows = where(events, is_hold & ~is_relay)
    columns = {name: rows[name] for name in ("msg_id", "node_id", "peer_id", "t")}
    columns["held"] = np.select([among(rows, "state", each) for each in (["held"], NEUTRAL_HOLDS)], [1, 0], -1)
    columns["left_to_repair"] = among(rows, "state", ["left_to_repair"])
    columns["pooled"] = among(rows, "state", ["pooled"])
    columns["captured"] = among(rows, "state", ["captured"])
    columns["expired"] = among(rows, "state", ["expired"])
    columns["acknowledged"] = among(rows, "state", ["acknowledged"])
    columns["failed"] = among(rows, "state", FAILED_HOLDS)
    return {
        "hold_rows": shuffled(pa.table(columns), "msg_id"),
        "relay_rows": _relays(where(events, is_hold & is_relay)),
    }


def _relays(rows: pa.Table) -> pa.Table:
    """The hops of reliable publishes in the mesh, from the neighbour ``peer_id``. A delivery names the author."""
    rows = rows.filter(pc.starts_with(rows["reason"], FORWARDED_BY))
    neighbours = keys_of(pc.utf8_slice_codeunits(rows["reason"], len(FORWARDED_BY)).combine_chunks())
    return shuffled(rows.select(["msg_id", "node_id", "t", "k"]).append_column("peer_id", neighbours), "msg_id")


def unfinished_holds(holds: pa.Table, copies: pa.Table) -> pa.Table:
    """(msg_id, node_id, peer_id, t, held): the reader ``peer_id`` lacks the message, and may yet get it.

    Either ``node_id`` still holds it, or ``held`` is 0, and the reader may fetch it from another copy of its capture.
    """
    each = grouped(holds, "msg_id node_id peer_id", t=("max", "t"), **sums("held left_to_repair expired"))
    is_captured = among(each, "msg_id", numbers(holds, "msg_id")[numbers(holds, "captured")])
    is_repairable = is_captured & (numbers(each, "expired") > 0) & (numbers(each, "peer_id") != 0)
    each = where(each, is_repairable | (numbers(each, "held") + numbers(each, "left_to_repair") > 0))
    if not len(each):
        return each
    delivered = of_kinds(copies, "deliver")
    arrivals = mixed(numbers(delivered, "msg_id"), numbers(delivered, "node_id"))
    return where(each, ~np.isin(mixed(numbers(each, "msg_id"), numbers(each, "peer_id")), arrivals))
