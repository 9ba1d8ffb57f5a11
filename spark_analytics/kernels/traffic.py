"""Counts messages and RPCs by link, and finds what needs all events of a message. Formulas: docs/reference/traces.md.

`map_messages` and `map_rpcs` each see one split of silver, so they cannot know all events of a message. They return two
kinds of tables. A *partial result* is `grouped`, and merges with those of other splits. *Rows*, whose names end in
``_rows``, are `shuffled` by message, and `reduce_messages` gets all of them for each of its messages.

The events have these columns, and further ones by their kind (`ingest/silver.py`). Their names are stored in silver.

| Column | Meaning |
|---|---|
| ``k`` | The kind of the event, as a number of `KIND_CODES`. Test it with `is_kind` or `of_kinds`. |
| ``t`` | Its time in µs since the Unix epoch, by the common clock. ``bucket`` is its step of the timeline. |
| ``node_id`` | The node that recorded it. Each ``…_id`` is the int64 hash of a name. |
| ``peer_id`` | The other end of the link: the sender of a copy, or of a received RPC; the receiver of a sent one. |
| ``topic_id``, ``msg_id`` | The topic and the message. ``msg`` is the message's id as text. |
| ``source_id`` | The trace file that has it. |

A *link* is a pair of ``node_id`` and ``peer_id``, as that node saw it. A *copy* is one appearance of a message at a
node: its ``publish``, its first arrival (``deliver``), or a later one (``duplicate``). In an RPC, ``iwant`` and
``idontwant`` list message ids, ``ihave`` counts them, and ``announced`` lists those of them that the trace has kept.

| Rows | One for each | Columns |
|---|---|---|
| ``copy_rows`` | copy; duplicates only if `PassScope.with_duplicates` | `_COPY` |
| ``text_rows`` | publish | ``msg_id``, ``msg`` |
| ``iwant_rows``, ``idontwant_rows`` | id in a sent RPC | ``node_id``, ``peer_id``, ``t``, ``msg_id`` |
| ``ihave_rows`` | message that a peer without a trace has announced | ``peer_id``, ``msg_id`` |

``reject_rows`` are those of `verdicts.py`. Other kernels add ``relay_rows``, ``discard_rows`` and ``hold_rows``. The
keys and columns of each partial result are the arguments of its `grouped`.

Invariants:

1. No result depends on how the events are split. So a mapper only sums, or takes a minimum or a maximum.
2. All rows of a message reach the same reducer, and only a reducer compares the events of different nodes.
3. The counts by link obey the selection of nodes, peers and times. ``copy_rows`` and ``text_rows`` do not, because the
   path of a message to a selected node leads through others.
"""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dep2p.spark_analytics.kernels.delivery_trees import walk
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
    shuffled,
    sums,
    where,
    with_columns,
)
from dep2p.spark_analytics.kernels.scope import PassScope, is_kind, of_kinds
from dep2p.spark_analytics.kernels.skew import without_replays
from dep2p.spark_analytics.kernels.stages import SilverSplit
from dep2p.spark_analytics.kernels.verdicts import reject_rows, verdicts

STORY_EVENTS_MAX = 1_000_000
"""Events of the one message that was asked for."""
_COPY = ["msg_id", "node_id", "peer_id", "topic_id", "t", "k"]


