"""A host has one ping stream for each peer, however many callers and connections there are."""

from contextlib import suppress

import pytest
import trio

from dep2p.errors import RequestTimeoutError, StreamClosedError
from dep2p.host.connections.ping import OTHER_CONNECTION_WAIT_S, PING, PingClient

RTT_S = 0.1


class Peer:
    """Counts the ping streams of all its connections."""

    def __init__(self):
        self.streams = []
        self.opened = self.most = 0


class Connection:
    def __init__(self, remote, rtt_s=RTT_S):
        self.peer, self.remote, self.rtt_s = "peer", remote, rtt_s

    async def open_stream(self, protocol, *, timeout_s):
        stream = Stream(self)
        self.remote.streams.append(stream)
        self.remote.opened += 1
        self.remote.most = max(self.remote.most, len(self.remote.streams))
        return stream


class Stream:
    def __init__(self, connection):
        self.connection, self.unread = connection, b""

    def write_nowait(self, data, *, urgent):
        if self not in self.connection.remote.streams:
            raise StreamClosedError("reset")
        self.unread += data

    async def read(self, size):
        await trio.sleep(self.connection.rtt_s)
        data, self.unread = self.unread[:size], self.unread[size:]
        return data

    def reset(self):
        with suppress(ValueError):
            self.connection.remote.streams.remove(self)

    async def close(self):
        self.reset()


async def ping_all(pings, connections, timeout_s):
    rtts_s = []

    async def ping(connection):
        rtts_s.append(await pings.ping(connection, timeout_s))

    async with trio.open_nursery() as nursery:
        for connection in connections:
            nursery.start_soon(ping, connection)
    return rtts_s


async def test_many_callers_on_three_connections_need_one_stream_at_a_time(autojump_clock):
    pings, peer = PingClient(), Peer()
    connections = [Connection(peer) for _ in range(3)]
    with pings.keep_stream(connections[0]):
        await pings.ping(connections[0], 1)
        assert await ping_all(pings, connections * 20, 1.5 * RTT_S) == [pytest.approx(RTT_S)] * 60
    assert (peer.most, peer.streams) == (1, [])


async def test_a_kept_stream_serves_later_pings_and_is_replaced_when_the_peer_ends_it(autojump_clock):
    pings, peer = PingClient(), Peer()
    connection = Connection(peer)
    with pings.keep_stream(connection):
        for _ in range(3):
            await pings.ping(connection, 1)
        assert peer.opened == 1
        peer.streams.clear()
        await pings.ping(connection, 1)
        assert peer.opened == 2


async def test_a_late_answer_does_not_reach_the_next_ping(autojump_clock):
    pings, connection = PingClient(), Connection(Peer())
    with pings.keep_stream(connection):
        with pytest.raises(RequestTimeoutError):
            await pings.ping(connection, RTT_S / 2)
        assert await pings.ping(connection, 1) == pytest.approx(RTT_S)
        assert connection.remote.most == 1


async def test_a_dead_connection_does_not_fail_the_ping_of_a_live_one(autojump_clock, nursery):
    pings, peer = PingClient(), Peer()
    nursery.start_soon(pings.ping, Connection(peer, rtt_s=3_600), 60)
    await trio.sleep(RTT_S)
    with trio.fail_after(OTHER_CONNECTION_WAIT_S + 2 * RTT_S):
        assert await pings.ping(Connection(peer), 2 * RTT_S) == pytest.approx(RTT_S)


@pytest.mark.real
async def test_calls_share_the_stream_of_the_liveness_probe_on_quic(two_hosts):
    streams = []

    async def echo(stream):
        streams.append(stream)
        while data := await stream.read():
            await stream.write(data)

    async with two_hosts(listen=["/ip4/127.0.0.1/udp/0/quic-v1"]) as (one, other):
        other.set_stream_handler(PING, echo)
        await one.dial(other.peer_id, other.listen_addrs())
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(one.ping, other.peer_id)
        await one.ping(other.peer_id)
        assert len(streams) == 1
