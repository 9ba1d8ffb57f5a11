"""Distributed queues and failover groups on whole daemons, in virtual time."""

import copy
from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import RetryMessage
from dep2p.errors import NotInFlightError, NotMemberError, QueueExistsError
from dep2p.protocols.queues.hosts import chosen_host
from dep2p.protocols.queues.names import parse_message_id
from tests.simulation.groups import GroupFleet
from tests.simulation.history import History
from tests.simulation.plan import Plan
from tests.simulation.programs import REALM
from tests.simulation.virtual import run_in_world


class Team:
    """Three machines. The queue "jobs" is on machine 0, and the programs run on machine 2."""

    def __init__(self, world, fleet):
        self.world, self.fleet, self.peers = world, fleet, fleet.peers

    @asynccontextmanager
    async def queues(self, machine=2):
        async with self.fleet.client(machine) as client:
            yield client.queues.at(self.peers[0], realm=REALM)

    async def create(self, *machines, **options):
        async with self.queues(0) as queues:
            await queues.create("jobs", {"order": "strict", **options}, nodes=[self.peers[each] for each in machines])

    async def check(self, machine):
        async with self.fleet.client(machine) as client:
            return {each.kind: f"{each.text} {each.todo}" for each in (await client.admin.monitor()).attention}

    async def remove(self, machine):
        async with self.fleet.client(0) as client:
            await client.governance().remove(self.peers[machine])

    async def host(self):
        async with self.fleet.client(2) as client:
            return self.peers.machine_of[chosen_host("jobs", await client.queues.hosts("jobs", realm=REALM)).host]


def play(story, group=(), latency_s=0.002):
    history = History(Plan(seed=2, machines=3, latency_s=latency_s))

    async def run(world):
        fleet = GroupFleet(world, history, group)
        with fleet.serving(), trio.fail_after(3_000):
            for machine in range(3):
                await fleet.install(machine)
                async with fleet.client(machine) as client:
                    await client.join_realm(*await fleet.invite(machine))
            await trio.sleep(15)
            await story(Team(world, fleet))

    run_in_world(run, history)


def test_a_queue_is_found_just_after_a_silent_failover_and_a_day_later():
    async def story(team):
        await team.create()
        await trio.sleep(15)
        assert await team.host() == 0
        await team.fleet.kill(0, is_silent=True)
        while team.fleet.owner != 1:  # noqa: ASYNC110  (there is no event for it)
            await trio.sleep(0.5)
        for _ in range(15):
            with trio.fail_after(2):
                await team.host()  # either node stands for the group
            await trio.sleep(1)
        team.fleet.forget(0)
        await trio.sleep(60)
        assert await team.host() == 1
        assert "queue_twins" not in await team.check(1)

    play(story, group=(0, 1))


def test_a_queue_is_found_although_its_owner_has_died_before_it_could_announce_its_standby():
    async def story(team):
        await team.world.stop_node(1, kill=False)
        team.fleet.forget(1)
        await team.create()
        await trio.sleep(30)
        await team.fleet.kill(0, is_silent=True)
        await team.world.start_node(1)
        async with team.fleet.client(2) as client:
            while len(found := await client.queues.hosts(realm=REALM)) < 2:  # noqa: ASYNC110  (there is no event for it)
                await trio.sleep(0.5)
        assert [(each.is_up, each.claim) for each in found] == [(True, "contested")] * 2
        assert await team.host() == 1

    play(story, group=(0, 1))


def test_check_advises_no_deletion_for_a_forgotten_owner_that_never_knew_its_successor():
    async def story(team):
        await team.world.stop_node(0, kill=False)
        team.fleet.forget(0)
        await trio.sleep(30)
        async with team.fleet.client(1) as client:
            await client.queues.of(REALM).create("jobs")
        await trio.sleep(30)
        await team.fleet.kill(1)
        await team.fleet.start(0)
        await trio.sleep(60)
        team.fleet.forget(1)
        await trio.sleep(60)
        advice = (await team.check(0))["queue_twins"]
        assert "realm remove" in advice and "delete it" not in advice
        await team.remove(1)
        await trio.sleep(30)
        assert "queue_twins" not in await team.check(0)
        assert await team.host() == 0

    play(story, group=(0, 1))


def test_two_owners_on_copies_of_one_store_are_twins():
    async def story(team):
        await team.create()
        await trio.sleep(15)
        await team.world.stop_node(1, kill=False)
        team.fleet.copies[team.peers[1]] = copy.deepcopy(team.fleet.server)
        await team.world.start_node(1)
        await trio.sleep(60)
        with pytest.raises(QueueExistsError):
            await team.host()

    play(story, group=(0, 1))


@pytest.mark.parametrize("count", [None, 2])
def test_a_loop_does_not_get_a_job_again_that_it_has_finished_after_its_brokers_restart(count):
    async def story(team):
        await team.create(msg_timeout_s=300.0)
        got = []
        async with (
            team.queues() as queues,
            queues.consume("jobs", "c", **({"count": count} if count else {})) as messages,
        ):
            await queues.publish("jobs", b"first")
            async for message in messages:
                got.append(message.body)
                if len(got) == 2:
                    await message.finish()
                    break
                await team.world.stop_node(0, kill=False)
                await team.world.start_node(0)
                await trio.sleep(30)
                await message.finish()
                await queues.publish("jobs", b"second")
        assert got == [b"first", b"second"]

    play(story)