def map_messages(split: SilverSplit, scope: PassScope) -> Tables:
    """Count the events of messages, and shuffle them by message."""
    every = scope.read(split, "messages", "msg_id msg size reason validation_us" + " source_id" * scope.with_duplicates)
    rows = scope.selected(every)
    # With the kind as a key an event costs three aggregates; the many columns are made of the few groups.
    links = grouped(rows, "node_id peer_id topic_id k", n=COUNT, bytes=("sum", "size"), t=("max", "t"))
    steps = grouped(rows, "bucket k", n=COUNT, bytes=("sum", "size"))

    def total(groups: pa.Table, kind: str, column: str = "n") -> tuple[str, object]:
        return "sum", only(is_kind(groups, kind), groups[column])

    checked = rows.select(["node_id", "topic_id", "validation_us"]).drop_null()
    checked = with_columns(checked, time_us=bucket_of(numbers(checked, "validation_us")))
    if scope.with_duplicates:
        copies = without_replays(every, is_kind(every, "duplicate")).select(_COPY)
    else:
        copies = of_kinds(every.select(_COPY), "publish", "deliver")
    rejects = with_reason(of_kinds(rows, "reject"))
    wanted = scope.message
    story = every.schema.empty_table() if wanted is None else where(every, numbers(every, "msg_id") == wanted.key)
    return {
        "copies": grouped(
            links,
            "node_id peer_id topic_id",
            publishes=total(links, "publish"),
            firsts=total(links, "deliver"),
            duplicates=total(links, "duplicate"),
            local=total(links, "deliver_local"),
            rejects=total(links, "reject"),
            duplicate_bytes=total(links, "duplicate", "bytes"),
            first_bytes=total(links, "deliver", "bytes"),
            last_t=("max", "t"),
        ),
        "activity": grouped(
            steps,
            "bucket",
            **{kind: total(steps, kind) for kind in ("publish", "deliver", "duplicate", "reject")},
            **{f"{kind}_bytes": total(steps, kind, "bytes") for kind in ("deliver", "duplicate")},
        ),
        "rejects": grouped(rejects, "node_id peer_id topic_id reason", rejects=COUNT),
        "validation": grouped(checked, "topic_id time_us", messages=COUNT),
        "node_validation": grouped(checked, "node_id", messages=COUNT, sum_us=("sum", "validation_us")),
        "story": lowest(
            with_reason(story).select(["t", "k", "node_id", "peer_id", "topic_id", "reason"]), STORY_EVENTS_MAX
        ),
        "reject_rows": reject_rows(rejects),
        "copy_rows": shuffled(copies, "msg_id"),
        "text_rows": shuffled(of_kinds(every.select(["k", "msg_id", "msg"]), "publish").drop_columns("k"), "msg_id"),
    }


def with_reason(rows: pa.Table) -> pa.Table:
    """Give "" to events without a reason."""
    return with_columns(rows, reason=rows["reason"].fill_null(""))


def map_rpcs(split: SilverSplit, scope: PassScope) -> Tables:
    """Count RPCs by link, with the peaks of a second, and shuffle the ids in IWANT and IDONTWANT by message."""
    counted = "messages message_bytes control_bytes ihave grafts prunes iwant idontwant"
    rows = scope.selected(scope.read(split, "rpcs", f"{counted} reason source_id announced"))
    found: Tables = {}
    for name in ("iwant", "idontwant"):
        sent = where(rows, is_kind(rows, "send_rpc") & rows[name].is_valid().to_numpy())
        ids = sent[name].combine_chunks()
        asked = sent.select(["node_id", "peer_id", "t"]).take(pc.list_parent_indices(ids))
        found[f"{name}_rows"] = shuffled(with_columns(asked, msg_id=ids.flatten().fill_null(0)), "msg_id")
        rows = with_columns(rows, **{name: pc.list_value_length(rows[name])})
    gossips = numbers(rows, "ihave") > 0
    heard = where(rows, gossips & is_kind(rows, "recv_rpc") & ~among(rows, "peer_id", scope.traced))
    ids = heard["announced"].combine_chunks()
    named = pa.table({"peer_id": heard["peer_id"].take(pc.list_parent_indices(ids)), "msg_id": ids.flatten()})
    found["ihave_rows"] = shuffled(grouped(named.drop_null(), "peer_id msg_id"), "msg_id")
    rows = with_columns(
        rows, listed=pc.list_value_length(rows["announced"]), gossips=gossips, second=numbers(rows, "t") // 1_000_000
    )
    is_control = np.logical_or.reduce([numbers(rows, name) > 0 for name in ("ihave", "iwant", "grafts", "prunes")])
    rated = "gossips ihave iwant grafts prunes"
    # By file, too: a peak must not depend on which files share a split.
    seconds = grouped(
        where(rows, is_control & is_kind(rows, "recv_rpc")), "node_id peer_id source_id second", **sums(rated)
    )
    drops = with_reason(of_kinds(rows, "drop_rpc"))
    return found | {
        "rpcs": grouped(rows, "node_id peer_id k", rpcs=COUNT, **sums(counted)),
        "rpc_steps": grouped(rows, "bucket k", **sums("control_bytes ihave iwant idontwant grafts prunes")),
        "gossip": grouped(
            where(rows, gossips),
            "node_id peer_id k",
            rpcs=COUNT,
            **sums("ihave listed"),
            first_t=("min", "t"),
            last_t=("max", "t"),
        ),
        "control": grouped(
            seconds,
            "node_id peer_id",
            first_s=("min", "second"),
            last_s=("max", "second"),
            seconds=COUNT,
            **sums(rated),
            **{f"{name}_peak": ("max", name) for name in rated.split()},
        ),
        "drops": grouped(drops, "bucket node_id peer_id reason", drops=COUNT, **sums("messages")),
    }


