"""``events`` and the four views, as DataFrame expressions. docs/reference/traces.md describes their columns.

They call no Python function for a row. The tests compare them with the kernels.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from pyspark.sql import Column, DataFrame, Window, WindowSpec
from pyspark.sql import functions as F

from dep2p.spark_analytics.ingest.dates import DAY_US
from dep2p.spark_analytics.ingest.silver import KIND_CODES, NESTED
from dep2p.spark_analytics.kernels.absences import RETURN_SLACK_US, WAIT_US_MIN
from dep2p.spark_analytics.kernels.due import NO_GROUP, covers, discards_of, is_due, is_forwarded
from dep2p.spark_analytics.kernels.holds import FAILED_HOLDS, NEUTRAL_HOLDS
from dep2p.spark_analytics.kernels.holes import TraceHoles, hides_arrival, hides_outcome
from dep2p.spark_analytics.kernels.scope import SPREAD_US_MAX
from dep2p.spark_analytics.metrics.message_ids import QUEUE_POSITION_BITS
from dep2p.spark_analytics.table.catalog import DUE_DDL, HOLES_DDL, RETURNS_DDL, ROUTES_DDL, RUNS_DDL
from dep2p.spark_analytics.table.scan import TraceTable, date_at, is_kind
from dep2p.traces.schema import FORWARDED_BY, RESTATED

_ID_LISTS: Final = ("iwant", "idontwant")
"""Silver has the keys of these ids; ``events`` has their count, like that of ``ihave``."""
_PUBLISH, _OWN_DELIVERY, _RECEPTION, _DISCARD, _GIVEN_UP, _REFUSED, _HELD, _KEPT, _RELAYED = range(9)


def events(table: TraceTable) -> DataFrame:
    """One row for each event."""
    fields: dict[str, list[Column]] = {}
    for part, names in NESTED.items():
        for name in names:
            column = F.col(f"of_{part}")[name]
            fields.setdefault(name, []).append(F.array_size(column) if name in _ID_LISTS else column)
    del fields["announced"]
    realm = F.coalesce("realm", _unless_empty("of_app.namespace"))
    rows = _with_member(table, table.rows, "forwarded_by", _forwarder())
    return table.named(table.named(rows, "node"), "peer").select(
        "date",
        _time("at", "time"),
        "kind",
        table.realm_name(realm).alias("realm"),
        *("node", "node_name", "peer", "peer_name", "topic"),
        _message_id().alias("message_id"),
        *("size", "reason", "validation_us"),
        *((F.coalesce(*columns) if columns[1:] else columns[0]).alias(name) for name, columns in fields.items()),
        realm.alias("realm_id"),
        F.col("msg_id").alias("message_key"),
        _time("t", "node_time"),
        *("run", "seq", "part"),
        F.col("source").alias("file"),
        *("forwarded_by", "forwarded_by_name"),
    )


def _forwarder() -> Column:
    """The member that has passed a reliable message on to the node of an event."""
    is_passed_on = is_kind("hold", "delivery") & F.col("reason").startswith(FORWARDED_BY)
    return F.when(is_passed_on, F.col("reason").substr(F.lit(len(FORWARDED_BY) + 1), F.length("reason")))


def _with_member(table: TraceTable, rows: DataFrame, role: str, peer: Column) -> DataFrame:
    """Add a peer id as the column ``role``, and its name as ``<role>_name``."""
    return table.named(rows.withColumns({role: peer, f"{role}_id": F.xxhash64(peer)}), role)


def deliveries(table: TraceTable) -> DataFrame:
    """One row for each published message and each node that was due to get it, got it, or may get or have got it."""
    rows, message = _message_events(table)
    each, origin = _by_reader(_with_readers(table, rows)), F.col("origin")
    is_published, is_traced = origin.role <= _OWN_DELIVERY, F.col("at").isNotNull()
    each = each.withColumn("is_served", _is_served_elsewhere(message) if table.catalog.has_groups else F.lit(False))
    each = _with_holes(table, each.where(~is_published | (F.col("node_id") != origin.node_id)))

    inferred, given_up = F.col("inferred"), F.col("was_given_up") & is_published
    arrived = is_traced | inferred
    expected = F.col("ready_t").isNotNull() & is_due(F.col("ready_t"), origin.at, F.col("refused"), arrived)
    is_held = (F.col("open_holds") > 0) | (F.col("is_held_for_all") & expected)
    waiting = is_held & ~arrived & ~given_up
    unknown = expected & F.col("is_hidden") & ~(arrived | waiting | F.col("is_served"))
    each = each.withColumns({"waiting": waiting, "unknown": unknown})
    is_open = F.col("waiting") | F.col("unknown")
    each, due = each.withColumn("due", (expected & ~F.col("unknown")) | given_up), F.col("due")

    forwarded = is_forwarded(is_published, due, F.col("node_id").isin(0, *table.catalog.recording))
    each = each.where(due | is_traced | is_open).withColumn("publisher_id", F.when(is_published, origin.node_id))
    each = _with_member(table, each, "from_peer", F.when(is_traced, F.col("sender")))
    each, took_ms = _with_waits(table, each), F.when(is_published & ~forwarded, (F.col("at") - origin.at) / 1000)
    return table.named(table.named(each, "publisher"), "node").select(
        "date",
        _time("origin.at", "publish_time"),
        table.realm_name(origin.realm).alias("realm"),
        "topic",
        _hex(origin.msg).alias("message_id"),
        *("publisher", "publisher_name", "node", "node_name", "due"),
        (arrived | (due & F.col("is_served"))).alias("delivered"),
        (is_traced & F.col("was_discarded")).alias("dropped"),
        _time("at", "delivery_time"),
        F.when(~F.col("has_waited"), took_ms).alias("latency_ms"),
        *("from_peer", "times_delivered"),
        F.col("msg_id").alias("message_key"),
        *("from_peer_name", "inferred", "waiting", "unknown"),
        F.when(F.col("has_waited"), took_ms).alias("waited_ms"),
    )


def _with_waits(table: TraceTable, each: DataFrame) -> DataFrame:
    """Add ``has_waited``, by the rule of `kernels.absences`."""
    t0, at, catalog, has_returned = F.col("origin.at"), F.col("at"), table.catalog, F.lit(False)
    for end, returns in zip(("publisher_id", "node_id"), catalog.returns, strict=True):
        if returns:
            node, slot, before_t, t = (F.col(f"{end}_{name}") for name in ("node_id", "slot", "before_t", "t"))
            is_near = (F.col(end) == node) & (F.expr(f"origin.at DIV {catalog.returns_slot_us}") == slot)
            each = each.join(
                table.small(returns, RETURNS_DDL, f"{end}_"), is_near & (before_t <= t0) & (t0 < t), "left"
            )
            has_returned |= t <= at + RETURN_SLACK_US
    return each.withColumn(
        "has_waited", F.coalesce(F.col("is_kept") & (at - t0 > WAIT_US_MIN) & has_returned, F.lit(False))
    )


def _message_events(table: TraceTable) -> tuple[DataFrame, WindowSpec]:
    """Return each ``event`` of a message with the message's ``origin``, and the window over one message."""
    is_discard = is_kind("discard")
    fates = discards_of(F.col("reason").eqNullSafe, F.col("peer_id").isNotNull())
    is_dropped, is_given_up, is_refused = (is_discard & each for each in fates)
    is_held, state = is_kind("hold") & F.col("peer_id").isNotNull(), F.col("state")
    rows = table.of_kinds("publish", "deliver", "discard", "hold").where(~is_discard | is_dropped | is_given_up)
    rows = rows.withColumns(
        {
            "writer_id": F.col("node_id"),
            "sender": F.coalesce(_forwarder(), "peer"),
            "state": F.when(is_kind("hold"), F.col("of_app.state")),
        }
    )
    rows = rows.withColumn("node_id", F.when(is_given_up | is_held, F.col("peer_id")).otherwise(F.col("node_id")))
    role = (
        F.when(is_kind("publish"), _PUBLISH)
        .when(state == "relayed", _RELAYED)
        .when(is_held, _HELD)
        .when(is_kind("hold"), _KEPT)
        .when(is_given_up, _GIVEN_UP)
        .when(is_refused, _REFUSED)
        .when(is_dropped, _DISCARD)
        .when(F.col("peer_id").isNull(), _OWN_DELIVERY)
        .otherwise(_RECEPTION)
    )
    realm_key = F.coalesce("realm_id", F.lit(0)).alias("realm_key")
    # The smallest of these is the message's origin: its publish, or else its first traced event.
    event = F.struct(role.alias("role"), "at", "node_id", "date", "topic_id", realm_key, "realm", "msg")
    rows = rows.select("date", "topic", "msg_id", "writer_id", "sender", "state", event.alias("event"))
    rows, is_by_date = _by_publish_date(table, rows)
    message = ["topic", "msg_id", *["date"] * is_by_date]
    own, origin, whole = F.col("event"), F.col("origin"), Window.partitionBy(*message)
    rows = rows.withColumns(
        {
            "origin": F.min(own).over(whole),
            "refused": F.max(own.role == _REFUSED).over(whole),
            "is_kept": F.max(own.role.isin(_HELD, _KEPT)).over(whole),
        }
    )
    # As in `map_holds`, 1 begins a hold and -1 ends it. Only those of the publisher make a message wait.
    is_own_hold = (origin.role <= _OWN_DELIVERY) & (F.col("writer_id") == origin.node_id) & ~state.isin(*NEUTRAL_HOLDS)
    rows = rows.withColumn("held", F.when(is_own_hold, F.when(state == "held", 1).otherwise(-1)).otherwise(0))
    held_for_all = F.sum(F.when(own.role == _KEPT, F.col("held")).otherwise(0)).over(whole)
    rows = rows.withColumn("is_held_for_all", held_for_all > 0)
    return rows.where(F.col("date") == origin.date) if is_by_date else rows.withColumn("date", origin.date), whole


