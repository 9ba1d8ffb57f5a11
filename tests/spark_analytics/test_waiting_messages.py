"""A reliable message that waits for its program is delivered when the program gets it, and never if it stays away."""

import pytest
import trio

from dep2p import Node, Realm
from dep2p.spark_analytics.api import analyze
from dep2p.testing import MemoryNetwork, run_seeded
from dep2p.traces import schema
from tests.node.delivery.log.log_setup import numbers, read
from tests.simulation.fleet import Peers
from tests.simulation.plan import Actor, Plan, Step
from tests.spark_analytics.app_trace import START_US, write_node
from tests.spark_analytics.fleet_truth import reported_counts, traced, true_counts

COUNT = 5


async def outage_of_a_program(folder, does_return):
    network, realm = MemoryNetwork(latency_s=0.01), Realm.generate("team")

    def opened(name):
        host = network.host()
        return Node.open(realm, host=host, identity=host.identity, data_dir=folder / name, trace_dir=folder / "traces")

    async with opened("author") as author, opened("reader") as reader:
        await author.connect(reader.listen_addrs()[0])
        async with reader.subscribe("orders", keep_seat=True):
            await trio.sleep(10)
        for body in numbers(COUNT):
            await author.publish_reliably("orders", body, ttl_s=100)
        await trio.sleep(10)
        if does_return:
            async with reader.subscribe("orders", keep_seat=True) as orders:
                assert await read(orders) == numbers(COUNT)
        await trio.sleep(150)


def counts_of(report):
    (topic,) = report.figures["topics"]
    return topic["deliveries"], topic["repeated_deliveries"]


@pytest.mark.parametrize(("does_return", "delivered"), [(True, COUNT), (False, 0)])
def test_what_waits_in_a_seat_is_delivered_once_its_program_has_it(tmp_path, does_return, delivered):
    run_seeded(outage_of_a_program, tmp_path, does_return, seed=1)
    report = analyze(tmp_path / "traces")
    assert counts_of(report) == (delivered, 0)
    assert not does_return or [each for each in report.findings if each.level != "note"] == []


@pytest.mark.long
def test_spark_counts_those_deliveries_too(tmp_path, spark_engine):
    run_seeded(outage_of_a_program, tmp_path, True, seed=1)
    on_spark = analyze(tmp_path / "traces", engine=spark_engine)
    assert (counts_of(on_spark), on_spark.findings) == ((COUNT, 0), analyze(tmp_path / "traces").findings)


def test_a_message_that_is_held_for_all_readers_waits_only_for_those_that_lack_it(tmp_path):
    published_us, end_us = START_US + 30_000_000, START_US + 70_000_000
    author = [
        schema.PublishEvent(1, "a", 0, published_us, b"order", "orders"),
        schema.HoldEvent(1, "a", 0, published_us, b"order", "orders", "held"),
    ]
    served = [
        schema.JoinEvent(1, "b", 0, START_US, "orders"),
        schema.DeliverEvent(1, "b", 0, published_us + 1_000, b"order", "orders", "a"),
    ]
    lacking = [schema.JoinEvent(1, "c", 0, START_US, "orders")]
    for node, events in (("a", author), ("b", served), ("c", lacking)):
        write_node(tmp_path, node, [*events, schema.JoinEvent(1, node, 0, end_us, "other")])
    (topic,) = analyze(tmp_path).figures["topics"]
    assert (topic["expected"], topic["missing_deliveries"], topic["waiting_deliveries"]) == (1, 0, 1)


def test_the_pause_of_a_hub_loses_and_repeats_nothing_and_no_uplink_is_blamed(tmp_path):
    readers = Actor("at hub", "program", 0, "topic0"), Actor("at leaf", "program", 2, "topic0")
    sends = (Step(1 + number / 2, "send", 1, "s", count=1) for number in range(90))
    steps = tuple(sorted([*sends, Step(6, "freeze", 0, lasts_s=30)], key=lambda each: each.at_s))
    plan = Plan(0, "leaves", 3, senders=(Actor("s", "publish", 1, "topic0"),), readers=readers, steps=steps)
    history, report = traced(plan, tmp_path)
    assert reported_counts(report) == true_counts(history) and counts_of(report)[1] == 0
    alarms = {(each.kind, each.subject) for each in report.findings if each.level != "note"}
    assert alarms == {("silent", Peers(plan)[0]), ("backlog", Peers(plan)[1])}
