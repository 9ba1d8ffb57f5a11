"""Handlers and buffered publishes of clients, on real daemons."""

import asyncio
import itertools
import sys
import tempfile
import threading
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import anyio
import pytest

from dep2p import HandlerError, NoHandlerError, NoPeersSubscribedError, Realm, add_handler_hook, sync
from dep2p.client import Client
from tests.daemon.processes import DaemonProcess

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def sockets():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as top, ExitStack() as stack:
        daemons = [stack.enter_context(closing(DaemonProcess(Path(top, name)))) for name in "abc"]
        realm, addrs = Realm.generate("team"), []
        for daemon in daemons:
            with sync.Client(daemon.wait_ready(90).socket) as client:
                client.join_realm(realm, addrs)
                addrs += client.listen_addrs()[:1]
        yield [daemon.socket for daemon in daemons]


def run(main, backend="asyncio"):
    async def bounded():
        with anyio.fail_after(90):
            await main()

    anyio.run(bounded, backend=backend)


@pytest.mark.long_except("3-asyncio")
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("daemons", [1, 3])
def test_a_rolling_restart_of_three_workers_under_load_fails_no_request(sockets, daemons, backend):
    name = f"charge-{daemons}-{backend}"
    handled, answered, numbers = [], [], itertools.count()

    async def work(socket, is_first, *, task_status):
        busy, stop, ended = anyio.Event(), anyio.Event(), anyio.Event()
        async with Client.open(socket, drain_timeout_s=60) as worker:

            @worker.on_request(name, group="billing", concurrency=4)
            async def charge(number: int) -> int:
                handled.append(number)
                busy.set()
                await anyio.sleep(0.02)
                return number

            await (busy.wait() if is_first else worker.handlers_ready())
            task_status.started((stop, ended))
            await stop.wait()
        ended.set()

    async def call(client, over):
        while not over.is_set():
            number = next(numbers)
            assert await client.request_any(name, number, response_type=int, timeout_s=60) == number
            answered.append(number)

    async def main():
        over, places = anyio.Event(), [sockets[index % daemons] for index in range(3)]
        async with Client.open(sockets[0]) as client, anyio.create_task_group() as workers:
            async with anyio.create_task_group() as callers:
                for _ in range(24):
                    callers.start_soon(call, client, over)
                running = [await workers.start(work, socket, True) for socket in places]
                for index, (stop, ended) in enumerate(running):
                    stop.set()
                    await ended.wait()
                    running[index] = await workers.start(work, places[index], False)
                    enough = len(answered) + 50
                    while len(answered) < enough:  # noqa: ASYNC110
                        await anyio.sleep(0.02)
                over.set()
            for stop, _ended in running:
                stop.set()

    run(main, backend)
    assert sorted(handled) == sorted(answered) == list(range(next(numbers)))


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_the_end_of_the_block_finishes_notifies_streams_and_topic_messages(sockets, backend, caplog):
    async def main():
        seen, leaving = [], anyio.Event()

        async def take(message):
            await leaving.wait()
            await anyio.sleep(0.02)
            seen.append(message.body)

        async def read(caller, me):
            async with caller.stream(me, "last") as stream:
                seen.extend([item async for item in stream])

        async with Client.open(sockets[1]) as caller, anyio.create_task_group() as group:
            async with Client.open(sockets[0], drain_timeout_s=60) as worker:
                me, begun = await worker.peer_id(), anyio.Semaphore(0)

                @worker.on_stream("last")
                async def serve(stream):
                    begun.release()
                    await leaving.wait()
                    await anyio.sleep(0.1)
                    await stream.send(b"item")

                @worker.on_message("last")
                @worker.on_notify("last")
                async def begin(message):
                    begun.release()
                    await take(message)

                await worker.handlers_ready()
                group.start_soon(read, caller, me)
                sent = await caller.send(me, "last", b"sent", reliable=True)
                published = await caller.publish_reliably("last", b"published", [me])
                for _ in range(3):
                    await begun.acquire()
                for _ in range(5):
                    await worker.publish("last", b"waiting")
                leaving.set()
            await sent.wait()
            async with Client.open(sockets[0]) as successor, successor.subscribe("last"):
                await published.wait()  # although the successor reads nothing
        assert sorted(seen) == [b"item", b"published", b"sent", *[b"waiting"] * 5]

    run(main, backend)
    assert not caplog.text


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_caller_that_gives_up_ends_the_handler_of_a_draining_worker(sockets, backend):
    async def main():
        busy, name = anyio.Event(), f"endless-{backend}"

        async def endless(request):
            if request.body:
                busy.set()
                await anyio.sleep_forever()
            return b""

        async def give_up_when_withdrawn():
            async with anyio.create_task_group() as call:
                call.start_soon(lambda: caller.request(me, name, b"wait", timeout_s=300))
                with pytest.raises(NoHandlerError):
                    while True:
                        await caller.request(me, name, b"")
                call.cancel_scope.cancel()

        async with Client.open(sockets[0]) as caller, anyio.create_task_group() as group:
            me = await caller.peer_id()
            async with Client.open(sockets[0], drain_timeout_s=300) as worker:
                worker.on_request(name)(endless)
                await worker.handlers_ready()
                group.start_soon(give_up_when_withdrawn)
                await busy.wait()

    run(main, backend)