def _with_readers(table: TraceTable, rows: DataFrame) -> DataFrame:
    """Turn the row of each publish into one row for each subscription. So the files are read once, with one shuffle."""
    own, origin = F.col("event"), F.col("origin")
    is_publisher = (origin.role <= _OWN_DELIVERY) & (own.node_id == origin.node_id)
    routes = table.small(table.catalog.routes, ROUTES_DDL, "route_")
    routes = routes.withColumn("route_topic_id", F.explode(F.split("route_topic_ids", ",").cast("array<bigint>")))
    is_routed = (origin.topic_id == F.col("route_topic_id")) & (origin.realm_key == F.col("route_realm_key"))
    rows = rows.join(routes.drop("route_topic_ids"), (own.role == origin.role) & is_publisher & is_routed, "left")
    is_subscribed = (
        (F.col("route_id") == F.col("due_route_id"))
        & (F.expr("origin.at DIV route_slot_us") == F.col("due_slot"))
        & covers(F.col("due_begin_t"), F.col("due_end_t"), origin.at, table.settle_us)
    )
    rows = rows.join(table.small(table.catalog.due, DUE_DDL, "due_"), is_subscribed, "left")
    return rows.where(F.col("due_node_id").isNotNull() | ~is_publisher | (own.role > _RECEPTION))


