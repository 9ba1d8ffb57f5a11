"""Which TCP connections get a QUIC connection beside them, for how long, and who may ask for a port."""

import socket
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
import trio

from dep2p.base.encoding.length_prefixed import encode_length_prefixed, read_length_prefixed
from dep2p.errors import ProtocolNotSupportedError, StreamClosedError
from dep2p.host.connections.lossy_paths import (
    AGAIN_S,
    ASKS_BURST,
    LOSSY_PATH,
    MESSAGE,
    TO_QUIC,
    TO_TCP,
    LossyPaths,
    PathHost,
)
from dep2p.host.counters import Counters
from dep2p.host.host import LibP2PHost
from dep2p.host.interface import ByteStream, Direction
from dep2p.types import PeerId

PEER = PeerId("B")
QUIC = "/ip4/192.0.2.2/udp/1/quic-v1"
ADDRS = ["/ip4/192.0.2.9/udp/1/quic-v1", "/ip4/192.0.2.2/tcp/1", QUIC]


@dataclass
class Fake:
    id: int = 1
    peer: PeerId = PEER
    direction: Direction = "outbound"
    remote_addr: str = "/ip4/192.0.2.2/tcp/1"
    is_superseded: bool = False
    protected_by: dict[str, None] = field(default_factory=lambda: {"realm": None})
    rtt_s: float | None = 0.05
    segments_per_s: int = 100
    loss: float = 0.02
    spurious: float = 0.0
    lost_in_outage: int = 0
    is_closed: bool = False
    port: int | None = None
    """The port in the peer's answers; None for a peer without the protocol."""
    streams: list[str] = field(default_factory=list[str])

    def open_protocols(self) -> list[str]:
        return self.streams

    async def open_stream(self, protocol: str) -> ByteStream:
        if self.port is None:
            raise ProtocolNotSupportedError(protocol)
        return Mock(write=AsyncMock(), read=AsyncMock(side_effect=[b"\x03", MESSAGE.pack(TO_QUIC, self.port)]))

    async def close(self) -> None:
        self.is_closed = True

    def muxer_counters(self) -> dict[str, int]:
        sent = int(self.segments_per_s * trio.current_time())
        lost = int(sent * self.loss) + self.lost_in_outage * (trio.current_time() > 9)
        return {"segments_out": sent, "segments_retransmitted": lost, "segments_spurious": int(sent * self.spurious)}


async def watch(connections: list[Fake], dial: AsyncMock, seconds: float) -> None:
    def prefer(_peer: PeerId, chosen: int) -> None:
        for each in connections:
            each.is_superseded = each.id != chosen

    host = PathHost(
        connections=lambda _peer: [each for each in connections if not each.is_closed],
        is_member=lambda _connection: True,
        known_addrs=lambda _peer: ADDRS,
        listen_quic=AsyncMock(return_value=0),
        punch=AsyncMock(),
        dial=dial,
        prefer=prefer,
    )
    with trio.move_on_after(seconds):
        await LossyPaths(host, Counters()).run()


async def dialed(connection: Fake, seconds: float) -> list[str]:
    dial = AsyncMock(return_value=None)
    await watch([connection], dial, seconds)
    return [address.text for call in dial.call_args_list for address in call.args[1]]


@pytest.mark.parametrize(("seconds", "tries"), [(6, 1), (AGAIN_S, 1), (AGAIN_S + 20, 2)])
async def test_only_the_same_host_is_dialed_and_rarely(
    autojump_clock: trio.abc.Clock, seconds: float, tries: int
) -> None:
    assert await dialed(Fake(), seconds) == [QUIC] * tries


@pytest.mark.parametrize(
    "connection",
    [
        Fake(loss=0.002),
        Fake(loss=0.05, spurious=0.05),
        Fake(loss=0, lost_in_outage=30),
        Fake(segments_per_s=8_000),
        Fake(segments_per_s=10),
        Fake(rtt_s=0.001),
        Fake(rtt_s=None),
        Fake(direction="inbound"),
        Fake(protected_by={}),
        Fake(is_superseded=True),
        Fake(remote_addr="/ip4/192.0.2.3/tcp/1"),
    ],
)
async def test_other_connections_stay(autojump_clock: trio.abc.Clock, connection: Fake) -> None:
    assert await dialed(connection, 60) == []


async def test_a_near_member_stays_on_tcp_when_a_busy_machine_delays_its_pings(autojump_clock, nursery):
    connection = Fake(rtt_s=0.001)

    async def become_busy():
        await trio.sleep(5)
        connection.rtt_s = 0.3

    nursery.start_soon(become_busy)
    assert await dialed(connection, 60) == []


async def test_the_port_in_the_answer_is_dialed_at_the_host_of_the_connection(autojump_clock: trio.abc.Clock) -> None:
    assert await dialed(Fake(port=7), 6) == ["/ip4/192.0.2.2/udp/7/quic-v1", QUIC]


