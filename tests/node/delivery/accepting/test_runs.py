"""A batch that an author or a hub handles as one run ends exactly as its messages would one by one."""

from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from dep2p import Dep2pError, Node, Realm, StoreError, TraceSettings
from dep2p.client import Client
from dep2p.gossipsub.headers import NO_HEADERS, OwnHeader, message_headers
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.delivery.accepting.topic_entry import TopicEntry
from dep2p.node.delivery.receiving.arrival_checks import ArrivalChecks
from dep2p.node.delivery.receiving.topic_receiver import TopicReceiver
from dep2p.node.history.capture.chain import Chain
from dep2p.node.history.capture.recording.recorder import Recorder
from dep2p.node.history.capture.service import Captures
from dep2p.node.pubsub.trace_sink import RouterTrace
from dep2p.protocols.rights.right_set import RightSet
from dep2p.storage.delivery_store import SqliteDeliveryStore
from dep2p.testing import MemoryNetwork, run_seeded
from tests.node.history.capture.capture_setup import all_of, fleet, numbered
from tests.node.history.capture.repair_setup import stored as stored_bodies
from tests.node.tracing.tracing_setup import events_in, of_kind

HEADERS = [
    NO_HEADERS,
    *map(message_headers, [{"u": "C"}, {"u": bytes(600)}]),
    message_headers(None, {OwnHeader.MQTT_QOS: 1}),
]
BATCHES = st.lists(st.tuples(st.sampled_from(HEADERS), st.lists(st.integers(0, 5), min_size=1, max_size=9)), max_size=9)


@given(BATCHES, st.sampled_from([1, 2**32 - 5, 2**60]), st.sampled_from(["s.>", "s.0"]))
def test_a_chained_run_has_the_same_headers_and_notes(batches, seqno, pattern):
    notes = {}, {}
    singly, by_runs = (Chain(lambda: 2**50, SimpleNamespace(notes=each, note_all=each.update)) for each in notes)
    for headers, numbers in batches:
        topics = [pattern.replace(">", str(each)) for each in numbers]
        with patch("dep2p.node.history.capture.chain._STORED_MAX", 4):
            for topic, encoded in zip(topics, by_runs.extend(headers, topics, seqno, pattern, []), strict=True):
                chained = singly.headers(headers, topic, [pattern], [])
                singly.published(RpcMessage(b"", b"", seqno.to_bytes(8), topic, b"", headers=chained), [pattern])
                assert encoded == chained.encoded
                seqno += 1
        assert notes[0] == notes[1]


def spy(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@asynccontextmanager
async def site_and_hub(folder):
    network, realm = MemoryNetwork(latency_s=0.01), Realm.generate("team")
    here, there = network.host(), network.host()
    async with (
        Node.open(realm, host=there, identity=there.identity, data_dir=folder / "hub") as hub,
        Client.embedded(realm, host=here, identity=here.identity, data_dir=folder / "site") as site,
    ):
        await hub.connect((await site.listen_addrs())[0])
        await hub.queues.of().create("readings", {"capture": "s.>"})
        await trio.sleep(10)
        with trio.fail_after(400):
            yield site, hub


async def burst(site, topics, first=0):
    """Publish from a task each, numbered in the order of their starts; return the errors."""
    numbers, errors = count(), {}

    async def publish():
        at = next(numbers)
        try:
            await (await site.publish_reliably(topics[at], b"%d" % (first + at), ttl_s=20)).wait()
        except Dep2pError as error:
            errors[at] = error

    async with trio.open_nursery() as nursery:
        for _ in topics:
            nursery.start_soon(publish)
    return errors


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.long) for each in range(1, 10))])
def test_both_paths_store_the_same_bytes_at_the_same_offsets(tmp_path, seed):
    def stored(folder):
        rows, rng = [], Random(seed)

        async def main():
            async with site_and_hub(folder) as (site, hub):
                for first in range(0, 120, 40):
                    assert not await burst(site, [f"s.{rng.randrange(9)}" for _ in range(rng.randint(5, 40))], first)
                inspector, realm_id = hub.queue_store.engine.inspector, hub.membership().realm_id
                rows.extend(await inspector.read_log(realm_id, "readings", after=None, items_max=200))

        with patch("dep2p.node.history.capture.realm_clock.RealmClock.now_us", return_value=2**50):
            run_seeded(main, seed=seed)
        return [(each.seq, each.attributes, each.body) for each in rows]

    with spy(TopicEntry, "_publish_batch") as published, spy(TopicReceiver, "_capture_and_confirm") as captured:
        by_runs = stored(tmp_path / "a")
    assert published.called and captured.called and len(by_runs) >= 15
    with (
        patch.object(TopicEntry, "_is_captured_batch", return_value=False),
        patch.object(TopicReceiver, "_is_only_for_captures", return_value=False),
    ):
        assert stored(tmp_path / "b") == by_runs