def _by_reader(rows: DataFrame) -> DataFrame:
    """Sum up the events and subscriptions of each message at each node."""
    own, origin, state = F.col("event"), F.col("origin"), F.col("state")
    received_at = F.when(own.role == _RECEPTION, own.at)
    # The delivery of a reliable publish names its author. A relay names the neighbour, so it wins a tie.
    arrival_order = F.when(own.role == _RELAYED, 2 * own.at).otherwise(2 * received_at + 1)
    message = ("date", "topic", "msg_id", "origin", "refused", "is_kept", "is_held_for_all")
    return rows.groupBy(*message, F.coalesce("due_node_id", own.node_id).alias("node_id")).agg(
        F.min(received_at).alias("at"),
        F.min_by("sender", arrival_order).alias("sender"),
        F.sum("held").alias("open_holds"),
        F.min(F.when((own.role == _HELD) & (state == "acknowledged"), own.at)).alias("acknowledged_t"),
        (F.count_if((own.role == _HELD) & state.isin(*FAILED_HOLDS)) > 0).alias("has_failed_hold"),
        F.count(received_at).alias("times_delivered"),
        F.max(own.role == _DISCARD).alias("was_discarded"),
        F.max(own.role == _GIVEN_UP).alias("was_given_up"),
        F.min("due_ready_t").alias("ready_t"),
        F.max(own.role == _HELD).alias("was_held"),
        F.collect_set("due_group").alias("groups"),
        F.collect_set(F.when(F.col("due_ready_t") <= origin.at, F.col("due_group"))).alias("ready_groups"),
    )