@pytest.mark.parametrize("result", ["finish", "requeue"])
def test_a_job_that_waits_for_a_loop_whose_job_was_lost_gets_its_whole_time(result):
    async def story(team):
        await team.create(0, 1, partitions=2, msg_timeout_s=60.0)
        async with team.queues() as queues, queues.consume("jobs", "c") as messages:
            await queues.publish_many("jobs", [b"job"] * 2)
            await queues.publish_many("jobs", [b"job"] * 2)
            lost = await anext(messages)
            nodes = {each.partition: each.node for each in (await queues.route("jobs")).partitions}
            await team.world.stop_node(team.peers.machine_of[nodes[parse_message_id(lost.id)[0]]], kill=True)
            await trio.sleep(40)
            with pytest.raises(NotInFlightError):
                await getattr(lost, result)()
            waited = await anext(messages)
            await trio.sleep_until(waited.deadline_s - 1)
            await waited.finish(durable=True)
        assert waited.attempts == 1

    play(story)


def test_a_loop_that_polls_faster_than_its_broker_answers_gets_a_job_that_it_has_requeued():
    async def poll(messages):
        for _ in range(100):
            with trio.move_on_after(0.1):
                return await anext(messages)
        pytest.fail("no poll has returned the job")

    async def story(team):
        await team.create()
        async with team.queues() as queues, queues.consume("jobs", "c") as messages:
            await queues.publish("jobs", b"job")
            await (await poll(messages)).requeue(0)
            again = await poll(messages)
            await again.finish(durable=True)
        assert again.attempts == 2

    play(story, latency_s=0.1)


def test_a_loops_retries_cost_no_round_trip_to_the_broker_each():
    async def story(team):
        await team.create()
        async with team.queues() as queues, queues.consume("jobs", "c", max_in_flight=50) as messages:
            await queues.publish_many("jobs", [b"job"] * 50)
            began_s = trio.current_time()
            for _ in range(100):
                message = await anext(messages)
                await (message.requeue(0) if message.attempts == 1 else message.finish())
        assert trio.current_time() - began_s < 3

    play(story, latency_s=0.1)


def test_check_names_a_partition_on_a_removed_member():
    async def story(team):
        await team.create(1)
        await team.world.stop_node(1, kill=True)
        await team.remove(1)
        await trio.sleep(90)
        assert any("need repair" in each for each in (await team.check(0)).values())

    play(story)


def test_a_removed_controller_does_not_advise_a_repair():
    async def story(team):
        async with team.fleet.client(1) as client:
            await client.queues.of(REALM).create("jobs", nodes=[team.peers[2]])
        await team.remove(1)
        await trio.sleep(90)
        assert not any("need repair" in each for each in (await team.check(1)).values())

    play(story)


def test_a_strict_producer_on_a_removed_member_raises_at_the_end_of_its_block():
    async def story(team):
        await team.create()
        async with team.queues() as queues:
            with pytest.raises(NotMemberError):
                async with queues.producer("jobs", order="strict") as producer:
                    await producer.publish(b"stored", key="k")
                    await team.remove(2)
                    await trio.sleep(5)
                    await producer.send(b"refused", key="k")

    play(story)


def test_check_knows_of_the_workers_that_wait_behind_a_barrier():
    async def handle(_message):
        await trio.sleep(600)

    async def story(team):
        await team.create(0)
        async with team.queues() as queues:
            async with queues.consumer("jobs", "c", handle, mode="fifo", drain_timeout_s=0):
                await queues.publish("jobs", b"long", key="k")
                await queues.expand("jobs", 2, nodes=[team.peers[1]])
                for number in range(8):
                    await queues.publish("jobs", b"job", key=f"k{number}")
                for _ in range(3):
                    assert "no_consumer" not in await team.check(1)
                    await trio.sleep(70)
            await trio.sleep(130)
            assert "no_consumer" in await team.check(1)

    play(story)


@pytest.mark.parametrize("source", [0, 2])
def test_a_job_that_waits_for_its_retry_stops_no_move_and_keeps_its_delay(source):
    runs = []

    async def handle(message):
        runs.append((message.body, message.attempts, trio.current_time()))
        if (message.body, message.attempts) == (b"closed", 1):
            raise RetryMessage("closed", delay_s=120)

    async def story(team):
        await team.create(source)
        async with team.queues() as queues, queues.consumer("jobs", "c", handle, mode="fifo"):
            for body in (b"closed", b"behind"):
                await queues.publish("jobs", body, key="shop")
            await trio.sleep(10)
            await queues.move("jobs", 1, team.peers[1])
            await trio.sleep(5)
            await queues.publish("jobs", b"other", key="customer")
            await trio.sleep(150)

    play(story)
    assert [each[:2] for each in runs] == [(b"closed", 1), (b"other", 1), (b"closed", 2), (b"behind", 1)]
    assert runs[1][2] - runs[0][2] < 30 and runs[2][2] - runs[0][2] >= 120


def test_a_running_job_keeps_its_only_attempt_in_a_move_and_other_keys_pass_it_after_an_undo():
    runs = []

    async def handle(message):
        await trio.sleep(float(message.body))
        runs.append((message.key, message.attempts))

    async def story(team):
        await team.create(0, max_attempts=1)
        async with team.queues() as queues, queues.consumer("jobs", "c", handle, mode="fifo", concurrency=2):
            await queues.publish("jobs", b"100", key="long")
            for machine in (1, 0):
                await trio.sleep(15)
                await queues.move("jobs", 1, team.peers[machine])
            await queues.publish("jobs", b"1", key="short")
            await trio.sleep(100)
            assert (await queues.info("jobs")).dead == 0

    play(story)
    assert runs == [("short", 1), ("long", 1)]