async def test_a_trace_and_a_subscriber_of_another_topic_do_not_end_the_runs(autojump_clock, tmp_path):
    async with site_and_hub(tmp_path) as (site, hub), hub.subscribe("alarms.>"):
        await hub.tracer.start(tmp_path / "trace", TraceSettings())
        with spy(ArrivalChecks, "admitted") as singly, spy(RouterTrace, "delivered_directly") as traced:
            assert not await burst(site, ["s.1", "s.2"] * 10)
        assert (singly.call_count, traced.call_count) == (0, 20)


async def test_a_message_that_a_repair_stores_just_before_its_author_is_traced_once(autojump_clock, tmp_path):
    async def store(recorder, messages, deadlines, real=Recorder.store):
        assert await recorder.store_repaired([(each, 2**52, None) for each in messages])
        return await real(recorder, messages, deadlines)

    async with site_and_hub(tmp_path) as (site, hub):
        await hub.tracer.start(tmp_path / "trace", TraceSettings())
        with patch.object(Recorder, "store", store):
            assert not await burst(site, ["s.1"])
        await hub.tracer.stop("done")
    assert len(of_kind(events_in(tmp_path / "trace"), "deliver")) == 1


@pytest.mark.parametrize("options", [{"topic": "s.2"}, {"topic": "*.2"}, {"topic": "s.2", "keep_seat": False}], ids=str)
@pytest.mark.parametrize("is_during_commit", [False, True])
async def test_a_subscriber_of_one_of_the_topics_gets_its_messages(autojump_clock, tmp_path, options, is_during_commit):
    got = []

    async def handle(message):
        got.append(message.body)

    async def store(captures, messages, deadlines, real=Captures.store):
        if not captures._pubsub.logged.programs("s.2"):
            hub.on_message(**options)(handle)
            await hub.handlers_ready()
        return await real(captures, messages, deadlines)

    async with site_and_hub(tmp_path) as (site, hub):
        with patch.object(Captures, "store", store):
            if not is_during_commit:
                assert not await burst(site, ["s.1"])
            assert not await burst(site, ["s.2", "s.1"] * 10)
    assert got == numbered(0, 20)[::2]


async def test_a_failed_commit_fails_each_call_and_leaves_no_gap(autojump_clock, tmp_path):
    async with site_and_hub(tmp_path) as (site, hub), hub.subscribe("s.>", durable="x") as messages:
        assert not await burst(site, ["s.1"] * 10)
        with patch.object(SqliteDeliveryStore, "commit", side_effect=StoreError("the disk has failed")):
            assert [type(each) for each in (await burst(site, ["s.1"] * 10, 99)).values()] == [StoreError] * 10
        assert not await burst(site, ["s.1"] * 10, 10)
        assert await all_of(messages, 5) == numbered(0, 20)


async def test_the_hub_refuses_a_topic_without_the_right_inside_a_run(autojump_clock, tmp_path):
    async with site_and_hub(tmp_path) as (site, hub):
        with patch.object(hub.membership().rights, "of", return_value=RightSet.parse("publish:s.1")):
            assert list(await burst(site, ["s.1"] * 9 + ["s.2"] + ["s.1"] * 9)) == [9]


async def test_a_message_that_the_capture_refuses_fails_alone(autojump_clock, tmp_path):
    async with site_and_hub(tmp_path) as (site, hub):
        await hub.queues.of().create("small", {"capture": "t.>", "message_bytes_max": 1})
        await trio.sleep(5)
        assert list(await burst(site, ["t.1"] * 11)) == [10]


async def test_the_hub_refuses_a_message_over_its_own_size_limit_inside_a_run(autojump_clock):
    async with fleet(2) as (hub, site):
        core = hub.pubsub().logged._router.publisher._core
        small = replace(core.params, message_bytes_max=500)
        with patch.object(core, "params", small), patch.object(hub.pubsub(), "params", small):
            await publish_together(site, [b"0", bytes(600), b"2"])
        assert await stored_bodies(hub) == [b"0", b"2"]


async def test_the_hubs_validator_judges_each_message_of_a_run(autojump_clock):
    async with fleet(2) as (hub, site):
        (await hub.join("sensors.a")).add_validator(lambda message: message.body != b"1")
        await publish_together(site, numbered(0, 3))
        assert await stored_bodies(hub) == [b"0", b"2"]


async def test_the_hub_stores_no_run_on_an_invalid_topic(autojump_clock):
    async with fleet(2) as (hub, site):
        core = hub.pubsub().logged._router.publisher._core
        with patch.object(core, "params", replace(core.params, topic_bytes_max=20)):
            await publish_together(site, [b"long"] * 2, "sensors." + "a" * 20)
            await publish_together(site, [b"short"])
        assert await stored_bodies(hub) == [b"short"]


async def publish_together(node, bodies, topic="sensors.a"):
    for body in bodies:
        await node.publish_reliably(topic, body)
    await trio.sleep(5)
