"""A program that subscribes beside another one's backlog leaves that backlog to it, and so keeps its own order."""

from contextlib import AsyncExitStack

import pytest
import trio

from tests.node.delivery.lane_choice.client_lanes_setup import publish as publish_for_client
from tests.node.delivery.log.log_setup import in_a_fleet, read
from tests.node.delivery.programs.deploys_setup import program
from tests.node.delivery.programs.returning_programs_setup import SENT, publish

BACKLOG, NEWER = SENT[:3], SENT[3:]


async def capture(node):
    await node.queues.of("fleet").create("history", {"capture": "a.>"})
    await trio.sleep(10)


async def subscribe_beside_a_backlog(fleet, node, stack, script="late.py", send=publish):
    """Return a subscription that has read the newer messages, while slow.py has ended without reading any."""
    ended = trio.Event()

    async def run_slow(task_status):
        async with program(node, "slow.py", 1):
            task_status.started()
            await ended.wait()

    nursery = await stack.enter_async_context(trio.open_nursery())
    await nursery.start(run_slow)
    await send(fleet, BACKLOG)
    await trio.sleep(1)
    late = await stack.enter_async_context(program(node, script, 2))
    await send(fleet, NEWER)
    assert await read(late, 5) == NEWER
    ended.set()
    return late


@in_a_fleet
async def test_a_deploy_of_the_slow_program_gives_the_late_one_nothing(fleet):
    async with fleet.running("r") as node, AsyncExitStack() as stack:
        late = await subscribe_beside_a_backlog(fleet, node, stack)
        assert await read(late, 30) == []
        async with program(node, "slow.py", 3) as slow:
            assert await read(slow, 5) == SENT
            assert await read(late, 100) == []
    assert not fleet.hub.delivery().outbox()


@pytest.mark.parametrize("order", [("late.py", "slow.py"), ("slow.py", "late.py")])
def test_a_reboot_gives_the_late_program_nothing_whichever_returns_first(tmp_path, order):
    async def story(fleet):
        async with fleet.running("r") as node, AsyncExitStack() as stack:
            await subscribe_beside_a_backlog(fleet, node, stack)
        async with fleet.running("r") as node, AsyncExitStack() as stack:
            returned = {}
            for pid, script in enumerate(order, 3):
                await trio.sleep(10)
                returned[script] = await stack.enter_async_context(program(node, script, pid))
            assert await read(returned["slow.py"], 5) == SENT
            assert await read(returned["late.py"], 100) == []
        assert not fleet.hub.delivery().outbox()

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_the_late_program_gets_a_backlog_whose_program_stays_away(fleet):
    async with fleet.running("r") as node, AsyncExitStack() as stack:
        late = await subscribe_beside_a_backlog(fleet, node, stack)
        assert await read(late, 50) == []
        assert await read(late, 20) == BACKLOG
    assert not fleet.hub.delivery().outbox()


@in_a_fleet
async def test_the_next_process_of_the_slow_program_gets_its_backlog_at_once(fleet):
    async with fleet.running("r") as node, AsyncExitStack() as stack:
        successor = await subscribe_beside_a_backlog(fleet, node, stack, "slow.py")
        assert await read(successor, 5) == BACKLOG


@in_a_fleet
async def test_a_program_that_subscribes_after_the_slow_one_has_ended_gets_its_backlog_at_once(fleet):
    async with fleet.running("r") as node:
        async with program(node, "slow.py", 1):
            await publish(fleet, BACKLOG)
            await trio.sleep(1)
        async with program(node, "next.py", 2) as messages:
            await publish(fleet, NEWER)
            assert await read(messages, 5) == SENT


@in_a_fleet
async def test_a_standby_that_has_got_nothing_newer_gets_the_backlog_at_once(fleet):
    async def run_slow(task_status):
        async with program(node, "slow.py", 1):
            task_status.started()
            await trio.sleep(10)

    async with fleet.running("r") as node, trio.open_nursery() as nursery:
        await nursery.start(run_slow)
        await publish(fleet, SENT)
        await trio.sleep(1)
        async with program(node, "standby.py", 2) as standby:
            assert await read(standby, 15) == SENT


@in_a_fleet
async def test_a_capture_does_not_settle_a_backlog_that_the_late_program_has_skipped(fleet):
    async with fleet.running("r") as node, AsyncExitStack() as stack:
        await capture(node)
        late = await subscribe_beside_a_backlog(fleet, node, stack)
        assert await read(late, 50) == []
        assert fleet.hub.delivery().outbox()
        assert await read(late, 20) == BACKLOG
    assert not fleet.hub.delivery().outbox()


@in_a_fleet
async def test_beside_a_capture_the_late_program_gets_a_backlog_whose_program_stays_away_after_a_reboot(fleet):
    async with fleet.running("r") as node, AsyncExitStack() as stack:
        await capture(node)
        await subscribe_beside_a_backlog(fleet, node, stack)
    async with fleet.running("r") as node, program(node, "late.py", 3) as late:
        assert await read(late, 340) == BACKLOG
    assert not fleet.hub.delivery().outbox()


@in_a_fleet
async def test_the_late_program_gets_an_mqtt_backlog_whose_program_stays_away(fleet):
    async def send(fleet, bodies):
        for body in bodies:
            await publish_for_client(fleet.hub, "sensor", "a.b", body)

    async with fleet.running("r") as node, AsyncExitStack() as stack:
        late = await subscribe_beside_a_backlog(fleet, node, stack, send=send)
        assert await read(late, 50) == []
        assert await read(late, 20) == BACKLOG
        assert not node.delivery().outbox()