def _with_holes(table: TraceTable, each: DataFrame) -> DataFrame:
    """Add ``inferred`` by `hides_arrival` and ``is_hidden`` by `hides_outcome`, where no trace shows the outcome."""
    holes = table.small(table.catalog.holes, HOLES_DDL).groupBy(F.col("node").alias("node_id"))
    holes = holes.agg(F.collect_list(F.struct(*TraceHoles._fields)).alias("holes"))
    is_known = F.col("at").isNotNull() | F.col("was_discarded") | F.col("was_given_up") | F.col("has_failed_hold")

    def in_some_hole(rule: Callable[[TraceHoles], Column]) -> Column:
        found = F.exists("holes", lambda hole: rule(TraceHoles(*(hole[name] for name in TraceHoles._fields))))
        return ~is_known & F.coalesce(found, F.lit(False))

    t0 = F.col("origin.at")
    return each.join(F.broadcast(holes), "node_id", "left").withColumns(
        {
            "inferred": in_some_hole(lambda hole: hides_arrival(hole, t0, F.col("acknowledged_t"))),
            "is_hidden": in_some_hole(lambda hole: hides_outcome(hole, t0, F.col("is_kept"), table.settle_us)),
        }
    )


def _is_served_elsewhere(message: WindowSpec) -> Column:
    """The rule of `served_elsewhere`, over one row for each message and node."""
    has_failed = F.col("was_given_up") | F.col("was_discarded")
    has_lost_job = F.col("was_given_up") | (F.col("was_discarded") & ~F.array_contains("groups", NO_GROUP))
    assigned = F.when(F.col("was_held") & ~has_lost_job, F.array_remove("groups", NO_GROUP))
    unserved = F.array_except("ready_groups", F.flatten(F.collect_list(assigned).over(message)))
    return ~has_failed & (F.size(unserved) == 0)


def _by_publish_date(table: TraceTable, rows: DataFrame) -> tuple[DataFrame, bool]:
    """Give each event every ``date`` that its publish may have, so that a filter on that date prunes all files.

    Events near midnight count for the neighbouring date, too. Returns False when clocks are too far apart for this,
    or when messages may have waited overnight.
    """
    least, most = table.catalog.ahead_us
    if most - least + SPREAD_US_MAX >= DAY_US or table.catalog.has_overnight_outage:
        return rows, False
    first, last = table.catalog.span_us
    if (first + least) // DAY_US == (last + most) // DAY_US:
        return rows, True
    at, date = F.col("event.at"), F.col("date")
    before = rows.where(date_at(at + (least - SPREAD_US_MAX)) < date).withColumn("date", F.date_sub(date, 1))
    after = rows.where(date_at(at + (most + SPREAD_US_MAX)) > date).withColumn("date", F.date_add(date, 1))
    return rows.unionByName(before).unionByName(after), True


