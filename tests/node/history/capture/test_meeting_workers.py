"""Workers meet at one copy of a capture, and follow their channel without a restart."""

from contextlib import nullcontext, suppress

import pytest
import trio

from dep2p import (
    ChannelNotFoundError,
    NotInFlightError,
    PeerNotFoundError,
    QueueConsumerClosedError,
    QueueExistsError,
    QueueNotFoundError,
    RequestTimeoutError,
)
from dep2p.protocols.rights.member_rights import MemberRights
from dep2p.protocols.rights.right_set import RightKind
from tests.node.history.capture.hubs import (
    ROUND_S,
    billing,
    channels_of,
    findings,
    hubs_and_app,
    publish,
    running,
    work,
)
from tests.node.history.capture.repair_setup import cut_off


async def test_workers_that_name_their_channel_share_it_and_a_new_one_is_created_at_the_owner(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (_, app, first, second):
        await publish(app, range(3))
        assert [await work(await billing(each)) for each in (second, app, first)] == [[0, 1, 2], [], []]
        assert [await channels_of(each) for each in (first, second)] == [["billing"], []]
        await trio.sleep(ROUND_S)
        assert [findings(each) for each in (app, first, second)] == ["", "", ""]
        with pytest.raises(ChannelNotFoundError, match=f"add --peer {first.peer_id}"):
            await second.queues.of().dead_letters("events", "billing")


async def test_a_copy_on_a_workers_machine_makes_no_twin_and_its_direct_publishes_are_reported(
    autojump_clock, tmp_path, caplog
):
    async with hubs_and_app(tmp_path, 1) as (hubs, app, _):
        await publish(app, [0])
        assert await work(await app.queues.find("events")) == [0]
        await hubs.add_copy(app)
        queues = await app.queues.find("events")
        await queues.publish("events", b"-1")
        await publish(app, [1])
        assert await work(queues) == [1]
        assert "follows the channel 'billing'" in caplog.text
        assert not (await queues.info("events")).channels, "administration stays at the queue that was found"
        assert app.counters()["captures_publishes_stranded"] == 1
        assert await work(app.queues.of()) == [0, -1, 1], "`of` is never redirected"


async def test_readers_at_each_site_keep_their_own_channels(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second):
        await publish(app, [0])
        for site in (first, second):
            assert await work(await site.queues.find("events")) == [0]
            await trio.sleep(ROUND_S)
        with pytest.raises(QueueExistsError, match="2 copies"):
            await billing(app)
        await publish(app, [1])
        assert await work(await first.queues.find("events")) == [1]
        await trio.sleep(ROUND_S)
        assert findings(first) == findings(second) == ""
        await hubs.lose(first)
        assert await work(await second.queues.find("events")) == [1]


@pytest.mark.long_except("node-fifo-billing", "node-loop-None", "client-push-None", "client-exclusive-billing")
@pytest.mark.parametrize("channel", ["billing", None])
@pytest.mark.parametrize("style", ["push", "fifo", "loop", "exclusive"])
@pytest.mark.parametrize("opening", ["node", "client"])
async def test_a_running_worker_follows_a_forgotten_and_then_a_deleted_copy(
    autojump_clock, tmp_path, opening, style, channel
):
    async with (
        hubs_and_app(tmp_path, 3) as (hubs, app, first, second, third),
        hubs.client() if opening == "client" else nullcontext(app) as worker,
        running(await worker.queues.find("events", channel=channel), style) as got,
    ):
        await publish(app, [0, 1])
        await hubs.lose(first)
        await publish(app, [2, 3])
        await trio.sleep(2 * ROUND_S)
        assert (sorted(got), await channels_of(third)) == ([0, 1, 2, 3], [])
        await second.queues.of().delete("events")
        await publish(app, [4])
        await trio.sleep(2 * ROUND_S)
        assert sorted(got) == [0, 1, 2, 3, 4]


async def test_workers_wait_while_their_copy_is_down_and_check_names_the_command(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second), running(await billing(app)) as got:
        await trio.sleep(ROUND_S)
        await hubs.stop(first)
        await publish(app, [0])
        with pytest.raises(RequestTimeoutError, match="realm forget"):
            await work(await billing(second))
        assert (got, await channels_of(second)) == ([], [])
        assert all(f"dep2p realm forget {first.peer_id}" in findings(each) for each in (app, second))
        await hubs.start(first)
        await trio.sleep(15)
        assert (got, findings(app), findings(second)) == ([0], "", "")


async def test_a_channel_does_not_continue_while_a_copy_that_may_have_it_is_down(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path, 3) as (hubs, app, first, second, third):
        await work(await billing(app))
        await hubs.lose(first)
        await hubs.stop(second)
        with pytest.raises(PeerNotFoundError, match=second.peer_id):
            await billing(app)
        assert "cannot continue while" in findings(app)
        await hubs.forget(second)
        assert (await billing(app)).peer == third.peer_id


async def test_an_absent_copy_delays_a_new_channel_only_if_no_other_knows_its_channels(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second):
        await publish(app, [0])
        await work(await billing(app))
        await trio.sleep(ROUND_S)
        await hubs.stop(second)
        assert (await app.queues.find("events", channel="new")).peer == first.peer_id
        await first.queues.of().delete("events")
        await hubs.add_copy()
        with pytest.raises(PeerNotFoundError, match=second.peer_id):
            await billing(app)
        await hubs.start(second)
        await trio.sleep(2 * ROUND_S)
        assert await work(await billing(app)) == []


async def test_a_forgotten_copy_that_returns_is_reported_and_attracts_no_worker(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second), running(await billing(app)) as got:
        await hubs.lose(first)
        await publish(app, [0])
        first = await hubs.start(first)
        await trio.sleep(3 * ROUND_S)
        assert all(f"billing --peer {first.peer_id} --realm test" in findings(each) for each in (first, second))
        assert await work(await billing(first)) == await work(await first.queues.find("events")) == []
        await first.queues.of().delete_channel("events", "billing")
        await trio.sleep(3 * ROUND_S)
        assert findings(first) == findings(second) == ""
        assert [each.host for each in await app.queues.hosts() if each.claim != "second"] == [second.peer_id]
        await hubs.lose(second)
        await publish(app, [1])
        assert got == [0, 1]


@pytest.mark.parametrize("deleted", ["channel", "only copy"])
async def test_a_deletion_ends_the_consumer(autojump_clock, tmp_path, deleted):
    async with hubs_and_app(tmp_path, 2 if deleted == "channel" else 1) as (_, app, first, *_):
        async with (await billing(app)).consume("events", "billing") as jobs:
            await trio.sleep(ROUND_S)
            queues = first.queues.of()
            await (queues.delete_channel("events", "billing") if deleted == "channel" else queues.delete("events"))
            with pytest.raises(QueueConsumerClosedError), trio.fail_after(30):
                await anext(jobs)


async def test_a_worker_that_polls_with_a_short_timeout_follows_from_a_leaf(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (hubs, app, first, _):
        async with (await billing(await hubs.start(leaf=True))).consume("events", "billing") as jobs:
            await hubs.lose(first)
            await publish(app, [0])
            job = None
            with trio.fail_after(60):
                while job is None:
                    with trio.move_on_after(0.001):
                        job = await anext(jobs)
                    await trio.sleep(0.5)
            assert job.body == b"0"


async def test_the_channel_of_a_queue_that_captures_nothing_is_at_its_owner(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path, 1) as (_, app, hub):
        await hub.queues.of().create("jobs")
        await hub.queues.of().create("spread", {"partitions": 2}, nodes=["self", app.peer_id])
        for name in ("jobs", "spread"):
            queues = await app.queues.find(name, channel="workers")
            async with queues.consume(name, "workers") as jobs:
                await queues.publish(name, b"job")
                assert (await anext(jobs)).body == b"job"
        with pytest.raises(QueueNotFoundError):
            await app.queues.find("none", channel="workers")
        with pytest.raises(ValueError, match="channel name"):
            await app.queues.find("jobs", channel="a/b")


@pytest.mark.parametrize("flaw", ["other topics", "no right"])
async def test_a_queue_that_only_has_the_same_name_attracts_no_worker(autojump_clock, tmp_path, monkeypatch, flaw):
    async with hubs_and_app(tmp_path, 1) as (hubs, app, owner):
        other = await hubs.add_copy(capture="other.>" if flaw == "other topics" else "shop.>")
        await other.queues.of().create_channel("events", "billing")
        if flaw == "no right":
            lacked = other.peer_id, RightKind.QUEUE_ADMINISTER
            monkeypatch.setattr(MemberRights, "lacks", lambda _, peer, kind, _name: (peer, kind) == lacked)
            monkeypatch.setattr(MemberRights, "allows", lambda _, peer, kind, _name="": (peer, kind) != lacked)
        assert (await billing(app)).peer == owner.peer_id


async def test_a_worker_that_has_missed_a_move_does_not_create_the_old_channel_again(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second), running(await billing(app)) as got:
        await publish(app, [0])
        await trio.sleep(ROUND_S)
        await cut_off(hubs.network, app, [first, second])
        await hubs.stop(first)
        await trio.sleep(60)
        second.forget_member(first.peer_id)
        await billing(second)
        first = await hubs.start(first)
        await first.queues.of().delete_channel("events", "billing")
        hubs.network.heal()
        await publish(app, [1])
        await trio.sleep(90)
        assert (got, await channels_of(first)) == ([0, 1], [])


async def same_id_for_different_messages(first, second):
    """Put the message 1 into one copy, and 2 into the other."""
    for node in (first, second):
        registry = node.queue_store.engine.registry
        registry.fresh = registry.fresh._replace(seq=2**39)
    assert await first.queues.of().publish("events", b"1") == await second.queues.of().publish("events", b"2")


@pytest.mark.parametrize("opening", ["node", "client"])
@pytest.mark.parametrize("style", ["loop", "receive", "push"])
async def test_a_late_result_never_finishes_the_message_with_that_id_at_the_next_copy(
    autojump_clock, tmp_path, style, opening
):
    async with (
        hubs_and_app(tmp_path) as (hubs, app, first, second),
        hubs.client() if opening == "client" else nullcontext(app) as worker,
    ):
        queues = await billing(worker)
        await same_id_for_different_messages(first, second)

        async def move():
            await trio.sleep(ROUND_S)
            await first.queues.of().delete("events")
            await trio.sleep(ROUND_S)

        if style == "loop":
            async with queues.consume("events", "billing") as jobs:
                old = await anext(jobs)
                await move()
                new = await anext(jobs)
                with suppress(NotInFlightError):
                    await old.finish()
                await new.release()
            assert await work(queues) == [2]
        elif style == "receive":
            consumer = queues.simple_consumer("events", "billing")
            (old,) = await consumer.receive()
            await move()
            (new,) = await consumer.receive()
            with pytest.raises(NotInFlightError):
                await consumer.ack(old)
            await consumer.ack(new)
        else:
            handled = []

            async def handle(job):
                with trio.CancelScope(shield=True):
                    await trio.sleep(3 * ROUND_S)
                    handled.append(job.body)

            async with queues.consumer("events", "billing", handle):
                await move()
                await trio.sleep(6 * ROUND_S)
            assert handled == [b"1", b"2"]


async def test_a_client_that_follows_its_channel_logs_that_it_continues(autojump_clock, tmp_path, caplog):
    async with hubs_and_app(tmp_path) as (hubs, _, first, second), hubs.client() as client:
        async with running(await billing(client)):
            await hubs.lose(first)
    assert f"has moved to {second.peer_id}, and a consumer that reconnects continues there" in caplog.text
