"""A publisher's window of messages shares one commit."""

import socket
import sys

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dep2p.daemon.mqtt.transport import acknowledge_segments
from tests.daemon.mqtt.world import PERSISTENT, open_sites


async def publish_in_reads(client, *reads):
    for count in reads:
        await client.send(b"".join(client.publish_packet("t", b"x", 1, packet_id=n + 1) for n in range(count)))
        await wait_all_tasks_blocked()
    for _ in range(sum(reads)):
        assert await client.read(4)


@pytest.mark.parametrize(
    ("window", "pause_s", "reads", "commits"),
    [(20, 0, (1, 9, 10), 1), (20, 0, (1, 2), 1), (3, 0, (1, 2), 2), (20, 1, (1, 19), 2)],
    ids=["a window in pieces", "a window that never fills", "no load", "after a pause"],
)
async def test_only_under_load_a_commit_waits_for_more_messages(autojump_clock, window, pause_s, reads, commits):
    async with open_sites() as (site,):
        await (await site.subscriber("t", "reader", options=1, **PERSISTENT)).drop()
        client, counters = await site.connect(), site.server.site.store.commit.counters
        await publish_in_reads(client, 1)  # the first waits for subscribers, so its commit can precede its count
        await publish_in_reads(client, window)
        await trio.sleep(pause_s)
        before = counters["commits"]
        await publish_in_reads(client, *reads)
        assert counters["commits"] - before == commits
        await site.restart()
        assert len(await (await site.connect("reader", **PERSISTENT)).payloads()) == 1 + window + sum(reads)


@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_QUICKACK")
async def test_delayed_acknowledgements_of_tcp_end_and_a_closed_socket_is_no_error():
    async with trio.SocketStream(trio.socket.socket()) as stream:
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        acknowledge_segments(stream)
        assert stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK)
    acknowledge_segments(stream)
