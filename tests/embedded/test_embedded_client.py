"""`Client.embedded`: its verbs, its files, and the ways in which its block ends."""

import inspect
import itertools
import socket

import anyio
import pytest
import trio

from dep2p import ConfigError, ListenError, Node, QueueSettings, Realm
from dep2p.client import Client, ControlError, DaemonUnreachableError
from dep2p.client.reconnection.outages import ReconnectOptions
from dep2p.daemon.api.resources.topics import TopicTable
from dep2p.daemon.lock import hold_lock
from dep2p.daemon.problems import Problem
from dep2p.embedded.options import EmbeddedOptions
from dep2p.testing import MemoryNetwork
from tests.embedded.embedded_client_setup import REALM, in_memory
from tests.outboxes import with_outbox


def test_it_takes_the_options_of_a_node():
    of_node = inspect.signature(Node.open).parameters.keys() - {"realm", "trace"}  # no verb reads that trace
    assert EmbeddedOptions.__annotations__.keys() == of_node | ReconnectOptions.__annotations__.keys()


@pytest.mark.real
def test_two_nodes_of_one_program_exchange_every_kind_of_message(run):
    async def main():
        async with Client.embedded(REALM, outbox="memory", queues=QueueSettings(store="memory")) as server:

            @server.on_request("echo")
            async def echo(request):
                await anyio.lowlevel.checkpoint()
                return request.body

            @server.on_stream("upper")
            async def upper(stream):
                async for item in stream:
                    await stream.send(item.upper())

            await server.handlers_ready()
            await server.queues.of().create("jobs")
            peer = await server.peer_id()
            async with Client.embedded(REALM, bootstrap=await server.listen_addrs(), outbox="memory") as client:
                assert await client.request(peer, "echo", b"x" * 900_000) == b"x" * 900_000
                async with client.stream(peer, "upper") as stream:
                    await stream.send(b"a" * 400_000)
                    assert await anext(aiter(stream)) == b"A" * 400_000
                async with server.listen("note") as notes:
                    await client.send(peer, "note", b"sure", reliable=True)
                    assert (await anext(notes)).body == b"sure"
                async with server.subscribe("news", on_full="pause") as messages:
                    await client.publish("news", b"first", on_no_peers="queue")
                    assert (await anext(messages)).body == b"first"
                    for number in range(300):
                        await client.publish_buffered("news", b"%d" % number)
                    assert [int((await anext(messages)).body) for _ in range(300)] == list(range(300))
                await client.queues.at(peer).publish("jobs", b"job")
                async with server.queues.of().consume("jobs", "workers", count=1) as jobs:
                    async for job in jobs:
                        assert job.body == b"job"
                        await job.finish()
            assert await server.healthy(), "the first node outlives the second"

    run(main)


def test_a_sessions_response_waits_for_the_task_that_reads_earlier_pushes(run):
    """tests/kinds/openings/ checks this on trio. The client tells tasks apart in a different way on each event loop."""
    seen = []

    async def serve(session):
        await session.push(b"first")
        async for request in session:
            await request.respond(b"answer")
            await session.push(b"later")
            responded.set()

    async def read(session):
        push = await session.receive()
        is_reading.set()
        await responded.wait()
        await anyio.sleep(0.1)  # time for a response that wrongly overtakes
        seen.append(push.body)
        seen.append((await session.receive()).body)

    async def main():
        nonlocal is_reading, responded
        is_reading, responded = anyio.Event(), anyio.Event()
        async with in_memory() as client:
            client.sessions.serve("feed", serve)
            await client.handlers_ready()
            async with (
                client.sessions.open(await client.peer_id(), "feed") as session,
                anyio.create_task_group() as group,
            ):
                group.start_soon(read, session)
                await is_reading.wait()
                seen.append(await session.request(b""))

    is_reading = responded = None
    run(main)
    assert seen == [b"first", b"answer", b"later"]


