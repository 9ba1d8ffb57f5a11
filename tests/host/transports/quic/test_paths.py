"""Our sender on a real aioquic connection, over a path in virtual time that loses, queues and limits sizes."""

# pyright: reportPrivateUsage=false

import ssl
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import StreamDataReceived
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from dep2p.host.transports.quic import congestion, sending
from dep2p.host.transports.quic.congestion import SLOW_START_BYTES
from dep2p.host.transports.quic.mtu import PROBES_BYTES
from dep2p.host.transports.quic.receiving import LIGHT_DATAGRAMS_MAX, LIGHT_PERIOD_S, Load
from dep2p.host.transports.quic.sending import OneSender
from tests.host.transports.quic.sending_setup import ADDR, OTHER, FakeSocket, borrowed_fake_sockets

__all__ = ["borrowed_fake_sockets"]

STEP_S = 0.002


def server_configuration() -> QuicConfiguration:
    key, name, at = Ed25519PrivateKey.generate(), x509.Name([]), datetime(2026, 1, 1, tzinfo=UTC)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, at, at).sign(key, None)
    return QuicConfiguration(is_client=False, certificate=certificate, private_key=key)


class Path:
    """A client with our sender, and a stock server. The weather is that of the way to the server."""

    def __init__(self, delay_s: float) -> None:
        self.now_s, self.delay_s = 1.0, delay_s
        self.loss, self.mtu_bytes, self.bytes_per_s = 0.0, 1_472, 1e9
        self.sizes: list[int] = []
        self.arrived_bytes = 0
        self._free_s = 0.0
        self._random = Random(1)
        self._there: deque[tuple[float, bytes]] = deque()
        self._back: deque[tuple[float, bytes]] = deque()
        self.client = QuicConnection(configuration=QuicConfiguration(verify_mode=ssl.CERT_NONE))
        self.server = QuicConnection(
            configuration=server_configuration(),
            original_destination_connection_id=self.client.original_destination_connection_id,
        )
        self.client.connect(ADDR, self.now_s)
        for source, sink, addr in [(self.client, self.server, OTHER), (self.server, self.client, ADDR)] * 3:
            for data, _ in source.datagrams_to_send(self.now_s):
                sink.receive_datagram(data, addr, self.now_s + delay_s)
            self.now_s += delay_s
        self.socket = FakeSocket()
        self.sender = OneSender(Mock(_quic=self.client, _socket=self.socket, _refresh_send_backpressure=lambda: None))
        self.stream = Mock(_stream_id=0, _write_closed=False)

    def step(self) -> None:
        for quic, way, addr in ((self.server, self._there, OTHER), (self.client, self._back, ADDR)):
            while way and way[0][0] <= self.now_s:
                quic.receive_datagram(way.popleft()[1], addr, self.now_s)
            if (quic.get_timer() or 0) <= self.now_s:
                quic.handle_timer(self.now_s)
        while event := self.server.next_event():
            self.arrived_bytes += len(event.data) if isinstance(event, StreamDataReceived) else 0
        self._back += [(self.now_s + self.delay_s, data) for data, _ in self.server.datagrams_to_send(self.now_s)]
        self.sender._take_turn()
        for data in self.socket.sent:
            self.sizes.append(len(data))
            if len(data) <= self.mtu_bytes and self._random.random() >= self.loss:
                self._free_s = max(self._free_s, self.now_s) + len(data) / self.bytes_per_s
                self._there.append((self._free_s + self.delay_s, data))
        self.socket.sent.clear()
        self.now_s += STEP_S

    def send(self, size_bytes: int) -> float:
        """Return the seconds until the server has the bytes."""
        began_s, wanted = self.now_s, self.arrived_bytes + size_bytes
        assert self.sender.write_now(self.stream, bytes(size_bytes))
        while self.arrived_bytes < wanted:
            self.step()
            assert self.now_s - began_s < 30
        return self.now_s - began_s


MakePath = Callable[[float], Path]


@pytest.fixture
def make_path(monkeypatch: pytest.MonkeyPatch) -> MakePath:
    def make(delay_s: float) -> Path:
        path = Path(delay_s)
        monkeypatch.setattr(sending, "time", SimpleNamespace(monotonic=lambda: path.now_s))
        monkeypatch.setattr(OneSender, "segments", True)
        for _ in range(5):
            path.send(100)
        return path

    return make


async def test_few_messages_wait_for_a_retransmission(make_path: MakePath, monkeypatch: pytest.MonkeyPatch) -> None:
    def late() -> int:
        path = make_path(0.025)
        path.loss = 0.03
        return sum(path.send(4_000) > 0.06 for _ in range(200))

    with_copies = late()
    monkeypatch.setattr(congestion, "COPIES_MAX", 0)
    assert with_copies < late() / 3


@pytest.mark.parametrize(("delay_s", "loss"), [(0.025, 0.0), (0.001, 0.05)])
async def test_a_clean_or_a_short_path_gets_no_copies(make_path: MakePath, delay_s: float, loss: float) -> None:
    path = make_path(delay_s)
    path.loss = loss
    for _ in range(40):
        path.send(4_000)
    assert path.sender.datagrams_copied == 0


