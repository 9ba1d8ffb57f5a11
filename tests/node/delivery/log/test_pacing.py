"""How long a call waits for room in the outbox, and for its receipt."""

from unittest.mock import Mock

import pytest
import trio

from dep2p import DeliveryQueueFullError, DeliveryUnknownError, Identity, Limits
from dep2p.node.delivery.patience import alarm
from dep2p.node.delivery.sending.disk_tail import REACH
from dep2p.node.delivery.sending.pager import LanePager
from dep2p.testing import open_nodes
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet


async def ignore(_message):
    pass


async def fill_lane(node, peer):
    """Send as many messages as the default limits let run ahead of their reader."""
    async with trio.open_nursery() as nursery:
        for _ in range(node.limits.delivery_queue_items_max):
            nursery.start_soon(lambda: node.send(peer, "orders", b"", reliable=True))


async def seconds_until(error, call, start_s=0):
    await trio.sleep(start_s)
    began_s = trio.current_time()
    with trio.fail_after(1_000), pytest.raises(error):
        await call()
    return trio.current_time() - began_s


@in_a_fleet
async def test_each_sender_in_the_line_for_an_absent_reader_is_refused_after_its_own_five_minutes(fleet):
    away, waits_s = Identity.generate().peer_id, []
    async with fleet.running("shop", delivery_queue_items_max=1) as shop:

        def send():
            return shop.send(away, "orders", b"", reliable=True)

        async def wait_in_line(start_s):
            waits_s.append(await seconds_until(DeliveryQueueFullError, send, start_s))

        await send()
        async with trio.open_nursery() as nursery:
            for start_s in (0, 7, 113):
                nursery.start_soon(wait_in_line, start_s)
    assert waits_s == pytest.approx([300] * 3, abs=0.1)


@in_a_fleet
async def test_senders_with_a_time_to_live_wait_in_line_for_room(fleet):
    away, accepted = Identity.generate().peer_id, []
    async with fleet.running("shop", delivery_queue_items_max=1) as shop, trio.open_nursery() as nursery:

        async def send():
            accepted.append(await shop.send(away, "orders", b"", reliable=True, ttl_s=WEEK_S))

        await send()
        for _ in range(2):
            nursery.start_soon(send)
            await trio.sleep(120)
        for count in (1, 2):
            assert len(accepted) == count
            shop.outbox.drop()
            await trio.sleep(1)
    assert len(accepted) == 3


@in_a_fleet
async def test_a_sender_goes_on_as_soon_as_its_reader_is_five_minutes_behind(fleet):
    async with fleet.running("shop") as shop:

        @fleet.hub.on_notify("orders")
        async def hang(_order):
            await trio.sleep_forever()

        began_s = trio.current_time()
        await fill_lane(shop, fleet.hub.peer_id)
        await trio.sleep(207)
        await shop.send(fleet.hub.peer_id, "orders", b"", reliable=True)
        assert trio.current_time() - began_s == pytest.approx(300, abs=0.5)


@in_a_fleet
async def test_no_sender_keeps_to_the_pace_of_an_absent_reader(fleet):
    await fill_lane(fleet.hub, away := Identity.generate().peer_id)
    await trio.sleep(30)
    with trio.fail_after(1):
        await fleet.hub.send(away, "orders", b"", reliable=True)


@pytest.mark.parametrize("starts_s", [(0, 0), (50, 0)], ids=["the older first", "the newer first"])
async def test_the_wait_for_each_receipt_ends_when_its_message_is_five_minutes_old(autojump_clock, starts_s):
    ages_s = []

    async def wait(receipt, start_s):
        await seconds_until(DeliveryUnknownError, receipt.wait, start_s)
        ages_s.append(trio.current_time() - receipt.created_s)

    async with open_nodes(2) as (shop, warehouse):
        async with trio.open_nursery() as nursery:
            for start_s in starts_s:
                nursery.start_soon(wait, await shop.send(warehouse.peer_id, "orders", b"", reliable=True), start_s)
                await trio.sleep(20)
        assert shop.outbox.drop() == 2
    assert ages_s == pytest.approx([300, 300])


async def test_receipts_that_are_awaited_newest_first_end_with_their_messages_and_leave_no_timer(autojump_clock):
    async with open_nodes(2) as (shop, warehouse):
        older = await shop.send(warehouse.peer_id, "orders", b"", reliable=True)
        await trio.sleep(20)
        newer = await shop.send(warehouse.peer_id, "orders", b"", reliable=True)
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for each in (newer, older):
                    nursery.start_soon(each.wait)
                    await trio.sleep(1)
                warehouse.on_notify("orders")(ignore)
        assert not alarm().waits


async def test_one_timer_covers_all_later_deadlines(autojump_clock):
    now = trio.current_time()
    assert [alarm().covers(now + each) for each in (10, 20, 10, 5)] == [True, True, True, False]


def test_a_lane_whose_numbers_begin_again_runs_no_further_ahead_than_before():
    lane = Mock(core=Mock(settled=9 * REACH, unsettled={}), receiver=Mock(waiting_for_programs=0))
    pager = LanePager(Mock(limits=Limits()), lane)
    assert pager.has_room(1, 9 * REACH + 1)
    lane.core.settled = 0
    pager.renew()
    assert pager.has_room(1, 1) and not pager.has_room(1, REACH + 1)
