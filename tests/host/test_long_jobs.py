"""Managing connections ends no work between two members whose path still works."""

import signal
import sys

import pytest
import trio

from dep2p import Limits, NotMemberError, StreamClosedError
from dep2p.host.connections.relay_grace import BUSY_S, QUIET_S, RELAYED_GRACE_S
from dep2p.host.transports.relay.server import CIRCUIT_IDLE_S
from tests.host.long_jobs_setup import HOUR_S, greet, quiet_jobs
from tests.host.wires import open_wires, paths


@pytest.mark.long_except("direct-full-1.2", "relayed-leaves-1.2")
@pytest.mark.parametrize("hours", [1.2, pytest.param(24, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
@pytest.mark.parametrize("leaf", [False, True], ids=["full", "leaves"])
@pytest.mark.parametrize("path", ["direct", "relayed"])
async def test_a_quiet_request_and_a_quiet_stream_last(autojump_clock, path, leaf, hours):
    async with open_wires() as wires:
        if path == "direct":
            wires.open_direct_paths()
        ann, bob = await wires.homes(leaf=leaf)
        await greet(ann, bob)
        await trio.sleep(20)
        async with quiet_jobs(ann, bob):
            await trio.sleep(hours * HOUR_S)
            assert paths(ann, bob) == [path]


async def test_a_relay_keeps_the_circuit_of_members_that_send_no_probes(autojump_clock):
    async with open_wires() as wires:
        ann, bob = await wires.homes(limits=Limits(liveness_interval_s=0))
        bob.host._hole_punching._nursery = None  # its exchanges would keep the circuit in use
        async with quiet_jobs(ann, bob):
            await trio.sleep(10 * CIRCUIT_IDLE_S)


@pytest.mark.parametrize("kind", ["request", "stream"])
@pytest.mark.parametrize("leaf", [False, True], ids=["full", "leaves"])
async def test_a_direct_path_comes_within_three_minutes_stays_and_ends_no_job(autojump_clock, kind, leaf):
    async with open_wires() as wires:
        ann, bob = await wires.homes(leaf=leaf)
        async with quiet_jobs(ann, bob, kinds=[kind]):
            await trio.sleep(1_000)
            assert paths(ann, bob) == ["relayed"]
            wires.open_direct_paths()
            await trio.sleep(180)
            before = ann.host.connections(bob.peer_id)
            assert paths(ann, bob) == ["relayed", "direct"]
            await trio.sleep(BUSY_S + 100)
            assert ann.host.connections(bob.peer_id) == before, "the unused direct connection was punched again"
        await trio.sleep(15)
        assert "relayed" not in paths(ann, bob)


async def test_short_requests_are_work_too(autojump_clock):
    async with open_wires() as wires:
        ann, bob = await wires.homes()
        await greet(ann, bob)
        for second in range(0, 1_180, 10):
            if second == 1_000:
                wires.open_direct_paths()
            await ann.request(bob.peer_id, "hello", b"")
            await trio.sleep(10)
        assert "direct" in paths(ann, bob)


async def test_an_idle_pair_does_not_hurry(autojump_clock):
    async with open_wires() as wires:
        ann, bob = await wires.homes(limits=Limits(link_idle_timeout_s=0))
        await greet(ann, bob)
        await trio.sleep(HOUR_S)
        assert paths(ann, bob) == ["relayed"]
        # The member that has accepted the circuit punches, and either may have dialed it.
        rounds = sum(each.host.counters().get("hole_punch_failed", 0) for each in (ann, bob)) / 3
        assert 4 <= rounds <= 7  # at once, after 5, 30 and 300 s, and then after 5 to 10, 10 to 20, 20 to 40 minutes


async def test_a_peer_that_closes_each_direct_connection_is_not_punched_without_a_pause(autojump_clock):
    async with open_wires() as wires:
        ann, bob = await wires.homes()
        async with quiet_jobs(ann, bob):
            wires.open_direct_paths()
            closed = 0
            for _ in range(60):
                await trio.sleep(9)
                for each in ann.host.connections(bob.peer_id):
                    if each.circuit is None:
                        await each.close()
                        closed += 1
            assert 4 <= closed <= 7


async def test_a_stall_of_the_relayed_connection_while_a_direct_one_appears_ends_no_job(autojump_clock):
    async with open_wires() as wires:
        ann, bob = await wires.homes()
        async with quiet_jobs(ann, bob):
            wires.open_direct_paths()
            wires.deaf_until_s[wires.hub.peer_id] = trio.current_time() + 6
            await wires.dial(ann, bob)
            await trio.sleep(30)
            assert paths(ann, bob)[0] == "relayed"


async def test_a_new_interface_ends_no_relayed_job_whose_worker_is_busy(autojump_clock):
    async with open_wires() as wires:
        ann, bob = await wires.homes()
        async with quiet_jobs(ann, bob):
            wires.deaf_until_s[bob.peer_id] = trio.current_time() + 6
            await ann.host._replace_silent("new: 172.17.0.1")
            await trio.sleep(30)


@pytest.mark.real
@pytest.mark.skipif(sys.platform == "win32", reason="it has no SIGSTOP")
async def test_a_new_interface_ends_no_connection_to_a_busy_peer(open_host, peer_process):
    peer = peer_process()
    async with open_host(limits=Limits(liveness_interval_s=0)) as host:
        connection = await host.dial(peer.peer, [peer.addr])
        await host.ping(peer.peer)
        peer.signal(signal.SIGSTOP)
        await host._replace_silent("new: 172.17.0.1")
        assert not connection.is_closed


async def test_too_many_connections_to_a_peer_end_one_without_a_job(autojump_clock):
    async with open_wires() as wires:
        ann, bob = await wires.homes()
        async with quiet_jobs(ann, bob):
            wires.open_direct_paths()
            for _ in range(Limits().connections_per_peer_max):
                await wires.dial(ann, bob)
            await trio.sleep(30)
            assert any("connections_replaced_per_peer_max" in each.host.counters() for each in (ann, bob))


@pytest.mark.parametrize("is_busy", [False, True])
async def test_a_consumer_moves_to_the_direct_path_once_no_job_remains(autojump_clock, is_busy):
    got = []

    async def consume():
        async with ann.queues.at(bob.peer_id).consume("jobs", "workers") as messages:
            async for message in messages:
                got.append(message.body)
                await message.finish()

    async def publish():
        while is_busy:
            await bob.queues.of().publish("jobs", bytes(2_000))
            await trio.sleep(5)

    async with open_wires() as wires:
        ann, bob = await wires.homes()
        await bob.queues.of().create("jobs")
        await greet(bob, ann)  # its idle link must not hold the consumer back
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume)
            nursery.start_soon(publish)
            async with quiet_jobs(ann, bob):
                wires.open_direct_paths()
                await trio.sleep(2 * RELAYED_GRACE_S)
                assert paths(ann, bob) == ["relayed", "direct"]
            await trio.sleep(BUSY_S if is_busy else 2 * QUIET_S)
            assert paths(ann, bob) == ["direct"]
            await bob.queues.of().publish("jobs", b"last")
            await trio.sleep(5)
            assert b"last" in got
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("mode", ["normal", "fifo"])
async def test_a_worker_finishes_its_job_before_it_moves_to_the_direct_path(autojump_clock, mode):
    attempts, begun, done = [], trio.Event(), trio.Event()

    async def handle(message):
        attempts.append(message.attempts)
        begun.set()
        await trio.sleep(BUSY_S + 200)
        done.set()

    async with open_wires() as wires:
        ann, bob = await wires.homes()
        await (await bob.queues.of().create("jobs", {"msg_timeout_max_s": 2 * BUSY_S})).publish(b"job")
        await greet(bob, ann)
        async with ann.queues.at(bob.peer_id).consumer("jobs", "workers", handle, mode=mode):
            await begun.wait()
            wires.open_direct_paths()
            await done.wait()
            assert attempts == [1] and paths(ann, bob) == ["relayed", "direct"]
            await trio.sleep(RELAYED_GRACE_S)
            assert attempts == [1] and paths(ann, bob) == ["direct"]


@pytest.mark.parametrize("closer", ["caller", "worker"])
@pytest.mark.parametrize("kind", ["request", "stream"])
async def test_a_closed_connection_does_not_claim_that_a_member_is_none(autojump_clock, closer, kind):
    async with open_wires() as wires:
        ann, bob = await wires.homes()
        one, other = (ann, bob) if closer == "caller" else (bob, ann)
        with pytest.RaisesGroup(StreamClosedError) as raised:
            async with quiet_jobs(ann, bob, kinds=[kind]):
                await trio.sleep(1)
                await one.disconnect(other.peer_id)
                await trio.sleep(5)
        (error,) = raised.value.exceptions
        assert isinstance(error, NotMemberError), "programs catch it under this name"
        assert str(error) == f"the connection to {bob.peer_id} was closed"


async def test_notifies_that_have_arrived_are_handled_after_their_connection_is_closed(autojump_clock):
    async with open_wires() as wires:
        ann, bob = await wires.homes()
        got = []

        @bob.on_notify("note", concurrency=1)
        async def note(notification):
            await trio.sleep(1)
            got.append(int(notification.body))

        for number in range(10):
            await ann.notify(bob.peer_id, "note", b"%d" % number)
        await trio.sleep(0.5)
        await ann.disconnect(bob.peer_id)
        await trio.sleep(20)
        assert got == list(range(10))
