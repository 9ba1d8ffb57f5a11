"""A connection whose multiplexer makes no probes lives for as long as anything arrives."""

from unittest.mock import MagicMock

import pytest
import trio

from dep2p.base.limits import Limits
from dep2p.errors import RequestTimeoutError, StreamClosedError
from dep2p.host.connections.liveness import watch


@pytest.mark.parametrize("failure", [RequestTimeoutError, StreamClosedError])
async def test_a_failed_probe_ends_only_a_silent_connection(autojump_clock, failure):
    connection = MagicMock(limits=Limits(), is_closed=False, received_bytes=0)
    connection.abort = lambda reason: setattr(connection, "is_closed", True)
    arrivals = [30, 30, 30, 0, 30]

    async def ping(connection, timeout_s):
        await trio.sleep(timeout_s)
        connection.received_bytes += arrivals.pop(0)
        raise failure("the answer waits behind an upload")

    await watch(MagicMock(ping=ping), connection)
    assert arrivals == [30]


@pytest.mark.real
async def test_quic_counts_the_bytes_that_it_receives(open_host):
    async with open_host(listen=["/ip4/127.0.0.1/udp/0/quic-v1"]) as server, open_host(listen=[]) as client:
        connection = await client.dial(server.peer_id, server.listen_addrs())
        stream = await connection.open_stream("/echo/1")
        before, echoed = connection.received_bytes, 0
        await stream.write(bytes(20_000))
        while echoed < 20_000:
            echoed += len(await stream.read())
        assert connection.received_bytes - before >= 20_000
        assert server.connections()[0].received_bytes >= 20_000
