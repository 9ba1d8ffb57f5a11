"""One more subscription costs about the same, however many stand."""

import pytest

from tests.node.pubsub.entry_costs_setup import bystander_costs, count_missed_replies, median_request_s
from tests.node.pubsub.web_app import ignore, web_app
from tests.node.realm.member_events_setup import lines_by_function


async def test_a_visitor_costs_a_bystander_a_few_kilobytes(autojump_clock):
    async with web_app(0.02, "node") as web:
        bytes_per_s, _, _ = await bystander_costs(web, 200)
    assert bytes_per_s / 5 < 3_000


@pytest.mark.long
async def test_thousands_of_topics_leave_a_thin_link_free(autojump_clock):
    async with web_app(0.02, "node") as web:
        _, ping_s, entry_s = await bystander_costs(web, 2_000, 64e3)
    assert max(ping_s, entry_s) < 0.1


async def lines_of_visits(users):
    async with web_app(0.002, "node") as web:
        await web.add_users(users)
        assert await web.gets_first(web.near.publish_reliably, "warm-up")
        with lines_by_function() as lines:
            for number in range(5):
                assert await web.gets_first(web.near.publish_reliably, f"user.{number * 7:08}.reply")
    return lines.total()


async def test_a_visit_runs_about_as_many_lines_beside_ten_times_the_topics(autojump_clock):
    assert await lines_of_visits(400) < 1.2 * await lines_of_visits(40)


@pytest.mark.long
async def test_fifty_replies_a_second_all_arrive_over_fast_links(autojump_clock):
    async with web_app(0.02, "node") as web:
        assert await count_missed_replies(web, users=300) == 0


async def test_a_tight_loop_that_subscribes_for_each_reply_never_stops_waiting(autojump_clock, monkeypatch, caplog):
    monkeypatch.setattr("dep2p.node.pubsub.entry_waits._BURST_S", 0.2)
    async with web_app(0.02, "node") as web:
        for number in range(50):
            assert await web.gets_first(web.near.publish, f"reply.{number}")
    assert "subscribes so often" not in caplog.text


async def test_a_web_request_under_a_standing_pattern_waits_for_nobody(autojump_clock):
    async with web_app(0.3) as web:
        web.app.on_message("result.*")(ignore)
        await web.app.handlers_ready()
        assert await median_request_s(web) < 0.03
