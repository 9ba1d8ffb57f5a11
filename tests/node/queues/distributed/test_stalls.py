"""Jobs run through expansions, replacements and restarts, and a consumer's window is shared among the shards."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import ChannelLimits, Dep2pError, Identity, RejectMessage
from dep2p.errors import ProtocolError, StreamClosedError
from dep2p.node.queues.broker.dead_letters import DeadLetters
from dep2p.node.queues.distributed.shard_client import refuses_publishes
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues.admin import PartitionInfo
from dep2p.protocols.queues.names import parse_message_id
from dep2p.protocols.queues.operations.replays import PIECE_BYTES, AdoptDeadLetter
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle
from dep2p.testing import MemoryRealm
from tests.node.queues.distributed.distributed_setup import cluster, make
from tests.node.queues.distributed.stalls_setup import publish_keys, spread_or_not


@asynccontextmanager
async def jobs_queue(is_distributed, **options):
    realm = MemoryRealm()
    async with realm.client() as client, realm.client() as other:
        queues = client.queues.of("test")
        yield queues, await queues.create("jobs", options, nodes=[await other.peer_id()] if is_distributed else [])


async def test_a_busy_worker_leaves_the_jobs_of_other_shards_to_idle_ones(autojump_clock):
    begun = []

    async def handle(message):
        begun.append(message.attempts)
        await trio.sleep(300)

    async with jobs_queue(True, partitions=3) as (queues, jobs):
        await queues.create_channel("jobs", "workers")
        for _ in range(3):
            await jobs.publish(b"job")

        def worker():
            return jobs.consumer("workers", handle, concurrency=1, drain_timeout_s=0)

        async with worker():
            await trio.sleep(1)
            async with worker(), worker():
                await trio.sleep(10)
                assert begun == [1, 1, 1]


@pytest.mark.parametrize("mode", ["normal", "fifo"])
async def test_a_lost_worker_makes_no_dead_letters_of_jobs_that_it_had_no_handler_for(autojump_clock, mode):
    realm, finished = MemoryRealm(), []

    async def handle(message):
        await trio.sleep(0.1)
        finished.append(message.id)

    async with realm.client(drain_timeout_s=0) as broker, realm.client(drain_timeout_s=0) as worker:
        queues, home = broker.queues.of("test"), await broker.peer_id()
        jobs = await queues.create("jobs", {"partitions": 4, "max_attempts": 1}, nodes=[home])
        await queues.create_channel("jobs", "workers", exclusive=mode == "fifo")
        await publish_keys(jobs, b"job", 200)
        async with worker.queues.at(home).consumer("jobs", "workers", handle, mode=mode, concurrency=4):
            await trio.sleep(1.05)
            assert len(finished) >= 20 and (await jobs.info()).in_flight <= 4
            realm.network.partition(home, await worker.peer_id())
            await trio.sleep(100)
            assert 0 < (await jobs.info()).dead <= 4


@pytest.mark.parametrize("job_s", [0.9, 3.0])
async def test_a_default_loop_repeats_nothing_and_starves_no_shard(autojump_clock, job_s):
    seen = []
    async with jobs_queue(True, partitions=6, msg_timeout_s=4.0) as (queues, jobs):
        await queues.create_channel("jobs", "workers")
        for _ in range(48):
            await jobs.publish(b"job")
        async with jobs.consume("workers", count=48) as messages:
            async for message in messages:
                await trio.sleep(job_s)
                seen.append((parse_message_id(message.id)[0], message.attempts))
                await message.finish()
    assert {attempts for _partition, attempts in seen} == {1}
    assert len({partition for partition, _attempts in seen[:24]}) == 6


@pytest.mark.parametrize("kind", ["normal", "fifo", "loop"])
async def test_a_silent_shard_delays_no_result_of_another(autojump_clock, kind):
    realm, healthy_runs = MemoryRealm(), []
    async with realm.client(drain_timeout_s=0) as client, realm.client(drain_timeout_s=0) as silent:
        queues, nodes = client.queues.of("test"), [await client.peer_id(), await silent.peer_id()]
        jobs = await queues.create("jobs", {"partitions": 2, "msg_timeout_s": 10.0}, nodes=nodes)
        (healthy,) = [each.partition for each in (await queues.route("jobs")).partitions if each.node == nodes[0]]
        await queues.create_channel("jobs", "workers", exclusive=kind == "fifo")
        await publish_keys(jobs, b"job", 8)

        async def handle(message):
            for _ in range(15):
                await trio.sleep(2)
                await message.touch()
            if parse_message_id(message.id)[0] == healthy:
                healthy_runs.append((message.attempts, message.expired))

        async def handle_in_loop(message):
            try:
                await handle(message)
            except Dep2pError:
                assert parse_message_id(message.id)[0] != healthy

        async def work():
            if kind != "loop":
                async with jobs.consumer("workers", handle, mode=kind):
                    await trio.sleep_forever()
            async with jobs.consume("workers", max_in_flight=8) as messages, trio.open_nursery() as running:
                async for message in messages:
                    running.start_soon(handle_in_loop, message)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await trio.sleep(1)
            realm.network.partition(*nodes)
            await trio.sleep(32)
            realm.network.heal()
            nursery.cancel_scope.cancel()
    assert healthy_runs == [(1, False)] * 4


async def test_a_lost_shard_costs_a_mixed_batch_only_its_own_results(autojump_clock, machine_clock):
    """Clients before 0.11.0 send the results of all shards in one call."""
    async with cluster(2) as nodes:
        queues = nodes.sides[0].queues
        healthy, lost = (each.partition for each in (await make(queues, nodes.sides, 2)).shards)
        await queues.create_channel("jobs", "c")
        for _ in range(2):
            await queues.publish("jobs", b"job")
        async with await queues.open_consumer("jobs", "c", SubscribeOptions(max_in_flight=2)) as consumer:
            held = [*await consumer.receive(1), *await consumer.receive(1)]

            async def lose(_results):
                raise StreamClosedError("the link was lost")

            consumer._of(lost).consumer.confirm = lose
            settled = await consumer.confirm([DeliveryResult(Settle.TOUCH, each.partition, each.seq) for each in held])
    assert ([each[0] for each in settled.touched], [each[0] for each in settled.refused]) == ([healthy], [lost])


async def test_a_fifo_worker_goes_on_after_its_broker_has_crashed_in_a_job(autojump_clock, tmp_path):
    realm, identity, begun = MemoryRealm(), Identity.generate(), []

    async def broker(task_status):
        with trio.CancelScope() as scope:
            async with realm.client(identity=identity, data_dir=tmp_path) as client:
                task_status.started((client, scope))
                await trio.sleep_forever()

    async def handle(message):
        begun.append(message.attempts)
        await trio.sleep(500)

    async with trio.open_nursery() as nursery, realm.client(drain_timeout_s=0) as member:
        client, crash = await nursery.start(broker)
        jobs = await client.queues.of("test").create("jobs", {"msg_timeout_s": 600.0})
        await jobs.publish(b"job", key="a")
        async with member.queues.at(identity.peer_id).consumer("jobs", "billing", handle, mode="fifo"):
            await trio.sleep(5)
            realm.network.find(identity.peer_id).kill()
            crash.cancel()
            await trio.sleep(1)
            await nursery.start(broker)
            await trio.sleep(30)
        nursery.cancel_scope.cancel()
    assert begun == [1, 2]


@spread_or_not
@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.parametrize("delay_s", [0, 3_600], ids=["running", "delayed"])
async def test_only_a_job_with_a_key_holds_an_expansion(autojump_clock, is_distributed, has_key, delay_s):
    got = []

    async def handle(message):
        if message.body == b"old":
            await trio.sleep(600)
        got.append(message.body)

    async with jobs_queue(is_distributed) as (queues, jobs), jobs.consumer("billing", handle, mode="fifo"):
        await jobs.publish(b"old", key="a" if has_key else "", delay_s=delay_s)
        await queues.expand("jobs", 2)
        await publish_keys(jobs, b"job", 8)
        await trio.sleep(20)
    assert got == [b"job"] * (4 if has_key else 8)


async def test_replacing_a_lost_shard_opens_the_partition_behind_its_barrier(autojump_clock, machine_clock):
    async with cluster(3) as nodes:
        controller, lost, spare = nodes.sides
        queues = controller.queues
        (shard,) = (await make(queues, [lost], 1)).shards
        await queues.create_channel("jobs", "billing", exclusive=True)
        await queues.publish("jobs", b"old", key="a")
        await queues.expand("jobs", 2, nodes=[spare.peer])
        await nodes.kill(1)
        await trio.sleep(60)
        await queues.replace("jobs", shard.partition, spare.peer, force=True)
        await trio.sleep(60)
        assert len((await queues.consumers("jobs", "billing")).readable) == 2


async def test_a_rate_limit_starves_no_partition(autojump_clock):
    partitions = Counter()

    async def handle(message):
        partitions[parse_message_id(message.id)[0]] += 1

    async with jobs_queue(False, partitions=2) as (queues, jobs):
        await queues.create_channel("jobs", "billing", exclusive=True)
        await queues.set_channel_limits("jobs", "billing", ChannelLimits(deliver_per_s=1))
        await publish_keys(jobs, b"job", 60)
        async with jobs.consumer("billing", handle, mode="fifo"):
            await trio.sleep(12)
    assert len(partitions) == 2
    assert min(partitions.values()) >= 4


async def replayed_after_an_expansion(is_distributed, *, by_id=False):
    """Return the partitions in which each key ran after the expansion."""
    partitions, is_mended, others = {}, False, []
    body = bytes(range(256)) * (PIECE_BYTES // 100)

    async def handle(message):
        if not is_mended:
            raise RejectMessage("broken")
        assert (message.body, message.headers) == (body, {"size": 3})
        partitions.setdefault(message.key, []).append(parse_message_id(message.id)[0])

    async def audit(message):
        others.append(message.id)

    async with (
        jobs_queue(is_distributed) as (queues, jobs),
        jobs.consumer("billing", handle, mode="fifo"),
        jobs.consumer("audit", audit),
    ):
        await publish_keys(jobs, body, 8, headers={"size": 3})
        await trio.sleep(5)
        await queues.expand("jobs", 2)
        is_mended = True
        await publish_keys(jobs, body, 8, headers={"size": 3})
        if by_id:
            ids = [each.id for each in await queues.dead_letters("jobs", "billing")]
            assert await queues.replay("jobs", "billing", ids[3:]) == 5
        assert await queues.replay_all("jobs", "billing") == (3 if by_id else 8)
        await trio.sleep(20)
        assert (len(others), (await jobs.info()).dead) == (16, 0)
    assert [len(each) for each in partitions.values()] == [2] * 8
    return [set(each) for each in partitions.values()]


@spread_or_not
@pytest.mark.parametrize("by_id", [False, True])
async def test_a_dead_letter_is_replayed_where_its_key_is_now(autojump_clock, is_distributed, by_id):
    assert {len(each) for each in await replayed_after_an_expansion(is_distributed, by_id=by_id)} == {1}


async def test_with_an_older_shard_a_dead_letter_is_replayed_where_it_is(autojump_clock, monkeypatch, caplog):
    async def unknown(*_arguments):
        raise ProtocolError("no operation 'adopt_dead' on queues")

    monkeypatch.setattr(DeadLetters, "adopt", unknown)
    assert {len(each) for each in await replayed_after_an_expansion(True)} == {1, 2}
    assert caplog.text.count("replayed in their old partition") == 1


async def test_only_a_shard_adopts_a_dead_letter_and_only_piece_by_piece(autojump_clock, machine_clock):
    async with cluster(1) as nodes:
        queues = nodes.sides[0].queues
        await queues.create("jobs")
        await queues.create_channel("jobs", "c")

        def piece(at, size=2):
            return queues.ask(AdoptDeadLetter(queue="jobs", channel="c", meta=bytes(29), size=size, at=at, piece=b"x"))

        with pytest.raises(ValueError, match="not the next piece"):
            await piece(1)
        with pytest.raises(Dep2pError, match="more than"):
            await piece(0, size=2**40)
        await piece(0)
        with pytest.raises(ValueError, match="not a shard"):
            await piece(1)


@pytest.mark.parametrize(
    ("code", "text", "refuses"),
    [
        ("moved", "any words", True),
        ("narrowed", "any words", True),
        ("extra_channel", "the channel 'is older than'", False),
        ("", "its node has lost the shard", False),
    ],
)
def test_the_code_of_a_problem_decides(code, text, refuses):
    partition = PartitionInfo(partition=1, messages=0, bytes=0, last_seq=0, problem=text, problem_code=code)
    assert refuses_publishes(partition) is refuses
