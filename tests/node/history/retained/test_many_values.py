"""Concurrent retained publishes share their requests, and a narrow read tests few topics."""

from collections import Counter
from operator import attrgetter
from random import Random

import pytest
import trio
from msgspec.structs import replace

from dep2p import Dep2pError, Limits, PeerNotFoundError, QueueFullError, StoreError
from dep2p.base.topic_patterns import matcher, matches
from dep2p.node.history.retained import table
from dep2p.node.history.retained.service import RetainedValues
from dep2p.node.history.retained.table import KeptValue, ValueTable
from dep2p.protocols.capture.retained_wire import PrepareValue, PutValues
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.history.capture.capture_setup import all_of
from tests.node.history.retained.retained_setup import kept, read, service
from tests.node.realm.rights.certificates import certify

KEY = attrgetter("key")
VALUES = {f"a.{each}": b"%d" % each for each in range(40)}


async def publish_all(node, values):
    """Return the errors by topic."""
    errors = {}

    async def publish(topic, body):
        try:
            await node.publish(topic, body, retain=True)
        except Dep2pError as error:
            errors[topic] = error

    async with trio.open_nursery() as nursery:
        for each in values:
            nursery.start_soon(publish, *each)
    return errors


@pytest.fixture
def requests(monkeypatch):
    """The requests that keepers get from other members, as (keeper, request)."""
    perform, found = RetainedValues._perform, []

    async def noted(values, peer, request):
        if peer != values._keepers.own:
            found.append((values._keepers.own, request))
        return await perform(values, peer, request)

    monkeypatch.setattr(RetainedValues, "_perform", noted)
    return found


async def test_concurrent_publishes_share_their_requests_and_reach_each_keeper_once(autojump_clock, requests):
    async with open_nodes(2) as (first, second):
        await first.publish("a.0", b"old", retain=True)
        await trio.sleep(10)
        requests.clear()
        assert await publish_all(first, VALUES.items()) == {}
        await trio.sleep(1)
        assert Counter(type(each) for _, each in requests) == {PrepareValue: 1, PutValues: 1}
        assert kept(first) == kept(second) == VALUES


async def test_on_a_slow_link_too_a_value_reaches_each_keeper_once(autojump_clock, requests):
    async with open_nodes(2, network=MemoryNetwork(latency_s=0.2)) as (first, second):
        await first.publish("a.0", b"old", retain=True)
        await trio.sleep(10)
        requests.clear()
        assert await publish_all(first, VALUES.items()) == {}
        await trio.sleep(5)
        assert [len(each.rows) for _, each in requests if isinstance(each, PutValues)] == [len(VALUES)]
        assert kept(second) == VALUES


@pytest.mark.parametrize("is_refused", [False, True])
async def test_a_partner_that_misses_the_authors_request_gets_the_values_as_changes(
    autojump_clock, monkeypatch, is_refused
):
    perform = RetainedValues._perform

    async def failing(values, peer, request):
        if isinstance(request, PutValues) and not request.is_repair and peer != values._keepers.own:
            await trio.sleep(0.5 if is_refused else 60)
            raise StoreError("the disk is away")
        return await perform(values, peer, request)

    async with open_nodes(2) as (first, second):
        await first.publish("a.0", b"old", retain=True)
        await trio.sleep(10)
        monkeypatch.setattr(RetainedValues, "_perform", failing)
        assert await publish_all(first, VALUES.items()) == {}
        await trio.sleep(1)
        assert kept(second) == VALUES


async def test_tasks_that_begin_apart_come_to_share_their_commits(autojump_clock, requests):
    async def publish_often(topic, delay_s):
        await trio.sleep(delay_s)
        for number in range(10):
            await first.publish(topic, b"%d" % number, retain=True)

    async with open_nodes(2, network=MemoryNetwork(latency_s=0.002)) as (first, _):
        await first.publish("a.0", b"old", retain=True)
        await trio.sleep(10)
        requests.clear()
        async with trio.open_nursery() as nursery:
            for number, topic in enumerate(VALUES):
                nursery.start_soon(publish_often, topic, number % 2 / 1_000)
        assert [len(each.rows) for _, each in requests if isinstance(each, PutValues)] == [len(VALUES)] * 10


async def test_a_subscriber_gets_all_concurrent_values_of_a_topic_and_ends_with_the_kept_one(autojump_clock):
    async with open_nodes(3) as (author, _, reader), reader.subscribe("a", retained=True) as messages:
        await all_of(messages, 5)
        assert await publish_all(author, [("a", body) for body in VALUES.values()]) == {}
        got = await all_of(messages, 5)
        assert sorted(got) == sorted(VALUES.values()) and await read(reader) == {"a": got[-1]}


