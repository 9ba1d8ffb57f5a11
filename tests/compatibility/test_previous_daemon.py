"""This tree's client works with a daemon of each earlier release, and continues when that daemon is upgraded."""

import logging
import subprocess
import tempfile
from pathlib import Path

import anyio
import pytest

from bench.upgrade.releases import THIS_TREE, daemon_command, plain_environment, python_of
from dep2p import HandlerError, Realm, Response
from dep2p.client import Client, DaemonUnreachableError, Lagged
from tests.client.test_real_confirmation import die_after_450

pytestmark = pytest.mark.real


async def until_healthy(client):
    while True:
        try:
            return await client.healthy()
        except DaemonUnreachableError:
            await anyio.sleep(0.05)


async def use_everything(client, jobs):
    me = await client.peer_id()
    assert await client.request(me, "echo", b"\xff" * 300_000, headers={"n": b"\0"}) == b"\xff" * 300_000
    assert await client.request_any("echo", b"any") == b"any"
    async with Client.open(client._transport.where) as fresh:  # its first call does not know the daemon's features
        for _ in range(2):
            assert await fresh.request(me, "echo", [1], response_type=list[int]) == [1]
    with pytest.raises(HandlerError, match="as asked"):
        await client.request(me, "echo", b"")
    async with client.listen("note") as notes:
        await client.notify(me, "note", b"plain")
        assert (await anext(notes)).body == b"plain"
        receipt = await client.send(me, "note", b"kept", reliable=True, wait=False)
        assert (await anext(notes)).body == b"kept"
    await receipt.wait()
    async with client.subscribe("a/b") as messages:
        first = await client.publish("a/b", b"1")
        await client.publish_buffered("a/b", b"2")
        await client.flush()
        assert (await anext(messages)).id == first.id and (await anext(messages)).body == b"2"
    async with client.stream(me, "count") as stream:
        for _ in range(12):
            await stream.send(bytes(100_000))
        await stream.send_eof()
        assert [len(item) async for item in stream] == [100_000] * 12
    async with client.sessions.accept("feed") as served, client.sessions.open(me, "feed") as session:

        async def answer():
            await (await anext(await anext(served))).respond(b"yes")

        async with anyio.create_task_group() as group:
            group.start_soon(answer)
            assert await session.request(b"?") == b"yes"
    queue = await client.queues.of("team").create(jobs)
    ids = [await queue.publish(b"%d" % number, key="k") for number in range(5)]
    async with queue.consume("workers", max_in_flight=5, count=5) as messages:
        async for message in messages:
            assert message.id == ids.pop(0)
            await message.finish()
    assert not ids and not await client.queues.of("team").peek(jobs, "workers")


@pytest.mark.long
@pytest.mark.parametrize("version", ["0.2.0", pytest.param("0.3.0", marks=pytest.mark.long), "0.4.0"])
def test_every_kind_of_call_works_before_and_after_the_upgrade_of_the_daemon(version, tree_of, caplog):
    daemons = []

    def start(tree):
        daemons.append(subprocess.Popen(daemon_command(tree, data_dir), env=plain_environment()))

    async def main():
        async with Client.open(data_dir=data_dir) as client:
            start(tree_of(version))
            await until_healthy(client)
            await client.join_realm(Realm.generate("team"))

            @client.on_request("echo", group="all")
            async def echo(request):
                if not request.body:
                    raise HandlerError("as asked")
                return Response(request.body, {"n": 1})

            @client.on_stream("count")
            async def count(stream):
                for item in [item async for item in stream]:
                    await stream.send(item)

            await client.handlers_ready()
            await use_everything(client, "before")
            changes, resumed = [], anyio.Event()

            def note(change: Lagged):
                changes.append(change)
                if len(changes) == 4:  # both handlers were lost, and are back
                    resumed.set()

            client.watch_feeds(note)
            await client.admin.shutdown()
            assert await anyio.to_thread.run_sync(daemons[0].wait) == 0
            with pytest.raises(DaemonUnreachableError):
                await client.healthy()
            start(THIS_TREE)
            await resumed.wait()
            await use_everything(client, "after")
            assert client._transport._link.core.welcome.version != version

    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder, caplog.at_level(logging.WARNING, "dep2p.client"):
        data_dir = Path(folder)
        try:
            anyio.run(main)
        finally:
            for daemon in daemons:
                daemon.kill()
                daemon.wait()
    assert sum("0.2.0 or earlier" in record.getMessage() for record in caplog.records) == 2 * (version == "0.2.0")


async def test_a_daemon_of_0_7_0_refuses_keep_seat_and_serves_a_script_without_it(tree_of):
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder:
        command = daemon_command(tree_of("0.7.0"), Path(folder))
        daemon = await anyio.open_process(command, env=plain_environment(), stdout=None, stderr=None)
        try:
            async with Client.open(data_dir=folder) as client:
                await until_healthy(client)
                await client.join_realm(Realm.generate("team"))
                with pytest.raises(ValueError, match=r"keep_seat needs a daemon of 0\.8\.0"):
                    await client.subscribe("a", keep_seat=True).__aenter__()
                async with client.subscribe("a") as messages:
                    published = await client.publish_reliably("a", b"1")
                    assert (await anext(messages)).body == b"1"
                await published.wait()
        finally:
            daemon.kill()
            await daemon.aclose()


@pytest.mark.parametrize("old_side", ["daemon", "subscriber"])
async def test_each_message_is_confirmed_by_itself_with_0_8_0_on_either_side(tree_of, old_side):
    trees = dict.fromkeys(("daemon", "subscriber"), THIS_TREE) | {old_side: tree_of("0.8.0")}
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder:
        command = daemon_command(trees["daemon"], Path(folder))
        daemon = await anyio.open_process(command, env=plain_environment(), stdout=None, stderr=None)
        try:
            async with Client.open(data_dir=folder) as client:
                await until_healthy(client)
                await client.join_realm(Realm.generate("team"))
            await die_after_450(daemon, folder, python_of(trees["subscriber"]), "asyncio")
        finally:
            daemon.kill()
            await daemon.aclose()
