"""The route of a reliable publish that members have forwarded."""

from dep2p.spark_analytics.api import analyze, why
from dep2p.traces import schema
from dep2p.traces.schema import SCHEMA_VERSION as V
from tests.spark_analytics.app_trace import START_US, write_node

T0, MESSAGE = START_US + 10**9, bytes(range(16))


def test_trees_hops_and_links_follow_relays_which_are_no_deliveries(tmp_path):
    def member(name, neighbour, relayed_us, delivered_us=None):
        reason = schema.FORWARDED_BY + neighbour
        events = [schema.HoldEvent(V, name, 0, T0 + relayed_us, MESSAGE, "orders", "relayed", reason=reason)]
        if delivered_us:
            events.append(schema.DeliverEvent(V, name, 0, T0 + delivered_us, MESSAGE, "orders", "author"))
        events += [
            schema.JoinEvent(V, name, 0, START_US, "orders"),
            schema.LeaveEvent(V, name, 0, T0 + 10**9, "orders"),
        ]
        write_node(tmp_path, name, sorted(events, key=lambda each: each.t))

    write_node(tmp_path, "author", [schema.PublishEvent(V, "author", 0, T0, MESSAGE, "orders")])
    member("slow", "author", 100, 9_000)
    member("failing", "slow", 300)
    member("far", "failing", 600, 600)
    member("direct", "far", 900, 50)
    tables = analyze(tmp_path).tables
    assert sorted(tables["links"]["delay_max"]) == [50, 100, 200, 300]
    assert dict(tables["hops"][["hops", "deliveries"]].to_numpy()) == {1: 2, 3: 1}
    story = why(MESSAGE.hex(), tmp_path)
    assert {each.node: (each.parent, each.latency_ms) for each in story.tree[1:]} == {
        "slow": ("author", 9),
        "failing": ("slow", 0.3),
        "far": ("failing", 0.6),
        "direct": ("author", 0.05),
    }
    assert [each.node for each in story.lost] == ["failing"]
    assert tables["spread"][["eligible", "reached"]].to_numpy().tolist() == [[4, 3]]
