"""`Node.serve` returns after a signal, when the work in progress is done."""

import signal

import pytest
import trio

from dep2p import Node, Realm
from dep2p.testing import MemoryNetwork


def opened():
    host = MemoryNetwork().host()
    return Node.open(Realm.from_psk(b"k" * 32, "team"), host=host, identity=host.identity)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_a_signal_ends_it_after_the_running_handler(number, autojump_clock):
    before, done = signal.getsignal(number), []
    async with opened() as node:

        @node.on_message("news")
        async def read(message):
            await trio.sleep(1)
            signal.raise_signal(number)
            await trio.sleep(1)
            done.append(message.body)

        await node.handlers_ready()
        await node.publish("news", b"last")
        await node.serve()
        assert done == [b"last"]
    assert signal.getsignal(number) == before


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_job_that_runs_at_the_signal_is_acknowledged(is_shared, autojump_clock, caplog):
    done = []

    async def work(message):
        await trio.sleep(1)
        signal.raise_signal(signal.SIGTERM)
        await trio.sleep(1)
        done.append(message.body)

    async with opened() as node:
        queue = await (node.queues.of() if is_shared else node.queues).create("jobs")
        async with queue.consumer("workers", work, concurrency=1):
            await queue.publish(b"first")
            await node.serve()
        assert done == [b"first"]
        (channel,) = (await queue.info()).channels
        assert (channel.ready, channel.in_flight) == (0, 0)
    assert not caplog.text
