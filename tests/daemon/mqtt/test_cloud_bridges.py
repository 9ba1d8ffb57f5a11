"""No limit of the other broker jams a bridge, and no message goes in circles."""

import pytest
import trio

from tests.daemon.mqtt.cloud import CLOSE, IGNORE, StandInCloud, rate_limit, size_and_depth_limit
from tests.daemon.mqtt.world import open_sites, string

PHOTO, DEEP = bytes(200_000), "up/1/2/3/4/5/6/7/8"
TOPICS = [{"filter": "up/#"}, {"filter": "both/#", "direction": "both"}]


def bridged(version="5", count=1, **more):
    bridge = {"name": "cloud", "address": "cloud.invalid:1", "tls": False, "version": version, "topics": TOPICS}
    return open_sites(count, bridges=[bridge | more])


def readings(count):
    return [b"%04d" % each for each in range(count)]


async def send(site, topic, *payloads, qos=1, **options):
    device = await site.connect()
    await device.send(b"".join(device.publish_packet(topic, each, qos, **options) for each in payloads))
    await trio.sleep(0.1)


async def drained(site, within_s=300):
    with trio.fail_after(within_s):
        while site.server.status().backlog:  # noqa: ASYNC110
            await trio.sleep(1)


@pytest.mark.long_except("5-151")
@pytest.mark.parametrize(("version", "answer"), [("3.1.1", IGNORE), ("3.1.1", CLOSE), ("5", 0x97)])
async def test_a_backlog_crosses_a_rate_limit(autojump_clock, version, answer):
    async with StandInCloud(rate_limit(answer)).running() as cloud, bridged(version) as (site,):
        await send(site, "up/a", *readings(1_200))
        await drained(site, 60)
        assert list(dict.fromkeys(reversed(cloud.payloads))) == readings(1_200)[::-1]
        assert not site.server.outbox.failed_count


async def test_a_stated_rate_needs_one_connection(autojump_clock):
    async with StandInCloud(rate_limit(CLOSE)).running() as cloud, bridged(publishes_per_s=100) as (site,):
        await send(site, "up/a", *readings(400))
        await drained(site)
        assert (cloud.payloads, cloud.connects) == (readings(400), 1)


@pytest.mark.parametrize(("version", "answer"), [("3.1.1", CLOSE), ("3.1.1", IGNORE), ("5", 0x90), ("5", 0x83)])
async def test_refused_messages_are_set_aside_through_a_crash_and_can_be_replayed(autojump_clock, version, answer):
    async with StandInCloud(size_and_depth_limit(answer)).running() as cloud, bridged(version) as (site,):
        await send(site, "up/a", b"first", PHOTO)
        await send(site, DEEP, b"deep")
        await send(site, "up/a", *readings(20))
        await drained(site)
        assert list(dict.fromkeys(cloud.payloads)) == [b"first", *readings(20)]
        await trio.sleep(1)
        await site.restart()
        photo, deep = site.server.outbox.failed()
        assert (photo.peer, photo.topic, photo.size_bytes, deep.size_bytes) == ("$bridge/cloud", "up.a", 200_000, 4)
        cloud.judge, cloud.taken = lambda _message: 0, []
        assert await site.server.outbox.forget(deep.id, None) == await site.server.outbox.replay(None, None) == 1
        await drained(site)
        assert cloud.payloads == [PHOTO]
        await site.restart()
        assert not site.server.outbox.failed_count


async def test_an_announced_size_limit_costs_no_connection(autojump_clock):
    async with StandInCloud(limits=b"\x27\0\2\0\0").running() as cloud, bridged() as (site,):
        await send(site, "up/a", PHOTO, b"next")
        assert (cloud.payloads, cloud.connects, site.server.outbox.failed_count) == ([b"next"], 1, 1)


