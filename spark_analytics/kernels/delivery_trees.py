"""The first-delivery tree of every message, walked in numpy: one shuffle by message gives hops, latencies, coverage,
delays of links and what each node missed.
"""

import math
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dep2p.spark_analytics.kernels.blame import DELAYED_US, blamed
from dep2p.spark_analytics.kernels.due import NO_GROUP, covers, is_due, is_forwarded
from dep2p.spark_analytics.kernels.holds import unfinished_holds
from dep2p.spark_analytics.kernels.jobs import ReaderPairs, served_elsewhere
from dep2p.spark_analytics.kernels.partials import (
    COUNT,
    Tables,
    bucket_of,
    grouped,
    lowest,
    mixed,
    numbers,
    only,
    sums,
    with_columns,
)
from dep2p.spark_analytics.kernels.scope import PassScope

PUBLISH, DELIVER = 0, 3
"""Codes of the two kinds of events in the input."""
SPREAD_ROWS_MAX = 50_000
"""Messages that have a row of their own: those that most nodes missed, then the slowest. Figures count all."""
TREE_ROWS_MAX = 200_000
LOSS_SLOT_US = 300_000_000
"""Missing deliveries are counted in steps of this length, however long the steps of the report are."""
_COVERAGES = ("t50", "t90", "t99", "t100")
_PAIRS_PER_STEP = 4_000_000


class Events(NamedTuple):
    """Columns of the events of messages: ids of message, node, peer and topic, time in µs, kind."""

    msg: np.ndarray
    node: np.ndarray
    peer: np.ndarray
    topic: np.ndarray
    t: np.ndarray
    k: np.ndarray


class Publishes(NamedTuple):
    """Columns with a row for each message: topic, time in µs, number of the publisher (-1: unknown), 1 if traced."""

    topics: np.ndarray
    t0: np.ndarray
    publisher: np.ndarray
    published: np.ndarray


class _Routes(NamedTuple):
    """Columns with a row for the first arrival of each message at each node, sorted by ``keys`` (message, node)."""

    keys: np.ndarray
    sender: np.ndarray
    hops: np.ndarray
    delay: np.ndarray
    has_delay: np.ndarray