def test_a_handler_that_awaits_a_cancelled_task_fails_one_message(sockets):
    async def main():
        seen = asyncio.Queue()
        async with Client.open(sockets[0]) as client:

            @client.on_request("stray")
            @client.on_notify("stray")
            async def handle(message):
                seen.put_nowait(message.body)
                task = asyncio.create_task(asyncio.Event().wait())
                task.cancel()
                await task

            await client.handlers_ready()
            for body in (b"1", b"2"):
                await client.notify(await client.peer_id(), "stray", body)
                assert await seen.get() == body
            with pytest.raises(HandlerError):
                await client.request(await client.peer_id(), "stray", b"")

    run(main)


def test_a_handler_that_exits_answers_its_caller_and_ends_the_block(sockets):
    async def main():
        async with Client.open(sockets[0]) as caller:
            with pytest.raises(SystemExit, match="3"):
                async with Client.open(sockets[0]) as worker:

                    @worker.on_request("quit")
                    async def leave(_request):
                        sys.exit(3)

                    await worker.handlers_ready()
                    call = asyncio.create_task(caller.request(await caller.peer_id(), "quit", b""))
                    await anyio.sleep_forever()
            with pytest.raises(HandlerError, match="ended its program"):
                await call

    run(main)


def test_the_hook_of_a_blocking_handler_runs_in_its_thread(sockets):
    threads = []

    @contextmanager
    def hook(_call):
        threads.append(threading.get_ident())
        yield
        threads.append(threading.get_ident())

    with sync.Client(sockets[0]) as client:
        with ExitStack() as hooks:
            hooks.callback(add_handler_hook(hook, only="blocking"))
            hooks.callback(add_handler_hook(hook, only="client"))
            client.on_request("thread")(lambda _request: threading.get_ident())
        client.handlers_ready()
        assert [client.request(client.peer_id(), "thread", b"", response_type=int)] * 2 == threads


def test_a_failed_buffered_publish_is_raised_to_its_own_task_only(sockets):
    async def main():
        async with Client.open(sockets[0]) as client, client.subscribe("read") as messages:

            async def other():
                await client.publish_buffered("read", b"1")
                await client.publish("read", b"2")  # it returns after the failure is known
                await client.publish_buffered("read", b"3")

            task = asyncio.create_task(other())
            await client.publish_buffered("unread", b"")
            await task
            with pytest.raises(NoPeersSubscribedError, match="failed: 1"):
                await client.publish_buffered("unread", b"")
            assert [(await anext(messages)).body for _ in range(3)] == [b"1", b"2", b"3"]

    run(main)


def test_a_failed_buffered_publish_is_raised_to_its_own_thread_only(sockets):
    with sync.Client(sockets[0]) as client, client.subscribe("read") as messages:
        thread = threading.Thread(target=client.publish_buffered, args=("unread", b""))
        thread.start()
        thread.join()
        for body in (b"1", b"2"):
            client.publish("read", body)
            client.publish_buffered("read", body)
        assert [next(messages).body for _ in range(4)] == [b"1", b"1", b"2", b"2"]
        with pytest.raises(NoPeersSubscribedError, match="failed: 1"):
            client.flush()


def test_a_durable_topic_handler_continues_where_its_predecessor_stopped(sockets):
    seen = []

    async def work_until(last):
        reached = anyio.Event()
        async with Client.open(sockets[0], drain_timeout_s=60) as worker:

            @worker.on_message("kept", durable="worker", since_s=3_600)
            async def take(number: int):
                seen.append(number)
                if number == last:
                    reached.set()
                await anyio.sleep(0.01)

            await reached.wait()

    async def main():
        async with Client.open(sockets[0]) as client:
            await client.queues.of("team").create("kept", {"capture": "kept"})
            for number in range(10):
                await (await client.publish_reliably("kept", number)).wait()
            await work_until(0)
            await client.publish("kept", 10, on_no_peers="ok")
            await work_until(10)

    run(main)
    assert seen == list(range(11))
