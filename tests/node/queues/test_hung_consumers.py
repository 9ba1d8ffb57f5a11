"""Consumers that hang or leave: messages that reached no handler cost no attempt, and a hung one gets no more."""

from collections import Counter

import pytest
import trio
import trio.testing

from dep2p.control.queues import SettleMessages
from dep2p.daemon.api.resources.queue_consumers import ConsumerTable
from dep2p.daemon.api.resources.watched_consumer import WatchedConsumer
from dep2p.node.queues.consumer import QueueMessage
from dep2p.node.queues.public.queues import Queues
from dep2p.node.queues.remote.link import QueueLink
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues.wire.frames import DeliveryResult, QueueCode, Settle, Settled
from dep2p.protocols.wire.frame import Frame
from tests.node.queues.nodes import queue_sides

Clock = trio.testing.MockClock
BODIES = [b"%d" % number for number in range(10)]
both_places = pytest.mark.parametrize("is_remote", [False, True], ids=["local", "member"])
both_strategies = pytest.mark.parametrize("exclusive", [False, True], ids=["shared", "exclusive"])


async def attempts_of_the_rest(queues: Queues, count: int = 10, *, exclusive: bool = False) -> list[int]:
    """The attempts with which a healthy consumer gets the messages, in the order of publishing."""
    found: dict[bytes, int] = {}
    with trio.fail_after(100):
        async with queues.consume("jobs", "c", count=count, exclusive=exclusive) as messages:
            async for message in messages:
                found[message.body] = message.attempts
                await message.finish()
    return [attempts for _body, attempts in sorted(found.items())]


@both_places
@both_strategies
async def test_a_loop_that_hangs_costs_the_attempt_of_one_message(
    autojump_clock: Clock, is_remote: bool, exclusive: bool
) -> None:
    async with queue_sides() as [broker, member]:
        jobs = await broker.queues.create("jobs", {"msg_timeout_s": 1.0})
        await jobs.publish_many(BODIES)
        queues = member.at(broker) if is_remote else broker.queues
        async with queues.consume("jobs", "c", max_in_flight=10, exclusive=exclusive) as messages:
            await anext(messages)
            await trio.sleep(20)
            (channel,) = (await jobs.info()).channels
            assert (channel.ready, channel.in_flight, channel.dead, channel.delivered) == (10, 0, 0, 10)
            with trio.fail_after(5):
                again = [await anext(messages) for _ in BODIES]
            assert {each.body: each.attempts for each in again} == dict.fromkeys(BODIES, 1) | {b"0": 2}


@both_places
async def test_messages_that_a_live_handler_ignores_end_as_dead_letters(autojump_clock: Clock, is_remote: bool) -> None:
    async with queue_sides() as [broker, member]:
        jobs = await broker.queues.create("jobs", {"msg_timeout_s": 1.0})
        await jobs.publish_many(BODIES)
        async with (member.at(broker) if is_remote else broker.queues).consume("jobs", "c", max_in_flight=10) as loop:
            with trio.move_on_after(20):
                async for _message in loop:
                    pass
        (channel,) = (await jobs.info()).channels
        assert (channel.dead, channel.delivered) == (10, 50)


@pytest.mark.parametrize("timeout_s", [1.0, 60.0], ids=["times out", "is cut first"])
async def test_a_stopped_member_gets_one_window(
    autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch, timeout_s: float
) -> None:
    def read_nothing(_link: QueueLink, _frames: list[Frame]) -> None:
        return

    async with queue_sides() as [broker, member]:
        jobs = await broker.queues.create("jobs", {"msg_timeout_s": timeout_s})
        async with member.at(broker).consume("jobs", "c", max_in_flight=10):
            monkeypatch.setattr(QueueLink, "receive", read_nothing)
            await jobs.publish_many(BODIES)
            await trio.sleep(20)
            assert (await jobs.info()).channels[0].delivered == 10
            (listed,) = (await broker.queues.consumers("jobs", "c")).consumers
            assert listed.is_stalled == (timeout_s < 20)
            await broker.cut(member)
        assert await attempts_of_the_rest(broker.queues) == [2] * 10  # the broker cannot tell which have begun


