"""Ends of connections, hung clients, and details in which clients' suites compare a server with nsqd."""

import pytest
import trio
import trio.testing

from dep2p.daemon.nsq.stats import stats_of
from tests.daemon.nsq.world import nsq_world

Clock = trio.testing.MockClock


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("RDY -1", "RDY could not parse count -1"),
        (f"REQ {'0' * 16} -5", "REQ could not parse timeout -5"),
        ("SUB bad!", "cannot SUB in current state"),
        ("IDENTIFY", "cannot IDENTIFY in current state"),
    ],
)
async def test_a_subscriber_that_reads_late_gets_its_error(autojump_clock: Clock, line: str, error: str) -> None:
    async with nsq_world() as world:
        client = await world.client(is_lockstep=True)
        await client.subscribe()
        await client.send(line)
        await trio.sleep(1)
        assert await client.response() == f"E_INVALID {error}"
        assert await client.frame() is None


@pytest.mark.parametrize("end", ["half-close", "deletion", "stop"])
async def test_a_subscriber_gets_the_answer_to_its_last_publish(autojump_clock: Clock, end: str) -> None:
    async with nsq_world() as world, trio.open_nursery() as nursery:
        client = await world.client(is_lockstep=True)
        await client.subscribe()
        await client.send("PUB other", b"x")
        await trio.sleep(0.5)
        if end == "half-close":
            await client.stream.send_eof()
        elif end == "deletion":
            await world.engine.delete_queue("", "t")
        else:
            nursery.start_soon(world.server.stop)
        await trio.sleep(0.5)
        assert await client.response() == "OK"
        assert await client.frame() is None


async def test_the_state_is_checked_before_the_parameters(autojump_clock: Clock) -> None:
    async with nsq_world() as world:
        for verb in ("FIN", "REQ", "TOUCH", "RDY"):
            assert await (await world.client()).ask(f"{verb} x") == f"E_INVALID cannot {verb} in current state"


async def test_a_second_identify_changes_what_it_names(autojump_clock: Clock) -> None:
    async with nsq_world() as world:
        client = await world.client()
        await client.identify(msg_timeout=5_000, heartbeat_interval=-1)
        assert (await client.identify(heartbeat_interval=1_000))["msg_timeout"] == 5_000
        assert await client.silent(3.5) and client.heartbeats == 3


async def test_the_client_decides_when_to_give_up_and_the_count_of_messages_stays(autojump_clock: Clock) -> None:
    async with nsq_world() as world:
        client = await world.client()
        for body in (b"poison", b"a", b"b", b"c"):
            assert await client.ask("PUB t", body) == "OK"
        await client.subscribe()
        while (message := await client.message()).attempts < 10:
            await client.send(f"{'REQ' if message.body == b'poison' else 'FIN'} {message.message_id.decode()} 0")
            stats = await stats_of(world.server, "t", "c", include_clients=False)
            assert stats.topics[0].channels[0].message_count == 4


async def test_a_stopped_client_gets_one_window(autojump_clock: Clock) -> None:
    async with nsq_world(msg_timeout_s=1.0) as world:
        stopped, other = await world.client(), await world.client()
        for number in range(5):
            assert await other.ask("PUB t", b"%d" % number) == "OK"
        await stopped.subscribe(ready=5)
        await trio.sleep(20)
        await other.subscribe(ready=5)
        assert sorted([(await other.message()).attempts for _ in range(5)]) == [2] * 5  # it may have begun each
        # This client answers heartbeats, so the messages that it ignores count.
        assert sorted([(await other.message()).attempts for _ in range(5)]) == [3] * 5