def reduce_messages(rows: Tables, scope: PassScope) -> Tables:
    """Walk the trees of the messages of a partition, and match their copies with IWANT and IDONTWANT."""
    copies = rows["copy_rows"]
    asked, answers, row_in_asked = _after(rows["iwant_rows"], copies)
    declined, late, row_in_declined = _after(rows["idontwant_rows"], copies)
    late_copies = np.bincount(row_in_declined[is_kind(late, "duplicate")], minlength=len(declined))
    broken = np.bincount(row_in_asked, minlength=len(asked)) == 0
    # A node that got the message from another peer may withdraw its request.
    broken &= ~np.isin(_copy_keys(asked), _copy_keys(declined))
    firsts = of_kinds(copies, "publish", "deliver")
    return walk(firsts, rows["relay_rows"], rows["text_rows"], rows["discard_rows"], rows["hold_rows"], scope) | {
        "recovered": grouped(of_kinds(answers, "deliver"), "topic_id", recovered=COUNT),
        "promises": grouped(asked, "node_id peer_id", asked=COUNT, broken=("sum", broken)),
        "idontwant": grouped(
            declined, "", sent=COUNT, answered=("sum", late_copies > 0), late_copies=("sum", late_copies)
        ),
        **_passed_on(copies, rows["ihave_rows"], scope),
        **verdicts(rows["reject_rows"], firsts),
    }


def _copy_keys(rows: pa.Table) -> np.ndarray:
    """Return one number for each row's link and message, by which a request meets the copy that answers it."""
    return mixed(*(numbers(rows, name) for name in ("node_id", "peer_id", "msg_id")))


def _after(sent: pa.Table, copies: pa.Table) -> tuple[pa.Table, pa.Table, np.ndarray]:
    """Match the ids that nodes have sent in IWANT or IDONTWANT with the copies that came afterwards.

    Returns a table with the first time that a node named a message to a peer, the copies that this peer sent from then
    on, and for each of these copies the index of its row in that table.
    """
    first = grouped(sent, "node_id peer_id msg_id", t=("min", "t"))
    copies = copies if len(first) else copies.slice(0, 0)
    place = pc.index_in(pa.array(_copy_keys(copies)), pa.array(_copy_keys(first))).fill_null(-1).to_numpy()
    rows = np.flatnonzero(place >= 0)
    rows = rows[numbers(copies, "t")[rows] >= numbers(first, "t")[place[rows]]]
    return first, copies.take(rows), place[rows]


def _passed_on(copies: pa.Table, announced: pa.Table, scope: PassScope) -> Tables:
    """(peer_id, topic_id, publisher_id): the messages that each peer without a trace forwarded, and announced."""
    theirs = scope.selected(where(copies, ~among(copies, "peer_id", np.append(scope.traced, 0))))
    published = of_kinds(copies, "publish")
    authors = grouped(
        published, "msg_id", topic_id=("min", "topic_id"), publisher_id=("min", "node_id"), t=("min", "t")
    )

    def by_publisher(rows: pa.Table, **more: tuple[str, object]) -> pa.Table:
        each = grouped(rows, "peer_id msg_id", copies=COUNT)
        known = each.join(authors, "msg_id", join_type="inner", use_threads=False)
        return grouped(
            known, "peer_id topic_id publisher_id", messages=COUNT, **more, first_t=("min", "t"), last_t=("max", "t")
        )

    return {
        "forwarded": by_publisher(of_kinds(theirs, "deliver", "duplicate"), **sums("copies")),
        "announced": by_publisher(announced),
    }