def walk(
    copies: pa.Table, relays: pa.Table, texts: pa.Table, discards: pa.Table, holds: pa.Table, scope: PassScope
) -> Tables:
    """Return the partial results of the publishes and deliveries of whole messages; ``texts`` has their ids as text.

    ``discards``: see `Discards`. ``relays``, ``holds``: see `map_holds`. Times are in µs; -1 stands for what is not
    known or never happened.
    """
    events = Events(*(numbers(copies, name) for name in ("msg_id", "node_id", "peer_id", "topic_id", "t", "k")))
    intervals = scope.subscribed
    _, node, peer, _, t, k = events
    ids, m = _encoded(events.msg)
    count = len(ids)
    # Nodes of the intervals too: one that no event names is still due its messages.
    readers = intervals[1], numbers(discards, "node_id"), numbers(holds, "peer_id")
    relays = relays.filter(_is_in(numbers(relays, "msg_id"), ids))
    relaying = numbers(relays, "node_id"), numbers(relays, "peer_id")
    nodes, places = _encoded(np.concatenate([node, peer, *readers, *relaying]))
    width = len(nodes)
    n, p = places[: len(node)], places[len(node) : 2 * len(node)]
    order = np.argsort(t, kind="stable")
    publishes = _publishes(events, order, m, n, count)
    topics, t0, publisher, published = publishes

    # First deliveries elsewhere, sorted by (message, node).
    rows = order[(k[order] == DELIVER) & (peer[order] != 0)]
    rows = rows[n[rows] != publisher[m[rows]]]
    keys, first, times = np.unique(m[rows] * width + n[rows], return_index=True, return_counts=True)
    rows = rows[first]
    dm, dn = m[rows], n[rows]
    latency = t[rows] - t0[dm]
    routes = _routes(_with_relays((keys, p[rows], t[rows]), relays, ids, nodes, publishes), publishes, width)
    route = np.searchsorted(routes.keys, keys)
    dp, hops, has_delay = routes.sender[route], routes.hops[route], routes.has_delay[route]

    # A selection applies after the walk: hops and delays lead through nodes that it leaves out.
    keep = scope.selects(nodes[dn], nodes[dp], t0[dm])
    if not keep.all():
        keys, first, times, dm, dn, dp, latency, hops, has_delay = (
            column[keep] for column in (keys, first, times, dm, dn, dp, latency, hops, has_delay)
        )
    by_time = np.argsort(dm * len(t) + first)  # ``first`` is the place in the order of time
    counted = publishes._replace(published=published * scope.within(t0))
    refused = np.isin(ids, numbers(discards.filter(discards["is_refused"]), "msg_id"))
    pairs = _reader_pairs(counted, nodes, keys, refused, scope)
    due = _distinct(pairs.key[pairs.is_due])
    waiting = _waiting(unfinished_holds(holds, copies), due, ids, nodes, counted, scope)
    waiting = waiting[~_is_in(waiting, keys)]
    due = _with_given_up(due[~_is_in(due, waiting)], discards, ids, nodes, counted, scope)
    waiting = waiting[~_is_in(waiting, due)]
    served = _served(pairs, holds, discards, ids, nodes)
    served = served[_is_in(served, due) & ~_is_in(served, keys)]
    in_due = _is_in(keys, due)
    is_read = ~is_forwarded(published[dm] == 1, in_due, np.isin(nodes, scope.recording)[dn])
    is_dropped = _is_dropped(ids[dm], nodes[dn], discards)
    discarded, repeated = (np.bincount(dm[marked], minlength=count) for marked in (in_due & is_dropped, times > 1))
    in_due &= ~is_dropped
    eligible = np.bincount(due // width, minlength=count)
    delivered = np.bincount(dm, minlength=count)
    elsewhere = np.bincount(served // width, minlength=count)
    reached = np.bincount(dm[in_due], minlength=count) + elsewhere
    coverage = _coverage(dm[by_time], latency[by_time], in_due[by_time], eligible - elsewhere, count)

    last, last_us, latency_sum = (np.full(count, start, dtype=np.int64) for start in (-1, -1, 0))
    by_time = by_time[is_read[by_time]]
    last_us[dm[by_time]] = latency[by_time]
    is_last = latency == last_us[dm]
    np.maximum.at(last, dm[is_last], hops[is_last])
    np.add.at(latency_sum, dm, latency * is_read)
    parents = np.bincount(_distinct(dm[has_delay] * width + dp[has_delay]) // width, minlength=count)
    unreached = np.bincount(dm[hops < 0], minlength=count)
    publishers = np.where(publisher >= 0, nodes[publisher], 0)
    known = (published[dm] == 1) & is_read
    middle = coverage[0][dm]
    late = np.where(middle >= 0, latency - middle, 0)
    bucket = t0 // scope.bucket_us
    spread = pa.table(
        {
            **{"msg_id": ids, "msg": texts["msg"].take(pc.index_in(ids, texts["msg_id"].combine_chunks()))},
            **{"topic_id": topics, "publisher_id": publishers, "t0": t0, "bucket": bucket},
            **{"eligible": eligible, "reached": reached, "delivered": delivered},
            **dict(zip(_COVERAGES, coverage, strict=True)),
            **{"last_us": last_us, "latency_sum": latency_sum, "last_hops": last, "parents": parents},
            **{"unreached": unreached, "published": published, "discarded": discarded, "repeated": repeated},
            "forwarded": np.bincount(dm[~is_read], minlength=count),
            "waiting": np.bincount(waiting // width, minlength=count),
        }
    ).filter(scope.within(t0))
    senders, receivers = nodes[routes.sender], nodes[routes.keys % width]
    links = pa.table({"from_id": senders, "to_id": receivers, "delay": routes.delay})
    links = links.filter(routes.has_delay & scope.selects(receivers, senders, t0[routes.keys // width]))
    each = pa.table({"topic_id": topics[dm], "publisher_id": publishers[dm], "bucket": bucket[dm], "hops": hops})
    timed = with_columns(each, latency_us=bucket_of(latency)).filter(known)
    due = due[~_is_in(due, served)]
    lost = due[(eligible > reached)[due // width]]
    fates = {"lost": lost[~_is_in(lost, keys)], "delayed": keys[in_due & (latency > DELAYED_US)], "waiting": waiting}
    fates["repeated"] = keys[times > 1]
    return _of_messages(spread) | {
        "outage_costs": _outage_costs(fates, nodes, publishes, scope),
        "links": grouped(
            links, "from_id to_id", firsts=COUNT, **{f"delay_{how}": (how, "delay") for how in ("sum", "min", "max")}
        ),
        "node_coverage": _per_node(nodes, due, keys, in_due, late, bucket),
        "hops": grouped(each, "topic_id hops", deliveries=COUNT),
        "latency": grouped(timed, "topic_id publisher_id latency_us", deliveries=COUNT),
        "latency_steps": grouped(timed, "bucket latency_us", deliveries=COUNT),
        "drawn": _drawn(copies, relays, spread, scope.message and scope.message.key),
    }


def _with_relays(
    arrivals: tuple[np.ndarray, ...], relays: pa.Table, ids: np.ndarray, nodes: np.ndarray, publishes: Publishes
) -> tuple[np.ndarray, ...]:
    """Return the first arrivals as (keys, sender, time). A relay counts unless a delivery has come before it."""
    if not len(relays):
        return arrivals
    m = np.searchsorted(ids, numbers(relays, "msg_id"))
    n, p = (np.searchsorted(nodes, numbers(relays, name)) for name in ("node_id", "peer_id"))
    relayed = (column[n != publishes.publisher[m]] for column in (m * len(nodes) + n, p, numbers(relays, "t")))
    keys, sender, t = map(np.concatenate, zip(relayed, arrivals, strict=True))
    order = np.argsort(t, kind="stable")
    first = order[np.unique(keys[order], return_index=True)[1]]
    return keys[first], sender[first], t[first]


def _routes(arrivals: tuple[np.ndarray, ...], publishes: Publishes, width: int) -> _Routes:
    keys, sender, t = arrivals
    m = keys // width
    hops, parent = _hops(keys, m, sender, publishes.publisher, width)
    from_publisher = sender == publishes.publisher[m]
    delay = t - np.where(from_publisher, publishes.t0[m], t[parent])
    return _Routes(keys, sender, hops, delay, has_delay=from_publisher | (parent >= 0))


def _outage_costs(fates: dict[str, np.ndarray], nodes: np.ndarray, publishes: Publishes, scope: PassScope) -> pa.Table:
    """Count the keys (message, node) of each fate by the outage that explains them."""
    message, reader = np.divmod(np.concatenate(list(fates.values())), len(nodes))
    outage = blamed(scope.outages, nodes[publishes.publisher[message]], nodes[reader], publishes.t0[message])
    fate = np.repeat(np.arange(len(fates)), [len(each) for each in fates.values()])
    return grouped(
        pa.table({"outage": outage}), "outage", **{name: ("sum", fate == at) for at, name in enumerate(fates)}
    )


def _served(pairs: ReaderPairs, holds: pa.Table, discards: pa.Table, ids: np.ndarray, nodes: np.ndarray) -> np.ndarray:
    """The keys of `served_elsewhere`, except those at which a message was given up or dropped."""
    if (pairs.group == NO_GROUP).all():
        return pairs.key[:0]

    def keys_in(rows: pa.Table, node: str) -> np.ndarray:
        rows = rows.filter(_is_in(numbers(rows, "msg_id"), ids))
        return np.searchsorted(ids, numbers(rows, "msg_id")) * len(nodes) + np.searchsorted(nodes, numbers(rows, node))

    failed = keys_in(discards, "node_id")
    assigned = np.setdiff1d(keys_in(holds, "peer_id"), keys_in(discards.filter(discards["is_given_up"]), "node_id"))
    # Beside another reader, a drop may be that reader's.
    assigned = np.setdiff1d(assigned, np.setdiff1d(failed, pairs.key[pairs.group == NO_GROUP]))
    return np.setdiff1d(served_elsewhere(pairs, assigned, len(nodes)), failed)


def _waiting(
    holds: pa.Table, due: np.ndarray, ids: np.ndarray, nodes: np.ndarray, publishes: Publishes, scope: PassScope
) -> np.ndarray:
    """The sorted keys (message, node) that publishers still hold. A hold without a reader is for all that are due."""
    holds = holds.filter(_is_in(numbers(holds, "msg_id"), ids) & (numbers(holds, "held") > 0))
    if not len(holds):
        return due[:0]
    m, reader = np.searchsorted(ids, numbers(holds, "msg_id")), numbers(holds, "peer_id")
    is_own = (publishes.published[m] == 1) & (nodes[publishes.publisher[m]] == numbers(holds, "node_id"))
    is_named = is_own & (reader != 0) & (reader != numbers(holds, "node_id"))
    is_named &= scope.selects(reader, np.zeros_like(reader), publishes.t0[m])
    named = (m * len(nodes) + np.searchsorted(nodes, reader))[is_named]
    return _distinct(np.append(named, due[np.isin(due // len(nodes), m[is_own & (reader == 0)])]))


def _of_messages(spread: pa.Table) -> Tables:
    """The sums and histograms over all messages, and the rows of the worst."""
    eligible, reached, last_us, last_hops = (
        numbers(spread, name) for name in ("eligible", "reached", "last_us", "last_hops")
    )
    times = pa.concat_tables(
        pa.table({"topic_id": spread["topic_id"], "share": pa.repeat(name, len(spread)), "us": spread[name]})
        for name in _COVERAGES
    )
    times = with_columns(times, time_us=bucket_of(numbers(times, "us"))).filter(numbers(times, "us") >= 0)
    rank = -((eligible - reached + numbers(spread, "waiting")) << 40) - np.clip(last_us, 0, (1 << 40) - 1)
    lossy = spread.select(["topic_id", "t0", "eligible"])
    lossy = with_columns(lossy, slot=numbers(lossy, "t0") // LOSS_SLOT_US, missing=eligible - reached)
    losses = sums("missing") | {"due": ("sum", "eligible"), "first_t": ("min", "t0"), "last_t": ("max", "t0")}
    return {
        "losses": grouped(lossy.filter(eligible > reached), "topic_id slot", **losses),
        "spread": lowest(spread.add_column(0, "rank", [rank]), SPREAD_ROWS_MAX),
        "coverage": grouped(times, "topic_id share time_us", messages=COUNT),
        "publishers": grouped(spread, "topic_id publisher_id bucket", messages=COUNT, **sums("eligible reached")),
        "topic_sums": grouped(
            spread,
            "topic_id published",
            messages=COUNT,
            **sums("eligible reached delivered latency_sum parents unreached discarded repeated forwarded waiting"),
            last_us=("max", "last_us"),
            worst=("min", only(eligible > 0, pa.array(reached / np.maximum(eligible, 1)))),
            last_hops=("sum", np.maximum(last_hops, 0)),
            with_last_hops=("sum", last_hops > 0),
        ),
    }


def _drawn(copies: pa.Table, relays: pa.Table, spread: pa.Table, wanted: int | None) -> pa.Table:
    """The events of the wanted message, or of the published one whose last delivery came latest: it sorts first."""
    is_known = (numbers(spread, "published") == 1) & (numbers(spread, "delivered") > 0)
    one = spread.filter(is_known if wanted is None else numbers(spread, "msg_id") == wanted)
    one = lowest(pa.table({"rank": pc.negate(one["last_us"]), "msg_id": one["msg_id"], "msg": one["msg"]}), 1)
    rows = pa.concat_tables([copies.select(relays.column_names), relays])
    rows = rows.filter(np.isin(numbers(rows, "msg_id"), numbers(one, "msg_id")))
    events = {name: rows[name] for name in ("t", "k", "node_id", "peer_id")}
    return lowest(with_columns(one.take(np.zeros(len(rows), dtype=np.int64)), **events), TREE_ROWS_MAX)


def _publishes(events: Events, order: np.ndarray, m: np.ndarray, n: np.ndarray, count: int) -> Publishes:
    """The publish of each message: its first; for one without, its earliest event stands in and is marked.

    ``order``: the rows by time; ``m``, ``n``: numbers of message and node of each row.
    """
    _, _, peer, topic, t, k = events
    topics = np.zeros(count, dtype=np.int64)
    topics[m[order[::-1]]] = topic[order[::-1]]
    t0 = np.zeros(count, dtype=np.int64)
    t0[m[order[::-1]]] = t[order[::-1]]
    publisher = np.full(count, -1, dtype=np.int64)
    own = order[(k[order] == DELIVER) & (peer[order] == 0)][::-1]
    first = order[k[order] == PUBLISH][::-1]
    published = np.zeros(count, dtype=np.int64)
    for rows in (own, first):
        t0[m[rows]] = t[rows]
        topics[m[rows]] = topic[rows]
        publisher[m[rows]] = n[rows]
        published[m[rows]] = 1
    return Publishes(topics, t0, publisher, published)


def _encoded(values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The distinct values, ascending, and the place of each value among them: by a hash table, without a sort."""
    encoded = pa.array(values).dictionary_encode()
    distinct = encoded.dictionary.to_numpy()
    order = np.argsort(distinct)
    rank = np.empty(len(order), dtype=np.int64)
    rank[order] = np.arange(len(order))
    return distinct[order], rank[encoded.indices.to_numpy()]


def _distinct(values: np.ndarray) -> np.ndarray:
    """Return the distinct values, ascending. numpy's own ``unique`` hashes, which takes five times as long here."""
    values = np.sort(values)
    keep = np.ones(len(values), dtype=bool)
    keep[1:] = values[1:] != values[:-1]
    return values[keep]


def _is_in(values: np.ndarray, ascending: np.ndarray) -> np.ndarray:
    """Mark the values that are in an ascending array."""
    if not len(ascending):
        return np.zeros(len(values), dtype=bool)
    return ascending[np.minimum(np.searchsorted(ascending, values), len(ascending) - 1)] == values


def _hops(
    keys: np.ndarray, dm: np.ndarray, dp: np.ndarray, publisher: np.ndarray, width: int
) -> tuple[np.ndarray, np.ndarray]:
    wanted = dm * width + dp
    at = np.minimum(np.searchsorted(keys, wanted), max(len(keys) - 1, 0))
    found = keys[at] == wanted if len(keys) else np.zeros(0, dtype=bool)
    parent = np.where(found, at, -1)
    hops = np.where(dp == publisher[dm], 1, -1)
    open_rows = np.flatnonzero((hops < 0) & (parent >= 0))
    while True:
        above = hops[parent[open_rows]]
        ready = above > 0
        if not ready.any():
            return hops, parent
        hops[open_rows[ready]] = above[ready] + 1
        open_rows = open_rows[~ready]


def _is_dropped(msg: np.ndarray, node: np.ndarray, discards: pa.Table) -> np.ndarray:
    discards = discards.filter(discards["is_dropped"])
    if not len(discards):
        return np.zeros(len(msg), dtype=bool)
    return _is_in(mixed(msg, node), np.sort(mixed(numbers(discards, "msg_id"), numbers(discards, "node_id"))))


def _with_given_up(
    due: np.ndarray, discards: pa.Table, ids: np.ndarray, nodes: np.ndarray, publishes: Publishes, scope: PassScope
) -> np.ndarray:
    """Add the keys (message, node) that publishers have given up."""
    rows = discards.filter(discards["is_given_up"])
    rows = rows.filter(_is_in(numbers(rows, "msg_id"), ids))
    if not len(rows):
        return due
    m, n = np.searchsorted(ids, numbers(rows, "msg_id")), np.searchsorted(nodes, numbers(rows, "node_id"))
    keep = scope.selects(nodes[n], np.zeros_like(n), publishes.t0[m])
    keep &= (publishes.published[m] == 1) & (publishes.publisher[m] != n)
    return _distinct(np.append(due, (m * len(nodes) + n)[keep]))


def _reader_pairs(
    publishes: Publishes, nodes: np.ndarray, delivered: np.ndarray, refused: np.ndarray, scope: PassScope
) -> ReaderPairs:
    """Match messages with the spans of their readers. ``delivered``: the keys (message, node) of those that came."""
    topics, t0, publisher, published = publishes
    width, settle_us = len(nodes), scope.settle_us
    at_topic, at_node, groups, begins, ready, ends = scope.subscribed
    place = np.searchsorted(nodes, at_node)
    found = [ReaderPairs(delivered[:0], groups[:0], np.zeros(0, dtype=bool))]
    with_publish = np.flatnonzero(published)
    with_publish = with_publish[np.argsort(topics[with_publish], kind="stable")]
    topic_of = topics[with_publish]
    for topic in np.unique(topic_of):
        messages = with_publish[np.searchsorted(topic_of, topic) : np.searchsorted(topic_of, topic, side="right")]
        low, high = np.searchsorted(at_topic, topic), np.searchsorted(at_topic, topic, side="right")
        step = max(1, _PAIRS_PER_STEP // max(1, int(high - low)))
        for start in range(0, len(messages), step):
            part = messages[start : start + step]
            fits = covers(begins[None, low:high], ends[None, low:high], t0[part, None], settle_us)
            which, interval = np.nonzero(fits)
            message, number = part[which], place[low + interval]
            keys, keep = message * width + number, number != publisher[message]
            facts = (ready[low + interval], t0[message], refused[message])
            unsure = np.flatnonzero(~is_due(*facts, has_arrived=False))  # only these are worth a search
            keep[unsure] &= _is_in(keys[unsure], delivered)
            found.append(ReaderPairs(keys, groups[low + interval], keep))
    return ReaderPairs(*map(np.concatenate, zip(*found, strict=True)))


def _coverage(
    dm: np.ndarray, latency: np.ndarray, in_due: np.ndarray, eligible: np.ndarray, count: int
) -> list[np.ndarray]:
    """When 50, 90, 99 and 100 % of the eligible had the message; -1 where they never did. By message and latency."""
    m, late = dm[in_due], latency[in_due]
    reached = np.bincount(m, minlength=count)
    starts = np.cumsum(reached) - reached
    found = []
    for share in (50, 90, 99, 100):
        needed = -(-eligible * share // 100)
        ok = (needed > 0) & (reached >= needed)
        at = np.where(ok, starts + needed - 1, 0)
        found.append(np.where(ok, late[at] if len(late) else -1, -1))
    return found


def _per_node(
    nodes: np.ndarray,
    due: np.ndarray,
    keys: np.ndarray,
    in_due: np.ndarray,
    late: np.ndarray,
    bucket: np.ndarray,
) -> pa.Table:
    """By node and bucket of the publish time: the messages that the node should have had and had, and their lateness.

    ``due`` and ``keys``: keys (message, node) of the deliveries that were due, and of those that came.
    """
    width = len(nodes)
    steps, buckets = _encoded(bucket)
    span = len(steps)
    groups = (due % width) * span + buckets[due // width]
    got = (keys % width) * span + buckets[keys // width]
    every, inverse = _encoded(np.concatenate([groups, got]))
    size = len(every)
    from_due, from_got = inverse[: len(groups)], inverse[len(groups) :]
    eligible = np.bincount(from_due, minlength=size)
    reached = np.bincount(from_got[in_due], minlength=size)
    late_sum = np.zeros(size, dtype=np.int64)
    np.add.at(late_sum, from_got[in_due], late[in_due])
    found = {"node_id": nodes[every // span], "bucket": steps[every % span], "eligible": eligible, "reached": reached}
    found |= {"late_sum": late_sum, "delivered": np.bincount(from_got, minlength=size)}
    return grouped(pa.table(found), "node_id bucket", **sums("eligible reached late_sum delivered"))


def quantile_of(values: np.ndarray, counts: np.ndarray, share: float) -> float:
    """Return a quantile of a histogram (values are lower ends of buckets): the value at rank ``ceil(share · n)``."""
    order = np.argsort(values, kind="stable")
    total = np.cumsum(np.asarray(counts)[order])
    rank = max(1, math.ceil(share * total[-1] - 1e-9))
    return float(np.asarray(values)[order][int(np.searchsorted(total, rank))])
