"""Large items cross real daemons in few reads, and a stream that nobody reads still stops its sender."""

import os
from pathlib import Path

import pytest
import trio

from bench.apps.servers import DAEMON_OPTIONS
from bench.messaging.daemon import ready_daemon
from dep2p import Realm
from dep2p.client import Client

pytestmark = pytest.mark.real
ITEM = os.urandom(250_000)


def reads(pid):
    return int(Path(f"/proc/{pid}/io").read_text().partition("syscr:")[2].split()[0])


async def test_large_items_cross_whole_and_an_unread_stream_stops_its_sender():
    async def send(count):
        nonlocal sent
        for _ in range(count):
            await stream.send(ITEM)
            sent += 1

    sent = 0
    async with (
        ready_daemon(Realm.generate("office"), *DAEMON_OPTIONS) as (pid, data_dir),
        Client.open(data_dir=data_dir) as sender,
        Client.open(data_dir=data_dir) as receiver,
        receiver.accept("video") as streams,
        sender.stream(await receiver.peer_id(), "video") as stream,
        trio.open_nursery() as nursery,
    ):
        await send(1)
        await (theirs := await anext(streams)).receive()
        before = reads(pid)
        nursery.start_soon(send, 400)
        for _ in range(100):
            assert await theirs.receive() == ITEM
        assert reads(pid) - before < 10 * sent * len(ITEM) / 1e6
        # The daemon answers both programs while the stream stands. This ends once nothing has moved for many calls.
        still = 0
        while still < 50:
            earlier = sent
            await sender.status(), await receiver.status()
            still = still + 1 if sent == earlier else 0
        assert (sent - 101) * len(ITEM) < 20_000_000
        nursery.cancel_scope.cancel()
        await stream.aclose()