@pytest.mark.parametrize(
    ("port", "streams", "is_back", "is_closed"),
    [(1, [], True, True), (1, ["/dep2p/app/x/stream/1.0.0"], True, False), (None, [], False, False)],
    ids=["idle", "a stream runs", "the peer does not answer over TCP"],
)
async def test_tcp_gets_the_traffic_back(
    autojump_clock: trio.abc.Clock, port: int | None, streams: list[str], is_back: bool, is_closed: bool
) -> None:
    tcp, quic = Fake(port=port), Fake(id=2, remote_addr=QUIC, loss=0, streams=streams)
    connections = [tcp]

    def dial(*_arguments: object) -> Fake:
        connections.append(quic)
        tcp.is_superseded, tcp.loss = True, 0
        return quic

    await watch(connections, AsyncMock(side_effect=dial), AGAIN_S + 60)
    assert (quic.is_superseded, tcp.is_superseded, quic.is_closed) == (is_back, not is_back, is_closed)


async def ask(one: LibP2PHost, other: LibP2PHost, body: bytes) -> int:
    stream = await (await one.dial(other.peer_id, other.listen_addrs()[:1])).open_stream(LOSSY_PATH)
    await stream.write(encode_length_prefixed(body))
    return int(MESSAGE.unpack(await read_length_prefixed(stream, MESSAGE.size))[1])


@pytest.mark.real
async def test_a_member_gets_the_number_of_the_tcp_port_once(two_hosts: Any) -> None:
    async with two_hosts(lossy_paths="auto", trusts=True) as (one, other):
        (tcp,) = other.listen_addrs()
        assert await ask(one, other, MESSAGE.pack(TO_TCP, 0)) == 0 and other.listen_addrs() == [tcp]
        for _ in range(2):
            port = await ask(one, other, MESSAGE.pack(TO_QUIC, 0))
            assert f"/tcp/{port}/" in tcp
            assert other.listen_addrs() == [tcp, f"/ip4/127.0.0.1/udp/{port}/quic-v1/p2p/{other.peer_id}"]


@pytest.mark.real
async def test_a_member_that_asks_on_and_on_gets_no_more_datagrams(two_hosts: Any) -> None:
    async with two_hosts(lossy_paths="auto", trusts=True) as (one, other):
        for _ in range(ASKS_BURST):
            assert await ask(one, other, MESSAGE.pack(TO_QUIC, 9))
        with pytest.raises(StreamClosedError):
            await ask(one, other, MESSAGE.pack(TO_QUIC, 9))
        assert other.counters()["lossy_path_refused_rate"] == 1


@pytest.mark.real
async def test_a_udp_port_that_is_taken_is_said(two_hosts: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with two_hosts(lossy_paths="auto", trusts=True) as (one, other):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
            taken.bind(("127.0.0.1", int(other.listen_addrs()[0].split("/")[4])))
            assert await ask(one, other, MESSAGE.pack(TO_QUIC, 0)) == 0
    assert "a lossy path stays on TCP: cannot listen" in caplog.text


@pytest.mark.real
async def test_a_node_that_cannot_load_quic_goes_on_and_tries_again(two_hosts: Any) -> None:
    async with two_hosts(lossy_paths="auto", trusts=True) as (one, other):
        with patch("dep2p.host.transports.registry.import_in_thread", side_effect=OSError("Too many open files")):
            assert await ask(one, other, MESSAGE.pack(TO_QUIC, 0)) == 0
        assert await ask(one, other, MESSAGE.pack(TO_QUIC, 0)) > 0


@pytest.mark.real
@pytest.mark.parametrize(
    ("setting", "trusts", "body"),
    [
        ("auto", False, MESSAGE.pack(TO_QUIC, 1)),
        ("off", True, MESSAGE.pack(TO_QUIC, 1)),
        ("auto", True, MESSAGE.pack(9, 1)),
        ("auto", True, b""),
        ("auto", True, bytes([TO_QUIC]) * 4),
    ],
    ids=["stranger", "off", "kind", "short", "long"],
)
async def test_no_port_opens_for_others(two_hosts: Any, setting: str, trusts: bool, body: bytes) -> None:
    async with two_hosts(lossy_paths=setting, trusts=trusts) as (one, other):
        with pytest.raises((StreamClosedError, ProtocolNotSupportedError)):
            await ask(one, other, body)
        assert len(other.listen_addrs()) == 1


@pytest.mark.parametrize("is_member", [True, False])
async def test_only_a_member_chooses_the_path(autojump_clock: trio.abc.Clock, is_member: bool) -> None:
    host = Mock(is_member=lambda _connection: is_member, connections=lambda _peer: [])
    stream = AsyncMock(connection=Fake(), reset=Mock(), read=AsyncMock(side_effect=[b"\x03", MESSAGE.pack(TO_TCP, 0)]))
    await LossyPaths(host, Counters()).serve(stream)
    assert (host.prefer.called, stream.reset.called) == (is_member, not is_member)