def mesh_links(table: TraceTable) -> DataFrame:
    """One row for each time that a peer was in a node's mesh."""
    run = ["node_id", "run"]
    link = [*run, "realm_key", "topic_id", "peer_id"]
    change = ["date", "at", "seq", "kind"]
    rows = table.of_kinds("graft", "prune", "remove_peer", "leave")
    restated = table.of_kinds("mesh").where(F.col("reason") == RESTATED).withColumn("peer", F.explode("of_node.peers"))
    as_graft = {"peer_id": F.xxhash64("peer"), "kind": F.lit("graft"), "k": F.lit(KIND_CODES["graft"])}
    rows = rows.unionByName(restated.withColumns(as_graft))
    rows = rows.withColumn("realm_key", F.coalesce("realm_id", F.lit(0)))
    columns = [*link, "realm", "topic", "peer"]
    known = rows.where(is_kind("graft")).select(*columns).distinct()
    changes = rows.where(is_kind("graft", "prune")).select(*columns, *change)
    for kind, keys in (("remove_peer", [*run, "realm_key", "peer_id"]), ("leave", [*run, "realm_key", "topic_id"])):
        changes = changes.unionByName(rows.where(is_kind(kind)).select(*keys, *change).join(known, keys))
    in_order, is_up = Window.partitionBy(*link).orderBy("seq", "at"), F.col("kind") == "graft"
    changes = changes.withColumn("was_up", F.lag(is_up, 1, False).over(in_order)).where(is_up != F.col("was_up"))
    links = changes.withColumns({f"next_{name}": F.lead(name).over(in_order) for name in ("at", "kind")}).where(is_up)
    links = links.join(table.small(table.catalog.runs, RUNS_DDL), run, "left")
    links = links.withColumn("end_t", F.coalesce("next_at", F.greatest("last_t", "at")))
    return table.named(table.named(links, "node"), "peer").select(
        "date",
        _time("at", "start_time"),
        _time("end_t", "end_time"),
        table.realm_name(F.col("realm")).alias("realm"),
        *("topic", "node", "node_name", "peer", "peer_name"),
        F.col("next_kind").alias("ended_by"),
        ((F.col("end_t") - F.col("at")) / 1e6).alias("duration_s"),
    )


def requests(table: TraceTable) -> DataFrame:
    """One row for each request at each traced end."""
    return table.named(table.named(table.of_kinds("request"), "node"), "peer").select(
        "date",
        _time("at", "time"),
        *("node", "node_name", "peer", "peer_name", "of_app.name", "of_app.side", "of_app.outcome"),
        (F.col("of_app.duration_us") / 1000).alias("duration_ms"),
        *("size", "of_app.reply_size", "of_app.attempt"),
    )