def test_without_a_directory_it_reads_no_environment_and_writes_no_file(run, tmp_path, monkeypatch):
    for name in ("HOME", "XDG_DATA_HOME", "XDG_RUNTIME_DIR", "DEP2P_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("DEP2P_LISTEN", "nonsense")
    monkeypatch.chdir(tmp_path)

    async def main():
        async with in_memory() as client:
            await client.join_realm(Realm.generate("other"))
            await client.leave_realm("team")
            assert [realm.name for realm in await client.realms()] == ["other"]
            await client.queues.create("jobs")
            await client.queues.publish("jobs", b"job")
            assert (await client.status()).data_dir == ""
            assert (await client.admin.config()).values["node"]["listen"] == ["/ip4/127.0.0.1/tcp/0"]
            assert "dep2p_" in await client.admin.metrics()
            with pytest.raises(ControlError, match="no data directory"):
                await client.tracer.start()
            with pytest.raises(ControlError, match="no data directory"):
                await client.admin.create_token("app", ["publish:*"])

    run(main)
    assert not list(tmp_path.iterdir())


def test_a_directory_keeps_queues_and_joined_realms_and_has_one_holder(run, tmp_path):
    directory = tmp_path / ("long" * 40)

    async def main():
        async with in_memory(data_dir=directory) as client:
            await client.join_realm(Realm.generate("other"))
            await client.queues.create("jobs")
            await client.queues.publish("jobs", b"job")
            assert (await client.admin.config()).values["node"]["data_dir"] == str(directory)
            with pytest.raises(ControlError, match="embedded node with pid") as refused:
                async with in_memory(data_dir=directory):
                    pytest.fail("a second node has started")
            assert refused.value.code == "D3002"
            with pytest.raises(Problem, match="embedded node with pid"), hold_lock(directory / "daemon.lock"):
                pytest.fail("a daemon has got the lock")
        with hold_lock(directory / "daemon.lock"), pytest.raises(ControlError, match="a daemon with pid"):
            async with in_memory(data_dir=directory):
                pytest.fail("a node has started beside a daemon")
        async with in_memory(None, data_dir=directory) as client:
            assert [realm.name for realm in await client.realms()] == ["other"]
            assert [each.body for each in await client.queues.peek("jobs")] == [b"job"]

    run(main)


@pytest.mark.real
def test_a_client_of_the_directory_learns_that_an_embedded_node_has_it(tmp_path):
    async def main():
        async with in_memory(data_dir=tmp_path), Client.open(tmp_path / "control.sock") as other:
            with pytest.raises(DaemonUnreachableError, match="has an embedded node there"):
                await other.status()

    trio.run(main)


@pytest.mark.real
def test_errors_of_the_start_come_out_as_they_are(run, tmp_path):
    async def fails(kind, text, realm=REALM, **options):
        with pytest.raises(kind, match=text):
            async with Client.embedded(realm, **with_outbox(options)):
                pytest.fail("the node has started")

    async def main():
        with socket.create_server(("127.0.0.1", 0)) as taken:
            await fails(ListenError, "127.0.0.1", listen=[f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}"])
        await fails(ValueError, "not a full address", bootstrap=["somewhere"])
        await fails(TypeError, "takes a list", listen="/ip4/127.0.0.1/tcp/0")
        await fails(TypeError, 'did you mean "data_dir"', datadir=tmp_path)
        await fails(TypeError, "must be a dep2p.Realm", "team", data_dir=tmp_path / "new")
        await fails(ValueError, "seconds to reconnect", reconnect_s=-1)
        (tmp_path / "file").touch()
        await fails(ControlError, "not a directory", data_dir=tmp_path / "file")

    run(main)
    assert not (tmp_path / "new").exists()


def test_the_end_of_the_block_lets_a_handler_answer(run):
    async def main():
        network, begun, is_left, answers = MemoryNetwork(), anyio.Event(), anyio.Event(), []

        async def slow(_request):
            begun.set()
            await is_left.wait()
            await anyio.sleep(0.05)
            return b"done"

        async def ask(peer):
            answers.append(await client.request(peer, "slow", b""))

        async with (
            in_memory(network=network) as client,
            anyio.create_task_group() as group,
            in_memory(network=network, bootstrap=await client.listen_addrs()) as server,
        ):
            server.on_request("slow")(slow)
            await server.handlers_ready()
            await server.connect((await client.listen_addrs())[0])
            group.start_soon(ask, await server.peer_id())
            await begun.wait()
            is_left.set()
        assert answers == [b"done"]

    run(main)


@pytest.mark.parametrize("kind", [ConfigError, KeyboardInterrupt, SystemExit])
def test_an_error_of_the_block_comes_out_as_it_is_and_ends_the_client(run, kind):
    async def main():
        with pytest.raises(kind, match="mine"):
            async with in_memory() as client:
                raise kind("mine")
        with pytest.raises(DaemonUnreachableError, match="embedded node"):
            await client.status()

    run(main)


def test_a_failure_of_the_node_ends_the_block(run, monkeypatch):
    breaks = trio.Event()

    async def reap(_self):
        await breaks.wait()
        raise OSError("a task of the node has failed")

    monkeypatch.setattr(TopicTable, "reap", reap)

    async def main():
        with pytest.raises(OSError, match="a task of the node"):
            async with in_memory() as client:
                breaks.set()
                await client.healthy()
                await anyio.sleep_forever()

    run(main)


def test_shutdown_stops_the_node_as_it_stops_a_daemon(run):
    async def main():
        async with in_memory() as client:
            await client.admin.shutdown()
            with pytest.raises((DaemonUnreachableError, ControlError)):
                while True:
                    await client.status()

    run(main)


def test_a_task_that_only_calls_lets_others_run_and_can_be_cancelled(run):
    async def main():
        async def call():
            for _ in range(10_000):
                await client.realms()
            pytest.fail("no other task has run")

        async with in_memory() as client, anyio.create_task_group() as group:
            await client.realms()
            group.start_soon(call)
            for _ in range(10):
                await anyio.lowlevel.checkpoint()
            group.cancel_scope.cancel()

    run(main)


@pytest.mark.long_except("asyncio")
def test_a_cancellation_at_any_step_frees_the_directory(run, tmp_path):
    async def main():
        async def use():
            async with in_memory(data_dir=tmp_path) as client:
                await client.realms()
            done.append(True)

        done = []
        for power in itertools.takewhile(lambda _: not done, itertools.count()):
            async with anyio.create_task_group() as group:
                group.start_soon(use)
                for _ in range(round(1.5**power)):
                    await anyio.lowlevel.checkpoint()
                group.cancel_scope.cancel()
            with hold_lock(tmp_path / "daemon.lock"):
                pass

    run(main)
