"""A request, notify, publish or item of a session that is too large for its receiver fails alone."""

import pytest
import trio

from dep2p.errors import MessageTooLargeError, SessionFailedError, StreamClosedError
from dep2p.node.realm.links.size_budgets import SKIPPED_BURST_BYTES
from tests.kinds.sizes.rollout import LARGE, MIB, NOISE, SMALL, all_at_once, around, each_large, refused_of, rollout


def assert_only_the_large_failed(results, low):
    assert [each for each in results if isinstance(each, bytes)] == SMALL
    assert isinstance(results[10], MessageTooLargeError)
    assert f"{low.peer_id} has {MIB}" in str(results[10])


async def stay_open(session):
    await session.wait_closed()


def echo_of(large):
    async def echo(request):
        await trio.sleep(0.2)
        return large if request.body == b"large" else request.body

    return echo


@each_large
async def test_a_request(autojump_clock, large):
    async with rollout() as world:
        high, low = await world.add(), await world.add(MIB)
        low.on_request("echo")(echo_of(large))
        assert_only_the_large_failed(
            await all_at_once(lambda body: high.request(low.peer_id, "echo", body), around(large)), low
        )
        assert refused_of(low) == {high.peer_id: 1}


@each_large
async def test_a_response(autojump_clock, large):
    async with rollout() as world:
        high, low = await world.add(), await world.add(MIB)
        high.on_request("echo")(echo_of(large))
        results = await all_at_once(lambda body: low.request(high.peer_id, "echo", body), around(b"large"))
        if large is LARGE["just-over"]:  # a plain response that fits into a frame has always been taken
            assert results == around(large)
        else:
            assert_only_the_large_failed(results, low)


def collector(got):
    async def note(message):
        got.append(message.body)

    return note


@each_large
async def test_a_notify(autojump_clock, large, caplog):
    async with rollout() as world:
        high, low, got = await world.add(), await world.add(MIB), []
        low.on_notify("news")(collector(got))
        for body in around(large) * 2:
            await high.notify(low.peer_id, "news", body)
        await trio.sleep(5)
        assert got == SMALL * 2
        assert refused_of(low) == {high.peer_id: 2}
        [line] = [each for each in caplog.messages if "too large" in each]
        assert high.peer_id in line and f"a limit of {MIB}" in line


async def test_notifies_go_on_after_oversized_ones_have_filled_the_inbox(autojump_clock):
    async with rollout() as world:
        high, low, got = await world.add(), await world.add(MIB), []

        @low.on_notify("news")
        async def slowly(message):
            got.append(message.body)
            await trio.sleep(5)

        for body in (b"first", *[LARGE["just-over"]] * 12, b"last"):
            await high.notify(low.peer_id, "news", body)
        await trio.sleep(20)
        assert got == [b"first", b"last"]


@pytest.mark.parametrize("pause_s", [0, 0.02], ids=["batched", "spread"])
@each_large
async def test_a_plain_publish(autojump_clock, large, pause_s):
    async with rollout() as world:
        high, low, got = await world.add(), await world.add(MIB, leaf=True), []
        low.on_message("news")(collector(got))
        await trio.sleep(5)
        for body in around(large):
            await high.publish("news", body)
            if pause_s:
                await trio.sleep(pause_s)
        await trio.sleep(20)
        assert got == SMALL
        assert list(refused_of(low)) == [high.peer_id]
        assert not low.counters().get("pubsub_rpcs_malformed")


async def test_publishes_within_the_usual_limit_form_no_batch_over_it(autojump_clock):
    async with rollout() as world:
        high, low, got = await world.add(), await world.add(MIB, leaf=True), []
        low.on_message("news")(collector(got))
        await trio.sleep(5)
        for body in (bodies := [*SMALL[:10], NOISE[:50_000], NOISE[:1_040_000], *SMALL[10:]]):
            await high.publish("news", body)
        await trio.sleep(20)
        assert got == bodies


@each_large
async def test_a_request_of_a_session(autojump_clock, large):
    async with rollout() as world:
        high, low = await world.add(), await world.add(MIB)
        low.sessions.serve("feed", stay_open, on_request=echo_of(large))
        async with high.sessions.open(low.peer_id, "feed") as session:
            assert_only_the_large_failed(await all_at_once(session.request, around(large)), low)
            assert session.stats()["links"] == 1


@each_large
async def test_a_request_of_a_session_whose_server_ends_the_link_as_earlier_releases_do(
    autojump_clock, large, monkeypatch
):
    monkeypatch.setattr("dep2p.node.realm.links.size_budgets.SKIPPED_BURST_BYTES", 1)
    async with rollout() as world:
        high, low = await world.add(), await world.add(MIB)
        low.sessions.serve("feed", stay_open, on_request=echo_of(large))
        async with high.sessions.open(low.peer_id, "feed") as session:
            assert_only_the_large_failed(await all_at_once(session.request, around(large)), low)
            assert session.stats()["links"] == 2


@each_large
async def test_a_response_of_a_session(autojump_clock, large):
    async with rollout() as world:
        high, low = await world.add(), await world.add(MIB)
        high.sessions.serve("feed", stay_open, on_request=echo_of(large))
        async with low.sessions.open(high.peer_id, "feed") as session:
            assert_only_the_large_failed(await all_at_once(session.request, around(b"large")), low)
            assert session.stats()["links"] == 1


@each_large
async def test_a_push_ends_its_session_with_the_cause(autojump_clock, large):
    async def feed(session):
        await trio.sleep(1)
        for body in around(large):
            await session.push(body)
        await session.wait_closed()

    async with rollout() as world:
        high, low, got = await world.add(), await world.add(MIB), []
        high.sessions.serve("feed", feed)
        async with low.sessions.open(high.peer_id, "feed") as session:
            with (
                pytest.raises(SessionFailedError, match=f"a push of {len(large)} bytes .* has {MIB}"),
                trio.fail_after(5),
            ):
                async for push in session:
                    got.append(push.body)
            assert got == SMALL[:10] and session.stats()["links"] == 1
        assert refused_of(low) == {high.peer_id: 1}


@pytest.mark.parametrize("large", [NOISE, bytes(len(NOISE))], ids=["random", "compressible"])
async def test_beyond_its_budget_a_member_loses_the_link_and_no_other_member_does(autojump_clock, large):
    async with rollout() as world:
        first, second, low = await world.add(), await world.add(), await world.add(MIB)
        world.network.latency_s = 0
        low.on_request("echo")(echo_of(large))
        count = 0
        while not low.counters().get("messaging_links_refused_message_too_large"):
            assert count < 100
            with pytest.raises((MessageTooLargeError, StreamClosedError)):
                await first.request(low.peer_id, "echo", large)
            count += 1
        assert count > SKIPPED_BURST_BYTES // len(large)
        results = await all_at_once(lambda body: second.request(low.peer_id, "echo", body), around(large))
        assert_only_the_large_failed(results, low)


@each_large
async def test_beyond_its_budget_a_publisher_is_penalised(autojump_clock, large, monkeypatch):
    monkeypatch.setattr("dep2p.node.realm.links.size_budgets.SKIPPED_BURST_BYTES", 1)
    async with rollout() as world:
        high, low = await world.add(), await world.add(MIB, leaf=True)
        low.on_message("news")(collector([]))
        await trio.sleep(5)
        await high.publish("news", large)
        await trio.sleep(1)
        assert low.counters()["pubsub_rpcs_malformed"]
