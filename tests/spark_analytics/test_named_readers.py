"""The report and `why` name MQTT clients, readers of history, reliable messages and members without a trace."""

import re

import pytest
import trio
import trio.testing

from dep2p import HistoryGap
from dep2p.spark_analytics.api import analyze, why
from tests.daemon.mqtt.world import open_sites
from tests.node.tracing.virtual_time import start_traces


async def _scene(place):
    async with open_sites(natives=2, backlog_bytes_max=50_000) as (site, ann, bob):
        for node, name in ((site.node, "gateway-kitchen"), (ann, "ann"), (bob, "untraced-bob")):
            node.set_fields({"name": name})
        await ann.queues.of().create("readings", {"capture": "t.>", "capture_last": True})
        await site.subscriber("t/+", "<stuck>", stream=site.open(is_lockstep=True))
        await trio.sleep(10)
        await start_traces([site.node, ann], place)
        await site.subscriber("u/#", "elsewhere")
        await (await site.subscriber("t/a", "gone")).drop()
        await trio.sleep(10)
        ids = [(await ann.publish("t.a", bytes(10_000))).id.hex() for _ in range(20)]
        captured = await site.node.publish("t.b.c", b"x")
        await trio.sleep(15)
        async with site.node.subscribe("t.>", since_s=3_600) as history:
            assert isinstance(await anext(history), HistoryGap)
        lost = await ann.send(bob.peer_id, "mail", b"x", reliable=True, ttl_s=7)
        await (
            await (await ann.join("u.orders")).publish(b"x", reliable=True, critical_peers=[site.node.peer_id])
        ).wait()
        await trio.sleep(20)
    return {"ids": ids, "lost": lost.id, "captured": captured.id.hex()}


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    place = tmp_path_factory.mktemp("named")
    found = trio.run(_scene, place, clock=trio.testing.MockClock(autojump_threshold=0))
    return found | {"place": place, "report": analyze(place)}


def test_findings_name_who_lost_what(scene):
    texts = {item.kind: item.text for item in scene["report"].findings}
    assert texts["slow-subscriber"].startswith("MQTT client <stuck> at gateway-kitchen dropped")
    assert "_scene at gateway-kitchen met 1 gap in the history of t.>" in texts["history-gap"]
    assert "to untraced-bob: 1; 1 for handler mail in " in texts["lost-messages"]


def test_why_names_clients_readers_of_history_and_handlers(scene):
    first, last = (why(scene["ids"][at], scene["place"]) for at in (0, -1))
    assert [text for text in first.tree[1].programs if "client" in text] == ["matched a filter of MQTT client <stuck>"]
    assert "dropped by MQTT client <stuck>: its buffer was full" in last.tree[1].programs
    (reader,) = first.stored_readers
    assert "_scene read the history of t.>, with a gap" in reader.text
    assert why(scene["lost"], scene["place"]).steps[0].text.startswith("accepted for untraced-bob (handler mail in ")


def test_why_names_the_queue_that_captures_a_message(scene):
    assert why(scene["captured"], scene["place"]).tree[1].programs == ("given to the queue readings",)


def test_the_page_has_whole_names_and_the_ids_that_commands_print(scene):
    page = scene["report"].html()
    assert any(each in page for each in scene["ids"]) and "topic u.orders in " in page
    assert ">gateway-kitchen</text>" in page and "12D3KooW…" not in page and "<stuck>" not in page


def test_the_map_of_delays_has_a_member_that_only_publishes(scene):
    assert re.search(r"<title>gateway-kitchen: at most [\d.]+ ms, from ann</title>", scene["report"].html())
