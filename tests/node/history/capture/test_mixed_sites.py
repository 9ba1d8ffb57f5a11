"""A site's programs and MQTT clients reach a capture by two lanes, so their messages pass each other in its log."""

from random import Random

import pytest
import trio

from dep2p import CaughtUp
from dep2p.base.topic_patterns import matcher
from dep2p.node.history.capture.service import Captures
from tests.node.history.capture.capture_setup import all_of, fleet, gaps_marked, numbered
from tests.node.history.capture.mixed_site import PATTERN, is_from_client, signed_by

TOPICS = ["sensors.a.1", "sensors.a.2", "sensors.b"]
FILTERS = [PATTERN, "sensors.a.*", "sensors.b"]


async def history(node, name, since_s):
    found = []
    async with node.subscribe(name, since_s=since_s, caught_up=True) as items:
        while not isinstance(item := await anext(items), CaughtUp):
            found.append(getattr(item, "body", item))
    return found


@pytest.fixture
def requests(monkeypatch):
    asked = []

    def ask(captures, source, request, reply, real=Captures.ask):
        asked.append(request)
        return real(captures, source, request, reply)

    monkeypatch.setattr(Captures, "ask", ask)
    return asked


def as_lanes_bring(messages, rng):
    lanes, stored = [[each for each in messages if is_from_client(each) == kind] for kind in (False, True)], []
    while waiting := [each for each in lanes if each]:
        lane, count = rng.choice(waiting), rng.choice([1, 1, 2, 10])
        stored += lane[:count]
        del lane[:count]
    return stored


async def test_a_backlog_of_both_lanes_is_read_in_pages_and_in_the_authors_order(autojump_clock, requests):
    async with fleet(1) as (hub,):
        messages = signed_by(hub, [(TOPICS[number % 3], number % 2) for number in range(3_000)])
        await hub.services().captures.store(sorted(messages, key=is_from_client))
        for name in FILTERS:
            requests.clear()
            assert await history(hub, name, 60) == [each.data for each in messages if matcher(name)(each.topic)]
            assert len(requests) < 25


async def test_a_recent_start_does_not_search_the_authors_older_history(autojump_clock, requests, monkeypatch):
    monkeypatch.setattr("dep2p.protocols.capture.log_index._STEP_KEYS", 4)
    async with fleet(1) as (hub,):
        messages = signed_by(hub, [("sensors.b", number == 101) for number in range(102)])
        await hub.services().captures.store(messages[:100])
        await trio.sleep(10)
        await hub.services().captures.store([messages[101], messages[100]])
        assert await history(hub, PATTERN, 5) == numbered(100, 102)
        assert len(requests) < 8


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(each, marks=pytest.mark.long) for each in range(2, 40))])
async def test_a_reader_may_start_anywhere_without_a_gap(autojump_clock, monkeypatch, seed):
    rng, count = Random(seed), 40
    monkeypatch.setattr("dep2p.node.history.capture.recording.log_loader._PAGE_ITEMS", [7, 1_024][seed % 2])
    async with fleet(1) as (hub,):
        stored = as_lanes_bring(signed_by(hub, [(rng.choice(TOPICS), rng.random() < 0.5) for _ in range(count)]), rng)
        starts_s = []
        for message in stored:
            await trio.sleep(0.1)
            starts_s.append(trio.current_time())
            await trio.sleep(0.1)
            await hub.services().captures.store([message])
        for start, start_s in enumerate(starts_s):
            for name in FILTERS:
                got = await history(hub, name, trio.current_time() - start_s)
                wanted = [each for each in stored[start:] if matcher(name)(each.topic)]
                assert len(got) == len(wanted), (start, name, got)
                for kind in (False, True):
                    of_lane = [each.data for each in wanted if is_from_client(each) == kind]
                    assert [each for each in got if each in of_lane] == of_lane


async def test_the_loss_of_a_lanes_first_message_since_the_start_is_a_gap(autojump_clock):
    async with fleet(1) as (hub,):
        first, _lost, last = signed_by(hub, [("sensors.b", False), ("sensors.b", True), ("sensors.b", True)])
        await hub.services().captures.store([first, last])
        async with hub.subscribe(PATTERN, since_s=60) as messages:
            assert gaps_marked(await all_of(messages, 5)) == [b"0", "gap", b"2"]


async def test_a_reader_without_a_time_limit_misses_an_authors_first_message(autojump_clock):
    async with fleet(1) as (hub,):
        await hub.services().captures.store(signed_by(hub, [("sensors.b", False)] * 2)[1:])
        assert gaps_marked(await history(hub, PATTERN, float("inf"))) == ["gap", b"1"]
