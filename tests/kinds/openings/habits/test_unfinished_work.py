"""Handlers and loops that would leave their work undone."""

import asyncio
import functools
import gc
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest
import trio

from dep2p import Dep2pError, QueueOptions, RetryMessage
from dep2p.calls import unentered
from dep2p.client import DaemonUnreachableError
from dep2p.testing import run_seeded
from tests.kinds.openings.handlers_setup import KINDS, served
from tests.kinds.openings.program import Program
from tests.kinds.openings.virtual_world import virtual_world

asynchronous = pytest.mark.parametrize("opening", ["node", "embedded"])


class Worker:
    def __init__(self):
        self.runs = 0

    def plain(self, _message):
        self.runs += 1
        return b"done"

    async def charge(self, message):
        return self.plain(message)

    async def without_await(self, message):
        return self.charge(message)

    async def twice_without_await(self, message):
        return self.without_await(message)

    def generator(self, message):
        yield self.plain(message)


async def idle(_session):
    await trio.sleep(5)


@asynchronous
@pytest.mark.parametrize("method", ["without_await", "twice_without_await", "plain"])
def test_each_kind_of_handler_does_its_work_once(play, warned, caplog, method):
    async def scenario(world):
        program, runs = world.program, {}
        for kind in (*KINDS, "session", "session-request"):
            handler = getattr(worker := Worker(), method)
            async with AsyncExitStack() as stack:
                if kind in KINDS:
                    send = await stack.enter_async_context(served(program, world.me, kind, kind, handler))
                    await send(b"")
                else:
                    await program.sessions.serve(kind, handler if kind == "session" else idle, on_request=handler)
                    await program.handlers_ready()
                    session = await stack.enter_async_context(world.peer.sessions.open(world.me, kind))
                    assert kind == "session" or await session.request(b"") == b"done"
                await trio.sleep(3)
            runs[kind] = worker.runs
        assert runs == dict.fromkeys(runs, 1)

    play(scenario)
    assert not [each for each in caplog.records if each.exc_info]
    assert len(warned("make it an async def")) == (method == "plain")


def test_work_that_nothing_can_run_fails_its_job(play, opening):
    hidden = Worker().charge if opening == "blocking" else Worker().generator

    @functools.wraps(hidden)
    def decorated(message):
        return hidden(message)

    async def scenario(world):
        jobs = await world.program.queues.create("jobs", QueueOptions(max_attempts=1))
        await jobs.publish(b"")
        async with jobs.consumer("workers", decorated):
            await trio.sleep(3)
        return await world.program.queues.dead_letters("jobs", "workers")

    (letter,) = play(scenario)
    assert ("plain def" if opening == "blocking" else "yield") in letter.reasons[-1]


@pytest.mark.parametrize(
    ("delay", "waited_s"), [("20", 20), (timedelta(seconds=20), 20), ("soon", 1), ([20], 1), (None, 1)]
)
def test_a_retry_waits_as_long_as_it_says_or_warns(play, warned, delay, waited_s):
    times = []

    async def handle(_job):
        times.append(trio.current_time())
        raise RetryMessage(delay_s=delay)

    async def scenario(world):
        jobs = await world.program.queues.create("jobs")
        await jobs.publish(b"")
        async with jobs.consumer("workers", handle):
            await trio.sleep(30)

    play(scenario)
    assert times[1] - times[0] == pytest.approx(waited_s, abs=1)
    assert len(warned("delay_s")) == (delay in ("soon", [20]))


BLOCKS = {
    "consumer": lambda program, folder: program.queues.consumer("jobs", "workers", idle),
    "relay": lambda program, folder: program.queues.relay(folder / "app.db"),
    "receive_files": lambda program, folder: program.receive_files(folder),
}


@pytest.mark.parametrize("call", BLOCKS)
def test_a_block_that_is_never_entered_warns_once(play, warned, call, tmp_path):
    async def scenario(world):
        kept = await BLOCKS[call](world.program, tmp_path)
        await trio.sleep(15)
        assert len(warned("async with")) == 1
        del kept

    play(scenario)
    (text,) = warned("async with")
    assert call in text


