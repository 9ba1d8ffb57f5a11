"""Handlers with `concurrency`, and loops that `hold` their messages, confirm only what they have finished."""

from collections import Counter
from unittest import mock

import pytest
import trio

from dep2p import DeliveryFailedError, HandlerError, SubscriptionTakenError
from dep2p.client import Client, FeedEndedError
from tests.node.history.capture.capture_setup import all_of, numbered
from tests.node.history.capture.concurrent_handlers_setup import COUNT, Work, realm

__all__ = ["realm"]
TAKEN = (SubscriptionTakenError, FeedEndedError)


async def unconfirmed(hub):
    async with hub.subscribe("shop.>", durable="x") as messages:
        return [int(each) for each in await all_of(messages, 5)]


@pytest.mark.parametrize(("order_by", "most"), [(None, 8), ("topic", 5), ("sender", 1)])
async def test_a_drain_finishes_what_has_begun_and_leaves_the_rest(autojump_clock, realm, order_by, most):
    (hub, program), work = realm, Work()
    async with program() as member:
        member.on_message("shop.>", durable="x", concurrency=8, order_by=order_by)(work.handle)
        await trio.sleep(2)
    assert work.most == most
    assert len(work.begun) == len(work.done) < COUNT
    assert sorted(work.done) + await unconfirmed(hub) == list(range(COUNT))
    for topic in range(5) if order_by else ():
        of_topic = [each for each in work.done if each % 5 == topic]
        assert of_topic == sorted(of_topic)


async def test_a_stuck_message_stays_unconfirmed_and_limits_how_far_the_others_get(autojump_clock, realm):
    (hub, program), work = realm, Work(stuck=10)
    async with program() as member:
        member.on_message("shop.>", durable="x", concurrency=4)(work.handle)
        await trio.sleep(30)
        assert sorted(work.begun) == list(range(10 + 16 * 4))
    assert await unconfirmed(hub) == list(range(10, COUNT))


async def test_a_retry_delays_only_its_own_topic(autojump_clock, realm):
    (hub, program), attempts, done = realm, Counter(), []
    async with program() as member:

        @member.on_message("shop.>", durable="x", concurrency=16, order_by="topic", retry_delay_s=5)
        async def handle(message):
            attempts[number := int(message.body)] += 1
            if number == 1:
                raise HandlerError("not wanted")
            if number == 0 and attempts[0] < 3:
                raise OSError("the database is down")
            done.append(number)

        await trio.sleep(15)
    assert done[-COUNT // 5 :] == list(range(0, COUNT, 5))
    assert (len(done), attempts[1], await unconfirmed(hub)) == (COUNT - 1, 1, [])


@pytest.mark.parametrize("order_by", [None, "topic"])
async def test_a_hand_over_repeats_nothing(autojump_clock, realm, order_by):
    (hub, program), work = realm, Work()

    async def run():
        async with program() as member:
            member.on_message("shop.>", durable="x", concurrency=16, order_by=order_by)(work.handle)
            await trio.sleep(60)

    async def until_taken():
        with pytest.raises(TAKEN, match="taken the durable name"):
            await run()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(until_taken)
        await trio.sleep(4)
        rest = await unconfirmed(hub)
    assert 0 < len(rest) < COUNT
    assert sorted(work.done) + rest == list(range(COUNT))


async def test_an_exit_in_one_handler_ends_the_program_and_leaves_its_message(autojump_clock, realm):
    hub, program = realm

    async def handle(message):
        await trio.sleep(2)
        if message.body == b"20":
            raise SystemExit(3)

    async def run():
        async with program() as member:
            member.on_message("shop.>", durable="x", concurrency=4)(handle)
            await trio.sleep(60)

    with pytest.raises(SystemExit):
        await run()
    assert await unconfirmed(hub) == list(range(20, COUNT))


async def test_each_receipt_tells_the_outcome_of_its_own_message(autojump_clock, realm):
    hub, program = realm
    done = set()
    async with program() as member:

        @member.on_message("jobs", concurrency=8)
        async def handle(message):
            await trio.sleep(8 - int(message.body))
            if int(message.body) % 3 == 1:
                raise HandlerError(f"no to {int(message.body)}")
            done.add(int(message.body))

        await trio.sleep(3)
        for number, receipt in enumerate([await hub.publish_reliably("jobs", each) for each in numbered(0, 8)]):
            if number % 3 == 1:
                with pytest.raises(DeliveryFailedError, match=f"no to {number}"):
                    await receipt.wait()
            else:
                await receipt.wait()
                assert number in done


async def test_a_loop_confirms_up_to_its_first_held_message(autojump_clock, realm):
    hub, program = realm
    async with program() as member:
        async with member.subscribe("shop.>", durable="x") as messages:
            confirms = []
            for _ in range(10):
                await anext(messages)
                confirms.append(messages.hold())
            with pytest.raises(RuntimeError, match="no message to hold"):
                messages.hold()
            for number in (9, 2, 0, 0, 1, 4):
                await confirms[number]()
            await anext(messages)
        await confirms[3]()  # too late
    assert await unconfirmed(hub) == list(range(3, COUNT))


async def test_an_idle_loop_with_a_partial_batch_learns_that_its_name_is_taken(autojump_clock, realm):
    hub, program = realm

    async def collect(member):
        async with member.subscribe("shop.>", durable="x") as messages:
            for _ in range(COUNT):
                await anext(messages)
            messages.hold()
            with trio.fail_after(30), pytest.raises(TAKEN):
                await anext(messages)

    async with program() as member, trio.open_nursery() as nursery:
        nursery.start_soon(collect, member)
        await trio.sleep(5)
        assert await unconfirmed(hub) == [COUNT - 1]


async def test_wrong_options_are_refused_at_the_decorator(autojump_clock, realm):
    async with realm[1]() as member:
        for options, text in [
            ({"concurrency": 0}, "from 1 to 1024"),
            ({"concurrency": 1_025}, "from 1 to 1024"),
            ({"concurrency": "8"}, "whole number"),
            ({"concurrency": 2, "group": "g"}, "cannot be combined with group"),
            ({"concurrency": 2, "order_by": "key"}, "order_by"),
        ]:
            with pytest.raises(ValueError, match=text):
                member.on_message("jobs", **options)
        async with member.subscribe("jobs", group="g") as messages:
            with pytest.raises(RuntimeError, match="in a group"):
                messages.hold()


@pytest.mark.parametrize("realm", [Client.embedded], ids=["client"], indirect=True)
async def test_a_batch_that_is_confirmed_newest_first_takes_one_call(autojump_clock, realm):
    hub, program = realm
    async with program() as client, client.subscribe("shop.>", durable="x") as messages:
        confirms = []
        for _ in range(100):
            await anext(messages)
            confirms.append(messages.hold())
        with mock.patch.object(messages._inbox.confirmer, "_ask", wraps=messages._inbox.confirmer._ask) as calls:
            for confirm in reversed(confirms):
                await confirm()
    assert calls.call_count == 1
    assert await unconfirmed(hub) == list(range(100, COUNT))
