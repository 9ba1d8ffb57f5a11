"""What a script leaves unhandled waits for its next run, but fails no message that a capture beside it has stored."""

import pytest
import trio

from dep2p.errors import DeliveryFailedError
from dep2p.protocols.delivery.states import DeliveryState
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, read
from tests.node.delivery.programs.deploys_setup import program

SENT = numbers(5)


async def capture(fleet):
    await fleet.hub.queues.of("fleet").create("history", {"capture": "a.>"})
    await trio.sleep(10)


async def look(fleet, author, ttl_s, script="dep2p", **options):
    """Handle the first of five messages at the hub, and return the publishes of the others."""
    async with program(fleet.hub, script, 1, **options) as messages:
        published = [await author.publish_reliably("a.b", each, ttl_s=ttl_s) for each in SENT]
        await trio.sleep(0.5)
        await anext(messages)
    return published[1:]


def are_pending(published):
    ended = DeliveryState.ACKNOWLEDGED, DeliveryState.FAILED, DeliveryState.EXPIRED
    return [receipt.state not in ended for each in published for receipt in each.receipts] == [True] * len(published)


@pytest.mark.parametrize("author", ["member", "leaf", "hub"])
@pytest.mark.parametrize(
    ("ttl_s", "kept_s", "keep_seat"),
    [(None, 285, None), (80, 65, None), (80, 0, False), (6, 1, None), (WEEK_S, 295, None)],
)
def test_stored_leftovers_wait_as_long_as_they_can_and_are_then_acknowledged(
    tmp_path, author, ttl_s, kept_s, keep_seat
):
    async def story(fleet):
        await capture(fleet)
        async with fleet.running("site", is_leaf=author == "leaf") as site:
            left = await look(fleet, fleet.hub if author == "hub" else site, ttl_s, keep_seat=keep_seat)
            await trio.sleep(kept_s)
            assert are_pending(left)
            with trio.fail_after(15):
                for each in left:
                    await each.wait()
            assert not (site.losses.unacknowledged or fleet.hub.losses.unacknowledged)

    in_a_fleet(story)(tmp_path)


@pytest.mark.parametrize("author", ["member", "leaf"])
@pytest.mark.parametrize(
    ("setting_s", "ttl_s", "is_awaited_longer"), [(WEEK_S, None, False), (WEEK_S, 30 * 86_400, True)]
)
def test_leftovers_are_acknowledged_early_only_if_their_publisher_gave_no_time_to_live(
    tmp_path, author, setting_s, ttl_s, is_awaited_longer
):
    async def story(fleet):
        await capture(fleet)
        await fleet.leave_subscribed("other", "a.>")  # with a second reader, a leaf uploads parcels
        async with fleet.running("site", is_leaf=author == "leaf", delivery_age_max_s=setting_s) as site:
            left = await look(fleet, site, ttl_s)
            await trio.sleep(293)
            states = {one.state for each in left for one in each.receipts if one.peer == fleet.hub.peer_id}
            assert [state is DeliveryState.ACKNOWLEDGED for state in states] == [not is_awaited_longer]

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_a_cron_job_gets_the_leftovers_of_each_earlier_run(fleet):
    await capture(fleet)
    async with fleet.running("site") as site:
        left = await look(fleet, site, None)
        for body in SENT[1:4]:
            await trio.sleep(90)
            async with program(fleet.hub, "dep2p", 1) as messages:
                assert (await anext(messages)).body == body
        await left[-1].wait()
        async with program(fleet.hub, "dep2p", 1) as messages:
            assert await read(messages) == []


@in_a_fleet
async def test_leftovers_that_nothing_has_stored_expire(fleet):
    async with fleet.running("site") as site:
        for each in await look(fleet, site, 80):
            with pytest.raises(DeliveryFailedError):
                await each.wait()


@pytest.mark.parametrize("follows_a_look", [False, True])
def test_what_a_service_has_left_unhandled_expires(tmp_path, follows_a_look):
    async def story(fleet):
        await capture(fleet)
        async with fleet.running("site") as site:
            left = await look(fleet, site, 80, "dep2p" if follows_a_look else "service.py")
            async with program(fleet.hub, "service.py", 2):
                await trio.sleep(5)
            with pytest.raises(DeliveryFailedError):
                await left[-1].wait()

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_a_leftover_that_a_running_program_has_yet_to_handle_is_not_acknowledged(fleet):
    await capture(fleet)
    async with fleet.running("site") as site, program(fleet.hub, "slow.py", 2):
        left = await look(fleet, site, 80)
        await trio.sleep(75)
        assert are_pending(left)