def queue_messages(table: TraceTable) -> DataFrame:
    """One row for each queued message and channel; without a channel while none has taken it."""
    message = ["namespace", "queue", "msg_id"]
    rows = table.of_kinds("queue").select("date", "at", "seq", "node_id", "peer", "msg_id", "size", "of_app.*")
    state, whole = F.col("state"), Window.partitionBy(*message)

    def at(of_state: str) -> Column:
        return F.when(state == of_state, F.col("at"))

    rows = rows.withColumns(
        {
            "published_t": F.min(at("published")).over(whole),
            "first_t": F.min("at").over(whole),
            "date": F.min("date").over(whole),
            "size": F.max("size").over(whole),
            "is_taken": F.count("channel").over(whole) > 0,
        }
    ).where(F.col("channel").isNotNull() | ~F.col("is_taken"))
    latest = F.struct("at", "seq")
    each = rows.groupBy(*message, "channel", "date", "published_t", "first_t", "size").agg(
        *(F.max_by(name, latest).alias(name) for name in ("node_id", "state")),
        *(F.max(name).alias(name) for name in ("partition", "position")),
        F.min(at("handed_out")).alias("first_out_t"),
        F.max(at("handed_out")).alias("last_out_t"),
        F.max(at("finished")).alias("finished_t"),
        # The first hand-out says how long the message waited, even if its publish is not in the trace.
        F.min(F.when((state == "handed_out") & (F.col("attempt") == 1), F.col("duration_us"))).alias("waited_us"),
        (F.count(at("handed_out")) - F.count(at("released"))).alias("attempts"),
        F.count(at("timed_out")).alias("timeouts"),
        F.count(at("requeued")).alias("requeues"),
        F.max(F.when(state == "finished", F.col("service_us"))).alias("service_us"),
        F.max_by("peer", F.when(state == "handed_out", latest)).alias("last_worker"),
        F.substring_index(F.max("name"), "@", 1).alias("batch"),
        F.max("job").alias("job"),
    )
    first_out = F.col("first_out_t")
    each = each.withColumn("start_t", F.coalesce("published_t", first_out - F.col("waited_us"), "first_t"))
    return table.named(_with_member(table, each, "worker", F.col("last_worker")), "node").select(
        "date",
        _time("start_t", "publish_time"),
        table.realm_name(_unless_empty("namespace")).alias("realm"),
        *("queue", "channel"),
        _queue_id(F.col("partition"), F.col("position")).alias("message_id"),
        *("node", "node_name", "size", "state", "attempts", "timeouts", "requeues"),
        (F.coalesce(first_out - F.col("published_t"), "waited_us") / 1000).alias("wait_ms"),
        (F.coalesce("service_us", F.col("finished_t") - F.col("last_out_t")) / 1000).alias("service_ms"),
        _time("finished_t", "finish_time"),
        F.col("msg_id").alias("message_key"),
        *("worker", "worker_name", "batch", "job"),
    )


def _time(column: str, name: str) -> Column:
    return F.timestamp_micros(column).alias(name)


def _unless_empty(column: str) -> Column:
    return F.nullif(column, F.lit(""))


def _hex(base64: Column) -> Column:
    return F.lower(F.hex(F.try_to_binary(base64, F.lit("base64"))))


def _queue_id(partition: Column, position: Column) -> Column:
    number = F.shiftleft(F.coalesce(partition, F.lit(0)), QUEUE_POSITION_BITS).bitwiseOR(position)
    return F.lower(F.lpad(F.hex(number), 16, "0"))


def _message_id() -> Column:
    """The id as commands print it, and as ``dep2p trace why`` takes it."""
    app = F.col("of_app")
    receiver = F.when(app.state.isin("received", "repeated"), F.col("node")).otherwise(F.col("peer"))
    printed = F.when(is_kind("queue"), _queue_id(app["partition"], app.position)).when(
        is_kind("delivery"), F.concat(receiver, F.lit(":"), app.position.cast("string"))
    )
    return F.coalesce(printed, _hex(F.col("msg")))


class View(NamedTuple):
    """``during``: the columns of a row's first and last time. ``prunes``: whether ``date`` is the date of both."""

    build: Callable[[TraceTable], DataFrame]
    during: tuple[str, str]
    prunes: bool


VIEWS: Final = {
    "events": View(events, ("time", "time"), prunes=True),
    "deliveries": View(deliveries, ("publish_time", "publish_time"), prunes=True),
    "mesh_links": View(mesh_links, ("start_time", "end_time"), prunes=False),
    "requests": View(requests, ("time", "time"), prunes=True),
    "queue_messages": View(queue_messages, ("publish_time", "publish_time"), prunes=False),
}


def view(table: TraceTable, name: str, window_us: tuple[int, int] | None = None) -> DataFrame:
    """Return a view by its name; with ``window_us``, only its rows from the first time to before the second."""
    chosen = VIEWS[name]
    rows = chosen.build(table)
    if window_us is None:
        return rows
    (since, until), (least, most) = window_us, table.catalog.ahead_us
    if chosen.prunes:
        rows = rows.where(F.col("date").between(date_at(F.lit(since + least)), date_at(F.lit(until - 1 + most))))
    first, last = map(F.unix_micros, chosen.during)
    return rows.where((last >= since) & (first < until))
