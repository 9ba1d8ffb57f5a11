"""A receipt ends as its message does, wherever that has moved."""

import gc

import pytest
import trio

from dep2p import Limits
from dep2p.daemon.api.resources.receipts import ReceiptTable
from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.protocols.delivery.late_readers import LateReaders
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, read
from tests.node.history.capture.repair_setup import cut_off


async def capture(node):
    await node.queues.of().create("history", {"capture": "a"})
    await trio.sleep(5)


@pytest.mark.parametrize("other_capture", ["earlier", "later", "while cut off"])
def test_a_receipt_follows_its_message_from_a_removed_capture(tmp_path, other_capture):
    async def story(fleet):
        async with fleet.running("site") as site:
            async with fleet.running("old") as old:
                await capture(old)
            if other_capture == "earlier":
                await capture(fleet.hub)
            if other_capture == "while cut off":
                await fleet.cut(site, fleet.hub)
            published = [await site.publish_reliably("a", b"", ttl_s=WEEK_S)]
            await trio.sleep(1)
            published.append(await site.publish_reliably("a", b"", ttl_s=WEEK_S))
            await fleet.hub.governance().remove(old.peer_id)
            await capture(fleet.hub)
            fleet.network.heal()
            gc.collect(0)
            for each in published:
                await each.wait()
                assert set(each.acknowledged_by) == {fleet.hub.peer_id}

    in_a_fleet(story)(tmp_path)


@pytest.mark.parametrize("old_capture", ["deleted", "removed"])
def test_a_receipt_waits_for_the_slower_of_the_two_backfills_of_a_new_capture(tmp_path, monkeypatch, old_capture):
    async def carry_out(backfill, plan, real=Backfill._carry_out):
        if isinstance(plan.rule, LateReaders):  # as after a long outage
            await trio.sleep(100)
        await real(backfill, plan)

    async def story(fleet):
        async with fleet.running("site") as site, fleet.running("old") as old:
            await capture(old)
            await cut_off(fleet.network, site, [fleet.hub, old])
            published = []
            for _ in range(2):
                await trio.sleep(30)
                published.append(await site.publish_reliably("a", b"", ttl_s=WEEK_S))
            await capture(fleet.hub)
            if old_capture == "deleted":
                await old.queues.of().delete("history")
            else:
                await fleet.hub.governance().remove(old.peer_id)
            fleet.network.heal()
            for each in published:
                await each.wait()
                assert set(each.acknowledged_by) == {fleet.hub.peer_id}

    monkeypatch.setattr(Backfill, "_carry_out", carry_out)
    in_a_fleet(story)(tmp_path)


@pytest.mark.parametrize("is_back", [False, True])
def test_a_receipt_does_not_wait_for_a_program_that_has_left_the_node_of_a_capture(tmp_path, is_back):
    """Until the receipt, the two stories are the same. Waiting for the program would fail it in the first."""

    async def story(fleet):
        async with fleet.running("site") as site:
            await capture(fleet.hub)
            async with fleet.hub.subscribe("a", keep_seat=True):
                await trio.sleep(5)
            await (await site.publish_reliably("a", b"0", ttl_s=10)).wait()
            if is_back:
                async with fleet.hub.subscribe("a", keep_seat=True) as messages:
                    assert await read(messages, 5) == [b"0"]
            await trio.sleep(120)
            assert not site.delivery().lost()

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_a_receipt_waits_for_the_next_capture_when_its_own_was_deleted(fleet):
    async with fleet.running("site") as site:
        await capture(fleet.hub)
        await fleet.cut(site, fleet.hub)
        published = await site.publish_reliably("a", b"0", ttl_s=WEEK_S)
        await fleet.hub.queues.of().delete("history")
        fleet.network.heal()
        await trio.sleep(120)
        assert not published.receipts[0].has_ended
        await capture(site)
        await published.wait()
        assert published.acknowledged_by == (site.peer_id,)


@in_a_fleet
async def test_a_daemon_knows_a_moved_job_by_the_id_that_it_last_told(fleet):
    table = ReceiptTable(Limits())
    async with fleet.running("worker") as worker, worker.subscribe("a", group="g"):
        await trio.sleep(5)
        (receipt,) = (await fleet.hub.publish_reliably("a", b"0")).receipts
        table.add(receipt)
    first_id = receipt.id
    async with fleet.hub.subscribe("a", group="g") as jobs:
        await trio.sleep(30)
        told = table.reply(table.find(first_id))
        assert told.id != first_id
        assert await read(jobs, 5) == [b"0"]
    await table.find(told.id).wait()


@pytest.mark.parametrize("has_other_copy", [True, False])
def test_what_expires_for_an_absent_copy_is_lost_only_if_no_other_has_it(tmp_path, has_other_copy):
    async def story(fleet):
        await capture(fleet.hub)
        async with fleet.running("site") as site:
            async with fleet.running("spare") as spare:
                await capture(spare)
            if not has_other_copy:
                await fleet.cut(site, fleet.hub)
            await site.publish_reliably("a", b"0", ttl_s=20)
            await trio.sleep(30)
            assert len(site.delivery().lost()) == (0 if has_other_copy else 2)

    in_a_fleet(story)(tmp_path)