async def test_copies_end_after_the_last_loss(make_path: MakePath, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(congestion, "COPIES_MAX", 10)
    path = make_path(0.025)
    path.sender.write_now(path.stream, b"lost")
    path.socket.sent.clear()
    for _ in range(40):
        path.send(100)
    assert path.sender.datagrams_copied == 10


@pytest.mark.parametrize("bytes_per_s", [32_000, 1e9])
async def test_bulk_gets_next_to_no_copies(make_path: MakePath, bytes_per_s: float) -> None:
    path = make_path(0.025)
    path.loss, path.bytes_per_s = 0.02, bytes_per_s
    path.send(300_000)
    assert path.sender.datagrams_copied < len(path.sizes) / 20


async def test_an_address_that_is_not_proved_gets_no_copy_and_no_probe(make_path: MakePath) -> None:
    path = make_path(0.025)
    path.sender._control._copies_left = 100
    unproved = path.client._network_paths[0]
    unproved.is_validated, unproved.bytes_sent, unproved.bytes_received = False, 0, 800
    path.sender.write_now(path.stream, bytes(3_000))
    assert 1_200 < sum(map(len, path.socket.sent)) <= 2_400


@pytest.mark.parametrize(("rtt_s", "left_bytes"), [(0.051, 80_000), (0.06, 50_000)])
async def test_a_loss_halves_the_window_only_behind_a_queue(make_path: MakePath, rtt_s: float, left_bytes: int) -> None:
    control = make_path(0.025).client._loss._cc
    control.congestion_window = control.bytes_in_flight = 100_000
    for each_s in [0.05] + [rtt_s] * 20:
        control.on_rtt_measurement(now=5, rtt=each_s)
    for _ in range(2):  # of one round trip
        control.on_packets_lost(now=5, packets=[Mock(sent_bytes=1_200, sent_time=4.9)])
    assert control.congestion_window == left_bytes


@pytest.mark.parametrize("window_bytes", [SLOW_START_BYTES - 1, SLOW_START_BYTES])
async def test_a_pause_does_not_end_the_slow_start_of_a_small_window(make_path: MakePath, window_bytes: int) -> None:
    control = make_path(0.025).client._loss._cc
    control.congestion_window = window_bytes
    for number, rtt_s in enumerate([0.05] * 20 + [0.08] * 20):
        control.on_rtt_measurement(now=number / 500, rtt=rtt_s)
    assert (control.ssthresh is None) == (window_bytes < SLOW_START_BYTES)


@pytest.mark.parametrize("at", ["path", "interface"])
@pytest.mark.parametrize("before_bytes", [0, 50_000])
@pytest.mark.parametrize(("mtu_bytes", "found_bytes"), [(1_472, 1_452), (1_392, 1_372), (1_232, 1_200)])
async def test_datagrams_take_the_size_that_passes_also_when_it_shrinks(
    make_path: MakePath, at: str, before_bytes: int, mtu_bytes: int, found_bytes: int
) -> None:
    path = make_path(0.01)
    path.send(before_bytes)
    if at == "path":
        path.mtu_bytes = mtu_bytes
    else:
        path.socket.interface_bytes = mtu_bytes
    for _ in range(40):
        assert path.send(5_000) < 2
    assert max(path.sizes[-20:]) == found_bytes and OneSender.segments
    assert bool(path.sender.datagrams_too_large) == (at == "interface" and mtu_bytes < max(PROBES_BYTES))
    if not before_bytes:
        assert sum(size > found_bytes for size in path.sizes) <= len(PROBES_BYTES)
        assert path.sender._control.ssthresh is None, "a lost probe is no congestion"


async def test_a_write_from_within_the_building_of_a_packet_is_left_to_a_task(
    make_path: MakePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = make_path(0.025)
    taken: set[bool] = set()

    def write(**_arguments: object) -> None:
        taken.add(path.sender.write_now(path.stream, b"x"))

    monkeypatch.setattr(path.client, "_write_connection_limits", write)
    path.send(10)
    assert taken == {False}


async def test_a_write_to_a_stream_that_was_reset_is_left_to_a_task(make_path: MakePath) -> None:
    path = make_path(0.025)
    path.client.reset_stream(0, 0)
    assert not path.sender.write_now(path.stream, b"x")


def test_a_load_is_heavy_until_a_whole_period_was_light() -> None:
    load = Load()
    found: list[bool] = []
    for period, count in [(1, LIGHT_DATAGRAMS_MAX), (1, 1), (2, 1), (3, 1), (3, 100), (9, 1)]:
        for _ in range(count):
            load.add((period + 0.5) * LIGHT_PERIOD_S)
        found.append(load.is_light)
    assert found == [True, False, False, True, False, True]


@pytest.mark.real
async def test_hosts_send_an_urgent_write_in_its_step_and_measure_their_load(
    two_hosts: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Load, "add", added := Mock())
    async with two_hosts(listen=["/ip4/127.0.0.1/udp/0/quic-v1"]) as (one, other):
        connection = await one.dial(other.peer_id, other.listen_addrs())
        stream = await connection.open_stream("/echo/1")
        stream.write_nowait(b"x", urgent=True)
        assert stream.unsent_bytes == 0
        assert await stream.read() == b"x"
    assert added.called