async def test_a_keeper_that_answers_only_the_first_topic_is_asked_for_the_others(autojump_clock, monkeypatch):
    """That is what a keeper of 0.14.0 does."""
    perform = RetainedValues._perform

    async def old_perform(values, peer, request):
        return await perform(values, peer, replace(request, more=[]) if isinstance(request, PrepareValue) else request)

    monkeypatch.setattr(RetainedValues, "_perform", old_perform)
    async with open_nodes(3) as (author, _, reader):
        assert await publish_all(author, VALUES.items()) == {}
        assert await read(reader) == VALUES


async def test_only_the_publishes_that_find_no_room_fail(autojump_clock):
    async with open_nodes(1, limits=Limits(retained_items_max=25)) as (node,):
        errors = await publish_all(node, VALUES.items())
        assert {type(each) for each in errors.values()} == {QueueFullError} and len(errors) == 15
        assert kept(node) == {topic: body for topic, body in VALUES.items() if topic not in errors}


async def test_a_keeper_checks_the_right_to_each_topic_of_a_request(autojump_clock):
    async with open_nodes(2) as (keeper, author):
        certify(author, "publish:a.0 subscribe", at=[keeper])
        await trio.sleep(1)
        ask = service(author)._keepers.ask
        with pytest.raises(Dep2pError, match=r"a\.1"):
            await ask(keeper.peer_id, PrepareValue("a.0", 1, [("a.1", 1)]), object)


async def test_a_keeper_hears_only_of_the_topics_that_it_may_read(autojump_clock, requests):
    async with open_nodes(2) as (keeper, author):
        certify(keeper, "subscribe:a.1 subscribe:a.2", at=[author])
        await trio.sleep(1)
        assert await publish_all(author, VALUES.items()) == {}
        asked = [each for to, each in requests if to == keeper.peer_id and isinstance(each, PrepareValue)]
        assert {topic for each in asked for topic in (each.topic, *dict(each.more))} == {"a.1", "a.2"}
        assert kept(keeper) == {"a.1": b"1", "a.2": b"2"} and kept(author) == VALUES


async def test_without_a_keeper_each_publish_names_its_own_topic(autojump_clock):
    network = MemoryNetwork()
    async with open_nodes(2, network=network) as (keeper, author):
        network.partition(keeper.peer_id, author.peer_id)
        service(author)._keepers.ranked = lambda _topic: _returning([keeper.peer_id])
        errors = await publish_all(author, VALUES.items())
        assert errors.keys() == VALUES.keys()
        assert all(
            isinstance(error, PeerNotFoundError) and repr(topic) in str(error) for topic, error in errors.items()
        )


async def _returning(value):
    return value


def put(values, topic):
    number = values.end + 1
    values.put(KeptValue(topic, (number, 0, b""), b"", b"1", 1, 0, 10**9, number.to_bytes(16), b""), 0)


def all_changes(values, pattern, after, count):
    found = []
    while after < values.end:
        changes, after = values.changed(pattern, after, count)
        found += [each.topic for _, each in changes]
    return found


@pytest.mark.parametrize("pattern", ["site.7.>", "site.7.*", "*.7.temp", "site.*.alarm", "other.>"])
def test_a_narrow_pattern_tests_few_topics(monkeypatch, pattern):
    values, tested = ValueTable(10**6, 10**9, print), []
    topics = [f"site.{site}.{kind}" for site in range(1_000) for kind in ("temp", "wind")] + ["site.3.alarm"]
    for topic in topics:
        put(values, topic)
    monkeypatch.setattr(table, "matcher", lambda each: lambda topic: tested.append(topic) or matcher(each)(topic))
    assert all_changes(values, pattern, 0, 100) == [each for each in topics if matches(pattern, each)]
    assert len(tested) <= 2


@pytest.mark.parametrize("topics", [5, 3_000])
def test_the_keys_are_those_of_the_values_whenever_they_are_read(topics):
    random, values = Random(1), ValueTable(10**6, 10**9, print)
    for number in range(1, 6_001):
        if (value := values.get(topic := f"a.{random.randrange(topics)}")) and random.random() < 0.3:
            values.discard(topic)
            if random.random() < 0.5:  # repair brings it back
                values.put(value, 0)
        else:
            put(values, topic)
        if not number % 2_000:
            assert [values.by_key(key) for key, _ in values.keys.items()] == sorted(values.values(), key=KEY)


def test_pages_have_each_change_once_and_in_order_while_values_come_and_go():
    random, values, order = Random(1), ValueTable(10**6, 10**9, print), {}
    for _ in range(3_000):
        topic = ".".join(random.choices("abcdef", k=random.randint(1, 3)))
        if order.pop(topic, None) and random.random() < 0.5:
            values.discard(topic)
        else:
            put(values, topic)
            order[topic] = values.end
        pattern, after = random.choice(["a.b.>", "*.c", "a.*.d", "b.>", ">"]), random.randrange(values.end)
        if random.random() < 0.1:
            wanted = [each for each, seq in order.items() if seq > after and matches(pattern, each)]
            assert all_changes(values, pattern, after, random.choice([3, 100])) == wanted