async def test_jobs_that_a_member_begins_just_before_it_freezes_show_their_repeat_and_do_not_die(
    autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with queue_sides() as [broker, member]:
        jobs = await broker.queues.create("jobs", {"max_attempts": 2})
        await jobs.publish_many(BODIES)
        for _ in range(2):
            async with member.at(broker).consume("jobs", "c", max_in_flight=10) as messages:
                for _body in BODIES:
                    await anext(messages)
                with monkeypatch.context() as frozen:
                    frozen.setattr(QueueLink, "put", lambda _link, _frame: None)
                    await trio.sleep(20)
                    await broker.cut(member)
                    await trio.testing.wait_all_tasks_blocked()
                    await broker.queues.pause("jobs", "c")
            await broker.queues.resume("jobs", "c")
        assert await attempts_of_the_rest(broker.queues, 9) == [2] * 9


@both_places
async def test_a_loop_that_is_left_releases_what_it_fetched_ahead(autojump_clock: Clock, is_remote: bool) -> None:
    async with queue_sides() as [broker, member]:
        await (await broker.queues.create("jobs")).publish_many(BODIES)
        async with (member.at(broker) if is_remote else broker.queues).consume("jobs", "c", max_in_flight=10) as loop:
            await (await anext(loop)).finish()
        assert await attempts_of_the_rest(broker.queues, 9) == [1] * 9


@both_places
@both_strategies
async def test_handlers_that_the_end_cancels_have_not_failed(
    autojump_clock: Clock, is_remote: bool, exclusive: bool
) -> None:
    async def handle(_message: QueueMessage) -> None:
        await trio.sleep_forever()

    async with queue_sides() as [broker, member]:
        await (await broker.queues.create("jobs")).publish_many(BODIES)
        queues = member.at(broker) if is_remote else broker.queues
        async with queues.consumer("jobs", "c", handle, mode="fifo" if exclusive else "normal") as consumer:
            await trio.sleep(5)
            assert consumer.running
        assert await attempts_of_the_rest(broker.queues, exclusive=exclusive) == [1] * 10


@both_places
@both_strategies
@pytest.mark.parametrize(
    ("client", "first_attempt"), [("stopped while idle", 1), ("without receipts", 2), ("blocked by a handler", 2)]
)
async def test_the_daemon_releases_what_its_client_has_not_read(
    autojump_clock: Clock, is_remote: bool, exclusive: bool, client: str, first_attempt: int
) -> None:
    async with queue_sides() as [broker, member]:
        await (await broker.queues.create("jobs", {"msg_timeout_s": 4.0})).publish_many(BODIES)
        queues = member.at(broker) if is_remote else broker.queues
        options = SubscribeOptions(max_in_flight=10, exclusive=exclusive)
        async with await queues.open_consumer("jobs", "c", options) as consumer:
            watched = WatchedConsumer(consumer, asks_first=client != "without receipts")
            watched.send(await consumer.receive())
            if client == "blocked by a handler":
                watched.heard(0, [])
            assert await watched.until_stalled() == 11 - first_attempt
        assert await attempts_of_the_rest(broker.queues, exclusive=exclusive) == [first_attempt] + [1] * 9


@both_places
@pytest.mark.parametrize("comes_again", [False, True])
async def test_a_refused_touch_ends_its_own_delivery_and_no_later_one(
    autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch, is_remote: bool, comes_again: bool
) -> None:
    async with queue_sides() as [broker, member]:
        await (await broker.queues.create("jobs", {"msg_timeout_s": 10.0})).publish(b"job", key="a")
        queues = member.at(broker) if is_remote else broker.queues
        async with await queues.open_consumer("jobs", "c", SubscribeOptions(exclusive=True)) as consumer:
            (first,) = await consumer.receive()
            key = first.partition, first.seq

            async def refuse(_results: object) -> Settled:
                if comes_again:  # as after a failover, whose broker answers in the commit of its first deliveries
                    await consumer.receive()
                return Settled(0, [(*key, int(QueueCode.LOCK_LOST))], [])

            monkeypatch.setattr(consumer, "confirm", refuse)
            table = ConsumerTable(None, Counter())
            name = table.add(WatchedConsumer(consumer, asks_first=True))
            assert (await table.settle(name, [DeliveryResult(Settle.TOUCH, *key)], SettleMessages())).refused
            assert consumer.holds(*key) is comes_again


async def test_a_slow_client_keeps_the_message_that_it_works_on(autojump_clock: Clock) -> None:
    async with queue_sides(1) as [broker]:
        await (await broker.queues.create("jobs", {"msg_timeout_s": 4.0})).publish_many(BODIES)
        async with await broker.queues.open_consumer("jobs", "c", SubscribeOptions(max_in_flight=10)) as consumer:
            watched = WatchedConsumer(consumer, asks_first=True)
            watched.send(deliveries := await consumer.receive())
            key = (deliveries[0].partition, deliveries[0].seq)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watched.until_stalled)
                for _ in range(10):
                    await trio.sleep(1)
                    watched.heard(1, [])
                    assert not consumer.settle([DeliveryResult(Settle.TOUCH, *key)])
                    watched.receipts.touched(key, trio.current_time() + 4)
                assert watched.is_stopped and nursery.child_tasks
                assert await attempts_of_the_rest(broker.queues, 9) == [1] * 9


@pytest.mark.parametrize("channel", ["c", "c#ephemeral"])
async def test_an_ephemeral_queue_goes_with_its_last_consumer(autojump_clock: Clock, channel: str) -> None:
    async with queue_sides(1) as [broker]:
        queue = await broker.queues.create("q#ephemeral")
        async with queue.consume(channel):
            async with queue.consume("other"):
                pass
            await trio.sleep(1)
            assert len(await broker.queues.listing()) == 1
        await trio.sleep(1)
        assert await broker.queues.listing() == []