async def test_a_topic_that_is_always_refused_does_not_slow_the_others(autojump_clock):
    async with StandInCloud(size_and_depth_limit(CLOSE)).running() as cloud, bridged("3.1.1") as (site,):
        await send(site, DEEP, *readings(200))
        await send(site, "up/a", *readings(5))
        await drained(site, 60)
        assert (cloud.payloads, site.server.outbox.failed_count) == (readings(5), 200)


async def test_a_retained_photo_of_qos_0_does_not_end_every_connection(autojump_clock):
    async with StandInCloud(size_and_depth_limit(CLOSE)).running() as cloud, bridged("3.1.1") as (site,):
        await send(site, "up/photo", PHOTO, qos=0, retain=True)
        await trio.sleep(10)
        await send(site, "up/a", b"next")
        await drained(site)
        assert (set(cloud.payloads), site.server.outbox.failed_count) == ({b"next"}, 1)


@pytest.mark.parametrize(("answer", "login_code"), [(CLOSE, 0), (IGNORE, 0), (0x97, 0), (0x80, 0), (CLOSE, 0x87)])
async def test_a_spent_quota_or_a_wrong_login_sets_nothing_aside(autojump_clock, answer, login_code):
    async with StandInCloud(lambda _message: answer).running() as cloud, bridged() as (site,):
        cloud.login_code = login_code
        await send(site, "up/a", *readings(10))
        await trio.sleep(300)
        cloud.judge, cloud.login_code = lambda _message: 0, 0
        await drained(site)
        assert (cloud.payloads[-10:], site.server.outbox.failed_count) == (readings(10), 0)


@pytest.mark.parametrize("answer", [CLOSE, 0x97])
async def test_a_very_low_quota_sets_nothing_aside(autojump_clock, answer):
    async with StandInCloud(rate_limit(answer, per_s=1 / 12)).running() as cloud, bridged() as (site,):
        await send(site, "up/a", *readings(10))
        await drained(site, 1_500)
        assert (set(cloud.payloads), site.server.outbox.failed_count) == (set(readings(10)), 0)


async def test_waiting_messages_are_listed_and_dropped_also_from_disk(autojump_clock):
    async with StandInCloud(lambda _message: CLOSE).running() as cloud, bridged() as (site,):
        cloud.login_code = 0x87
        await send(site, "up/a", b"first")
        await send(site, "up/a", *readings(500))
        await trio.sleep(10)
        first = next(site.server.outbox.waiting())
        assert (first.backlog, first.age_s >= 10, "NOT_AUTHORIZED" in first.last_error) == (501, True, True)
        assert [await site.server.outbox.drop(*each) for each in ((first.id, None), (None, first.peer))] == [1, 500]
        assert sum(each.count for each in site.node.losses.unacknowledged) == 501
        cloud.judge, cloud.login_code = lambda _message: 0, 0
        await site.restart()
        await send(site, "up/a", b"new")
        assert cloud.payloads == [b"new"]


async def test_many_filters_and_an_oversized_incoming_message_end_no_connection(autojump_clock):
    topics = [{"filter": f"{each}", "direction": "in", "local_prefix": "down/"} for each in range(20)]
    async with StandInCloud().running() as cloud, bridged("3.1.1", topics=topics) as (site,):
        reader = await site.subscriber("down/19")
        cloud.publish("19", bytes(2_000_000))
        cloud.publish("19", b"next")
        await cloud.flush()
        assert (await reader.payloads(wait_s=2), cloud.connects) == ([b"next"], 1)
        assert [each.count for each in site.node.losses.unacknowledged] == [1]


@pytest.mark.parametrize("version", ["3.1.1", "5"])
async def test_an_echo_is_dropped_and_an_equal_message_is_not(autojump_clock, version):
    async with StandInCloud().running() as cloud, bridged(version, try_private=True) as (site,):
        gate = await site.subscriber("both/gate")
        await send(site, "both/gate", b"TOGGLE", b"TOGGLE")
        assert len(await gate.payloads(wait_s=5)) == 2
        cloud.publish("both/gate", b"TOGGLE")
        await cloud.flush()
        assert (len(await gate.payloads()), len(cloud.taken), site.server.counts["publishes_refused"]) == (1, 2, 0)


