"""A daemon ends while a program works on a message of an exclusive channel."""

import pytest
import trio

from bench.history.virtual import simulate
from dep2p import Identity
from dep2p.client.queues.consumer import Keepalives
from dep2p.protocols.queues.options import QueueOptions
from tests.client.queues.endless_command import EndlessCommand


async def _seconds_until_the_other_gets_it(driver):
    (driver.root / "0").mkdir(mode=0o700)
    Identity.generate().save(driver.root / "0" / "node.key")
    await driver.start_node(0)
    async with driver.client(0) as one, driver.client(0) as other:
        await one.queues.create("jobs", QueueOptions(order="strict"))
        await one.queues.publish("jobs", b"1", key="k")
        async with one.queues.consume("jobs", "c", exclusive=True) as busy:
            await anext(busy)
            async with other.queues.consume("jobs", "c", exclusive=True) as waiting:
                await driver.stop_node(0, kill=True)
                await driver.start_node(0)
                began_s = trio.current_time()
                assert (await anext(waiting)).body == b"1"
                return trio.current_time() - began_s


def test_a_loop_that_is_busy_keeps_its_partitions_for_the_whole_lease():
    assert simulate(0, _seconds_until_the_other_gets_it) >= QueueOptions().lease_s


def test_a_program_that_does_not_report_loses_them_after_the_grace_period(monkeypatch):
    async def stay_silent(_self, _started):
        await trio.sleep_forever()

    monkeypatch.setattr(Keepalives, "run", stay_silent)
    assert simulate(0, _seconds_until_the_other_gets_it) == pytest.approx(6, abs=1)


@pytest.mark.parametrize("kill", [False, True])
def test_a_command_ends_with_its_connection_and_not_at_its_next_touch(kill):
    """Another worker may begin the next job of its key by then."""

    async def seconds_that_the_command_outlives_its_daemon(driver):
        (driver.root / "0").mkdir(mode=0o700)
        Identity.generate().save(driver.root / "0" / "node.key")
        await driver.start_node(0)
        async with driver.client(0) as client:
            await client.queues.create("jobs", QueueOptions(order="strict"))
            await client.queues.publish("jobs", b"1", key="k")
            async with client.queues.consume("jobs", "c", exclusive=True) as messages, trio.open_nursery() as nursery:
                worker = EndlessCommand(messages)
                nursery.start_soon(worker.work)
                await worker.began.wait()
                stopped_s = trio.current_time()
                nursery.start_soon(lambda: driver.stop_node(0, kill=kill))
                await worker.ended.wait()
                nursery.cancel_scope.cancel()
                return trio.current_time() - stopped_s

    assert simulate(0, seconds_that_the_command_outlives_its_daemon) < 0.5


def test_a_loop_gets_no_prefetched_message_of_a_connection_that_has_just_ended():
    async def body_of_the_next_message(driver):
        (driver.root / "0").mkdir(mode=0o700)
        Identity.generate().save(driver.root / "0" / "node.key")
        await driver.start_node(0)
        async with driver.client(0) as client:
            await client.queues.create("jobs")
            for body in (b"1", b"2"):
                await client.queues.publish("jobs", body)
            async with client.queues.consume("jobs", "c", max_in_flight=2) as messages:
                await (await anext(messages)).touch()
                await driver.stop_node(0, kill=True)
                await driver.start_node(0)
                message = await anext(messages)
                await message.finish()
                return message.body

    assert simulate(0, body_of_the_next_message) == b"1"
