"""What ordinary programs pay for the wait in `subscribe`, in messages, virtual seconds and bytes."""

import math

import pytest
import trio

from tests.node.pubsub.entry_costs_setup import count_missed_replies, median_request_s
from tests.node.pubsub.web_app import ignore, web_app


async def test_the_first_message_arrives_with_and_without_a_standing_pattern(autojump_clock):
    async with web_app(0.3) as web, web.app.subscribe("covered.*"):
        for prefix in ("fresh", "covered"):
            for way in ("publish", "publish_reliably"):
                for number, options in enumerate(({}, {"group": "g"}, {"retained": True})):
                    await trio.sleep(5)
                    assert await web.gets_first(getattr(web.far, way), f"{prefix}.{way}{number}", **options)


async def test_a_pattern_that_is_still_being_entered_spares_no_wait(autojump_clock):
    async with web_app(0.3, "node") as web, trio.open_nursery() as nursery:
        nursery.start_soon(web.read, "result.*", 2)
        await trio.sleep(0.01)
        assert await web.gets_first(web.far.publish, "result.a")


@pytest.mark.parametrize(("name", "topic"), [("result.a", "result.a"), ("result.>", "result.a.b")])
async def test_the_first_message_arrives_if_the_standing_pattern_ends_or_is_narrower(autojump_clock, name, topic):
    async with web_app(0.3, "node") as web, web.app.subscribe("result.*") as standing:

        async def close_and_publish(topic, body):
            standing.close()
            await web.far.publish_reliably(topic, body)

        assert await web.gets_first(close_and_publish, topic, name)


async def test_a_member_that_has_just_been_dialed_is_awaited_despite_a_standing_pattern(autojump_clock):
    async with web_app(0.3, "node") as web, web.app.subscribe("result.*"):
        newcomer = await web.node(host := web.network.host())
        await trio.sleep(10)
        web.network.far_id = host.peer_id
        await web.app.membership().connect(host.peer_id, host.listen_addrs())
        assert await web.gets_first(newcomer.publish, "result.a")


async def test_a_near_members_message_does_not_end_the_wait_for_a_far_one(autojump_clock):
    async with web_app(0.8) as web:
        await web.near.publish("busy", b"chatter", on_no_peers="queue")
        assert await web.gets_first(web.far.publish, "busy")


@pytest.mark.long
@pytest.mark.parametrize(
    ("far_s", "users", "bytes_per_s", "pattern"),
    [(0.3, 0, math.inf, "other"), (0.02, 300, 200e3, "other"), (0.02, 300, math.inf, "result.*")],
    ids=["far bystander", "thin link", "standing pattern"],
)
async def test_fifty_replies_a_second_all_arrive(autojump_clock, far_s, users, bytes_per_s, pattern):
    async with web_app(far_s, "node") as web:
        web.app.on_message(pattern)(ignore)
        assert await count_missed_replies(web, users=users, bytes_per_s=bytes_per_s) == 0


async def test_a_web_request_waits_for_less_than_two_round_trips(autojump_clock):
    async with web_app(0.3) as web:
        assert await median_request_s(web) < 0.55


async def test_the_queued_result_of_a_far_worker_needs_only_one_round_trip(autojump_clock):
    async with web_app(0.6) as web:
        await web.far.publish("result", b"42", on_no_peers="queue")
        await trio.sleep(1)
        assert await web.read("result", 0.8) == [b"42"]


@pytest.mark.parametrize("topic", ["plain", "read-elsewhere", "read-later", "captured"])
async def test_a_cancelled_entry_leaves_no_stale_state_to_the_next(autojump_clock, topic):
    async with web_app(0.6) as web, web.far.subscribe("read-elsewhere"):
        await web.app.queues.of().create("events", {"capture": "captured"})
        await trio.sleep(10)
        on_no_peers = "ok" if topic == "plain" else "queue"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(web.read, topic, 0.5)
            await trio.sleep(0.2)
            await web.near.publish(topic, b"open", on_no_peers=on_no_peers)
        await trio.sleep(0.5)
        await web.enter_async_context(web.far.subscribe("read-later"))
        await web.near.publish(topic, b"shut", on_no_peers=on_no_peers)
        assert (await web.read(topic, 3))[:1] != [b"open"]


async def test_a_cancelled_entry_does_not_prolong_the_life_of_a_queued_publish(autojump_clock):
    async with web_app(0.6) as web:
        await web.near.publish("door", b"open", on_no_peers="queue")
        await trio.sleep(28)
        await web.read("door", 0.5)
        await trio.sleep(28)
        assert await web.read("door", 3) == []


async def test_the_first_queued_publish_has_the_same_headers_as_the_second(autojump_clock):
    async with web_app(0.6) as web, web.app.subscribe("level") as messages:
        for _ in range(2):
            await web.near.publish("level", b"1", headers={"unit": "cm"}, on_no_peers="queue")
        first, second = (await anext(messages)).headers, (await anext(messages)).headers
        assert first == second
        assert hash(first) == hash(second)


async def test_workers_that_start_beside_queued_jobs_get_each_once(autojump_clock):
    async with web_app(0.6) as web:
        jobs, done = [b"%d" % number for number in range(5)], []

        async def work():
            done.extend(await web.read("jobs", 5, group="pool"))

        for job in jobs:
            await web.near.publish("jobs", job, on_no_peers="queue")
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(work)
                await trio.sleep(0.1)
        assert sorted(done) == jobs


async def test_a_timeout_inside_the_block_gets_what_came_while_a_frozen_member_was_awaited(autojump_clock):
    async with web_app(0.04) as web, trio.open_nursery() as nursery:
        web.network.partition(web.app_id, web.far.peer_id)

        async def publish():
            await trio.sleep(0.4)
            await web.near.publish("doors.front", b"open")

        nursery.start_soon(publish)
        with trio.fail_after(1.5):
            async with web.app.subscribe("doors.*") as messages:
                assert (await anext(messages)).body == b"open"


async def test_a_timeout_around_the_block_is_punctual_beside_a_frozen_member(autojump_clock):
    async with web_app(0.04) as web:
        web.network.partition(web.app_id, web.far.peer_id)
        began_s = trio.current_time()
        await web.read("doors.*", 1)
        assert trio.current_time() - began_s < 1.01


async def test_hundreds_of_subscriptions_in_a_row_wait_for_a_few_seconds_in_all(autojump_clock):
    async with web_app(0.1, "node") as web:
        with trio.fail_after(2.5):
            for number in range(300):
                await web.enter_async_context(web.app.subscribe(f"t{number}"))