def test_the_warning_for_a_consumer_that_is_entered_late_is_true(play, warned):
    async def scenario(world):
        await world.program.queues.create("jobs")
        block = await BLOCKS["consumer"](world.program, None)
        await trio.sleep(15)
        async with block:
            pass

    play(scenario)
    (text,) = warned("async with")
    assert "is not running yet" in text and "it starts when" in text


def test_a_dropped_block_warns_at_once_and_an_entered_one_never(warned):
    async def main():
        async with unentered.MustBeEntered(AsyncExitStack(), "entered"):
            unentered.MustBeEntered(AsyncExitStack(), "dropped")

    asyncio.run(main())
    assert [text.split()[0] for text in warned("is not running")] == ["dropped"]


@pytest.mark.parametrize(
    ("results", "warnings"),
    [([None], 1), (["finish", None, None, None], 1), (["finish", None], 0), (["requeue", "release", "reject"], 0)],
)
def test_a_loop_that_does_not_finish_its_jobs_warns_once(play, warned, results, warnings):
    async def scenario(world):
        jobs = await world.program.queues.create("jobs", QueueOptions(msg_timeout_s=5))
        await jobs.publish_many([b"1", b"2"])
        async with jobs.consume("workers") as messages:
            for result in results:
                job = await anext(messages)
                if result:
                    await getattr(job, result)()

    play(scenario)
    assert len(warned("message.finish()")) == warnings


CALLS_AFTER_THE_END = {
    "publish": lambda program, me: program.publish("t", b"", on_no_peers="ok"),
    "publish_buffered": lambda program, me: program.publish_buffered("t", b"", on_no_peers="ok"),
    "publish_reliably": lambda program, me: program.publish_reliably("t", b""),
    "notify": lambda program, me: program.notify(me, "n", b""),
    "send": lambda program, me: program.send(me, "n", b"", reliable=True),
    "request": lambda program, me: program.request(me, "n", b""),
    "request_any": lambda program, me: program.request_any("n", b""),
    "broadcast_notify": lambda program, me: program.broadcast_notify("n", b""),
    "retained": lambda program, me: program.retained("t"),
    "queues": lambda program, me: program.queues.publish("jobs", b""),
}


def test_each_call_after_the_end_raises_each_time(opening):
    async def main():
        async with virtual_world(opening) as world:
            await world.program.queues.create("jobs")
        program = Program(world.program.target, is_blocking=False)  # an error needs no thread
        for name, call in [*CALLS_AFTER_THE_END.items()] * 2:
            if (opening, name) != ("node", "publish_buffered"):
                with trio.fail_after(60), pytest.raises((RuntimeError, Dep2pError), match="closed"):
                    await call(program, world.me)

    run_seeded(main, seed=1)


@pytest.mark.parametrize("opening", ["daemon"])
def test_a_closed_client_of_a_daemon_neither_hangs_nor_stays_silent(play, warned):
    async def scenario(world):
        with trio.CancelScope() as scope:
            async with world.daemon.client() as client:
                scope.cancel()
                await client.publish_buffered("t", b"")
        with pytest.raises(RuntimeError, match="may not have been published"):
            await client.flush()
        with pytest.raises(DaemonUnreachableError, match="the client is closed"):
            await client.peer_id()

    play(scenario)


LOOPS = {
    "subscribe": lambda program: program.subscribe("jobs"),
    "listen": lambda program: program.listen("jobs"),
    "consume": lambda program: program.queues.consume("jobs", "workers"),
}


@pytest.mark.parametrize("call", LOOPS)
@pytest.mark.parametrize("is_entered", [True, False])
def test_a_loop_may_be_entered_late_and_warns_if_it_never_is(play, warned, call, is_entered):
    async def scenario(world):
        await world.program.queues.create("jobs")
        block = await LOOPS[call](world.program)
        await trio.sleep(15)
        if is_entered:
            async with block:
                pass

    play(scenario)
    gc.collect()
    assert len(warned(f"{call}('jobs') is not running")) == (0 if is_entered else 1)
