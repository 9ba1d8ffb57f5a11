"""Leaving a block confirms its last message only if the task or thread that read it is done with it."""

import asyncio
import threading
from contextlib import suppress

import pytest

from dep2p import Realm, sync
from dep2p.client import Client

pytestmark = [pytest.mark.real, pytest.mark.parametrize("way", ["subscribe", "listen"])]


def opened(client, way):
    return client.subscribe("orders", keep_seat=True) if way == "subscribe" else client.listen("orders")


def post(client, way, own, body):
    if way == "subscribe":
        return client.publish_reliably("orders", body)
    return client.send(own, "orders", body, reliable=True)


def embedded(kind, tmp_path):
    return kind.embedded(Realm.generate("team"), data_dir=tmp_path / "node", listen=["/ip4/127.0.0.1/tcp/0"])


async def in_the_blocks_task(items):
    await anext(items)


async def with_wait_for(items):
    await asyncio.wait_for(anext(items), 60)


async def in_a_cancelled_task(items, swallowed=(), read=in_the_blocks_task):
    began = asyncio.Event()

    async def work():
        with suppress(*swallowed):
            await read(items)
            began.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await began.wait()
    task.cancel()
    await asyncio.wait([task])


async def in_a_task_that_swallows_its_cancellation(items):
    await in_a_cancelled_task(items, [asyncio.CancelledError])


async def in_a_task_that_is_cancelled_after_wait_for(items):
    await in_a_cancelled_task(items, read=with_wait_for)


@pytest.mark.parametrize(
    ("read", "expected"),
    [
        (in_the_blocks_task, b"second"),
        (with_wait_for, b"second"),
        (in_a_cancelled_task, b"first"),
        (in_a_task_that_is_cancelled_after_wait_for, b"first"),
        (in_a_task_that_swallows_its_cancellation, b"first"),
    ],
)
def test_the_next_block_gets_the_message_that_a_task_has_not_finished(tmp_path, way, read, expected):
    async def main():
        async with embedded(Client, tmp_path) as client:
            own = await client.peer_id()
            async with opened(client, way) as items:
                for body in (b"first", b"second"):
                    await post(client, way, own, body)
                await read(items)
            async with opened(client, way) as items:
                return (await anext(items)).body

    assert asyncio.run(main()) == expected


@pytest.mark.parametrize(("is_in_other_thread", "expected"), [(False, b"third"), (True, b"second")])
def test_the_next_block_gets_the_message_that_another_thread_had_in_hand(tmp_path, way, is_in_other_thread, expected):
    with embedded(sync.Client, tmp_path) as client:
        with opened(client, way) as items:
            for body in (b"first", b"second", b"third"):
                post(client, way, client.peer_id(), body)
            next(items)
            if is_in_other_thread:
                (worker := threading.Thread(target=next, args=[items])).start()
                worker.join()
            else:
                next(items)
        with opened(client, way) as items:
            assert next(items).body == expected