@pytest.mark.parametrize("topic", ["both/a", "up/a"])
async def test_the_bridges_of_sites_leave_one_route_for_each_message(autojump_clock, topic):
    async with StandInCloud().running() as cloud, bridged(count=2, scope="site") as (a, b):
        reader = await b.subscriber("#")
        await send(a, topic, b"1", retain=True)
        await send(a, topic, b"0", qos=0, retain=True)
        assert await reader.payloads(wait_s=5) == [b"1", b"0"]
        await b.restart()
        await trio.sleep(5)
        assert cloud.payloads == [b"1", b"0"]


async def test_no_site_sends_a_message_back_to_its_broker(autojump_clock):
    settings = {"bridge": "cloud.invalid:1", "bridge_tls": False, "bridge_in": ("a",), "bridge_out": ("a",)}
    async with StandInCloud().running() as cloud, open_sites(2, **settings) as (a, _):
        reader = await a.subscriber("a")
        cloud.judge = lambda _message: pytest.fail("it came back")
        cloud.publish("a", b"x")
        await cloud.flush()
        assert await reader.payloads(wait_s=5) == [b"x", b"x"]  # one through each bridge


@pytest.mark.parametrize("topic", ["$SYS/broker/connection/farm/state", "up/state"])
async def test_the_state_topic_follows_the_connection(autojump_clock, topic):
    async with StandInCloud().running() as cloud, bridged(state_topic=topic, scope="site") as (site,):
        reader = await site.subscriber(topic)
        cloud.judge, cloud.login_code = lambda _message: CLOSE, 0x87
        await send(site, "up/a", b"x")
        assert (await reader.payloads(wait_s=20), cloud.payloads) == ([b"1", b"0"], [b"1"])


async def test_a_local_state_reaches_the_other_broker_neither_as_a_message_nor_as_a_will(autojump_clock):
    topic = "$SYS/broker/connection/farm/state"
    async with StandInCloud().running() as cloud, bridged(state_topic=topic, state_is_local=True) as (site,):
        assert await (await site.subscriber(topic)).payloads(wait_s=20) == [b"1"]
        ((_, connect),) = cloud.logins
        assert cloud.payloads == [] and topic.encode() not in connect


async def test_prefixes_are_exchanged_in_both_directions(autojump_clock):
    topics = [{"filter": "#", "direction": "both", "local_prefix": "here/", "remote_prefix": "farm/7/"}]
    async with StandInCloud().running() as cloud, bridged(topics=topics) as (site,):
        await send(site, "here/a", b"up")
        await drained(site)
        assert [(each.topic, each.payload) for each in cloud.taken] == [("farm/7/a", b"up")]
        reader = await site.subscriber("here/b")
        cloud.publish("farm/7/b", b"down")
        await cloud.flush()
        assert await reader.payloads(wait_s=5) == [b"down"]


@pytest.mark.parametrize(
    ("topic", "properties"),
    [("both/" + "x" * 2_000, b""), ("both/a", b"\x09" + string(bytes(30_000))), ("both/a", b"\x08" + string("r/#"))],
    ids=["long topic", "large properties", "wildcard in the response topic"],
)
async def test_an_incoming_message_that_this_broker_refuses_is_a_loss_and_no_jam(autojump_clock, topic, properties):
    async with StandInCloud().running() as cloud, bridged() as (site,):
        reader = await site.subscriber("both/#")
        cloud.publish(topic, b"bad", properties)
        cloud.publish("both/a", b"next")
        await cloud.flush()
        assert (await reader.payloads(wait_s=5), cloud.connects) == ([b"next"], 1)
        assert [each.count for each in site.node.losses.unacknowledged] == [1]
