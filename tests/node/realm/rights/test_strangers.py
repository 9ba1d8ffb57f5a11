"""A peer that has not proved its membership is served by no protocol of a realm."""

import re
from contextlib import suppress
from unittest.mock import patch

import pytest
import trio
from msgspec import msgpack

from dep2p import Dep2pError
from dep2p.protocols.wire.frame import FrameType, encode_frame
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.realm.rights.matrix import needs


async def is_ended_at_once(stream):
    with trio.move_on_after(0.5) as waiting, suppress(Dep2pError):
        while await stream.read(1_000):
            pass
    return not waiting.cancelled_caught


async def test_each_protocol_ends_the_stream_of_a_stranger_before_its_first_byte(autojump_clock):
    network, kept_open = MemoryNetwork(), set()
    async with open_nodes(2, network=network) as (node, member):
        await node.queues.of().create("jobs")
        await member.queues.at(node.peer_id).publish("jobs", b"")
        for protocol in list(node.host.handlers):
            connection = await network.host().dial(node.peer_id, node.listen_addrs())
            if not await is_ended_at_once(await connection.open_stream(protocol)):
                kept_open.add(re.sub(r".[0-9a-f]{64}", "", protocol).split("/")[-2])
        assert len(node.host.handlers) >= len(needs.PEER_PROTOCOLS)
    assert kept_open == {"auth"}


@pytest.mark.parametrize("name", ["mesh", "pubsub"])
async def test_an_open_stream_is_refused_at_its_next_bytes_once_its_connection_is_not_verified(autojump_clock, name):
    data = b"\x01" if name == "pubsub" else encode_frame(FrameType.NOTIFY, msgpack.encode([]))
    async with open_nodes(2) as (node, member):
        (protocol,) = (each for each in node.host.handlers if f"/{name}/" in each)
        stream = await member.host.connections(node.peer_id)[0].open_stream(protocol)
        assert not await is_ended_at_once(stream)
        with patch.dict(node.membership()._verified, clear=True):
            await stream.write(data)
            with trio.fail_after(0.5):
                assert b"member" in await stream.read()


async def test_a_stranger_does_not_start_a_nodes_queues(autojump_clock):
    async with open_nodes(1) as (node,):
        (protocol,) = (each for each in node.host.handlers if "/queue/" in each)
        connection = await node.host.network.host().dial(node.peer_id, node.listen_addrs())
        assert await is_ended_at_once(await connection.open_stream(protocol))
        assert [count for name, count in node.counters().items() if name.endswith("refused_not_started")] == [1]
