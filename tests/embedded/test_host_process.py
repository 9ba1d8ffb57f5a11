"""What an embedded node leaves alone in an asyncio program, and how it takes Ctrl-C and fork."""

import asyncio
import gc
import logging
import os
import signal
import subprocess
import sys

import pytest
import sniffio
import trio

from dep2p import Identity, Node, Realm
from dep2p.client import Client
from dep2p.embedded import guest
from dep2p.storage.calls import StoreCalls
from dep2p.testing import MemoryNetwork
from tests.embedded.embedded_client_setup import in_memory


def test_this_trio_has_the_private_names_that_spare_the_helper_thread():
    """When this fails, programs still work, more slowly. Adapt `_Scheduler.of`."""

    async def main():
        async with in_memory():
            assert guest._thread.guest._scheduler is not None

    asyncio.run(main())


def test_signals_gc_and_logging_stay_the_programs_and_descriptors_are_closed():
    young = []

    def settings():
        handlers = [signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGHUP)]
        # Not the number of frozen objects, which falls whenever one of them is freed.
        frozen = gc.get_freeze_count() > 0, not any(each is young for each in gc.get_objects())
        return handlers, gc.get_threshold(), frozen, list(logging.root.handlers)

    async def main():
        on_interrupt = signal.getsignal(signal.SIGINT)
        before, hooks, descriptors = settings(), sys.get_asyncgen_hooks(), set(os.listdir("/dev/fd"))
        async with in_memory() as client:
            await client.status()
            assert settings() == before
            assert sniffio.current_async_library() == "asyncio"
            with pytest.raises(RuntimeError, match=r"Client\.embedded"):
                async with Node.open():
                    pytest.fail("a Node has started in asyncio")
        assert (settings(), sys.get_asyncgen_hooks()) == (before, hooks)
        assert signal.getsignal(signal.SIGINT) is on_interrupt
        assert set(os.listdir("/dev/fd")) <= descriptors

    loop = asyncio.new_event_loop()  # `asyncio.run` would set a handler of SIGINT, and trio would leave that alone
    try:
        loop.run_until_complete(main())
    finally:
        loop.close()


def test_ctrl_c_in_a_step_of_the_node_reaches_the_program_and_spares_the_node(monkeypatch):
    def realms(_node):
        signal.raise_signal(signal.SIGINT)
        return []

    async def main():
        async with in_memory() as client:
            monkeypatch.setattr(Node, "realms", realms)
            return await client.realms()

    loop = asyncio.new_event_loop()
    try:
        task = loop.create_task(main())
        with pytest.raises(KeyboardInterrupt):
            loop.run_until_complete(task)
        assert loop.run_until_complete(task) == []
    finally:
        loop.close()


def test_a_task_that_is_cancelled_again_and_again_still_stops_its_node(tmp_path):
    async def main():
        async def use():
            async with in_memory(data_dir=tmp_path) as client:
                await client.queues.create("jobs")
                is_open.set()
                await asyncio.Future()

        is_open = asyncio.Event()
        task = asyncio.create_task(use())
        await is_open.wait()
        while task.cancel():  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert task.cancelled() and not trio.lowlevel.in_trio_run()
        async with in_memory(data_dir=tmp_path) as client:
            assert [each.name for each in await client.queues.listing()] == ["jobs"]

    asyncio.run(main())


def test_nodes_open_and_close_in_any_order_and_in_any_thread():
    async def use(steps):
        for _ in range(steps):
            await asyncio.sleep(0)
        async with in_memory() as client:
            return await client.peer_id()

    async def main():
        in_thread = asyncio.to_thread(asyncio.run, use(0))
        assert len(set(await asyncio.gather(in_thread, *(use(3**power) for power in range(7))))) == 8

    asyncio.run(main())


def test_ctrl_c_within_a_commit_lets_that_commit_end(tmp_path, monkeypatch):
    commit = StoreCalls.commit

    async def interrupted_commit(calls, *arguments):
        if "queues" in calls.health.location:
            monkeypatch.undo()
            signal.raise_signal(signal.SIGINT)
        await commit(calls, *arguments)

    def opened():
        host = MemoryNetwork().host(identity)
        return Client.embedded(realm, data_dir=tmp_path, host=host, identity=identity)

    async def create():
        async with opened() as client:
            await client.queues.create("first")
            monkeypatch.setattr(StoreCalls, "commit", interrupted_commit)
            await client.queues.create("second")
            await trio.sleep_forever()

    async def names():
        async with opened() as client:
            return [each.name for each in await client.queues.listing()]

    realm, identity = Realm.generate("team"), Identity.generate()
    with pytest.raises(KeyboardInterrupt):
        trio.run(create)
    assert trio.run(names) == ["first", "second"]


PROGRAM = """
import asyncio, multiprocessing, sys, time, trio
from dep2p import Realm
from dep2p.client import Client

async def main():
    async with Client.embedded(Realm.generate("team"), data_dir=sys.argv[1]) as client:
        await client.queues.create("jobs")
        print("ready", flush=True)
        while True:
            await client.queues.publish("jobs", b"job")

async def reopen():
    async with Client.embedded(data_dir=sys.argv[1]) as client:
        print(*[each.name for each in await client.queues.listing()])

async def fork():
    async with Client.embedded(data_dir=sys.argv[1]) as client:
        await client.queues.create("jobs")
        multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,), daemon=True).start()
"""


@pytest.mark.real
@pytest.mark.parametrize("start", ["asyncio.run(main())", "trio.run(main)"])
def test_ctrl_c_stops_the_node_and_comes_out_of_the_program(start, tmp_path):
    code = f"{PROGRAM}\ntry:\n    {start}\nexcept KeyboardInterrupt:\n    asyncio.run(reopen())"
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", code, tmp_path], **pipes) as program:
        try:
            assert program.stdout.readline() == "ready\n"
            program.send_signal(signal.SIGINT)
            printed, errors = program.communicate(timeout=60)
        finally:
            program.kill()
    assert (printed, program.returncode) == ("jobs\n", 0), errors
    assert "Traceback" not in errors


@pytest.mark.long
@pytest.mark.real
def test_a_forked_child_does_not_keep_the_directory(tmp_path):
    code = f"{PROGRAM}\nasyncio.run(fork())\nasyncio.run(reopen())"
    done = subprocess.run([sys.executable, "-c", code, tmp_path], capture_output=True, text=True, timeout=60)
    assert done.stdout == "jobs\n", done.stderr
