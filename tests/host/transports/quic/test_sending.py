"""The datagrams of a QUIC connection leave in order, in batches, and wake the loop that keeps the timers."""

# pyright: reportPrivateUsage=false

import errno
import math
from types import SimpleNamespace

import pytest
import trio
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.tls import Epoch
from trio.testing import MockClock

from dep2p.host.transports.quic import sending
from dep2p.host.transports.quic.sending import Datagram, OneSender, batches
from tests.host.transports.quic.sending_setup import ADDR, OTHER, FakeSocket, borrowed_fake_sockets

__all__ = ["borrowed_fake_sockets"]


def test_a_batch_is_of_one_destination_and_one_size_but_for_its_last() -> None:
    datagrams: list[Datagram] = [
        (b"a" * 1200, ADDR),
        (b"b" * 1200, ADDR),
        (b"c" * 40, ADDR),
        (b"d" * 40, ADDR),
        (b"e" * 1200, ADDR),
        (b"f" * 1200, OTHER),
    ]
    found = list(batches(datagrams))
    assert [(len(batch), addr) for batch, addr in found] == [(3, ADDR), (1, ADDR), (1, ADDR), (1, OTHER)]
    assert [(data, addr) for batch, addr in found for data in batch] == datagrams


def test_a_batch_is_bounded() -> None:
    found = list(batches([(bytes(1200), ADDR)] * 100 + [(bytes(30_000), ADDR)] * 3))
    assert all(len(batch) <= 32 and sum(map(len, batch)) <= 60_000 for batch, _ in found)
    assert sum(len(batch) for batch, _ in found) == 103


class FakeQuic:
    """aioquic's connection, as far as the sender sees it: the bytes of each call are new ones."""

    def __init__(self) -> None:
        self.number = 0
        self.timer_s: float | None = None
        self._events: list[object] = []
        self.timeouts = 0
        self._loss = QuicConnection(configuration=QuicConfiguration())._loss
        self._max_datagram_size = 1_200
        self._network_paths = [SimpleNamespace(is_validated=True, addr=ADDR)]
        self._streams: dict[int, object] = {}
        self.space = SimpleNamespace(ack_at=None, largest_received_packet=-1)
        self._spaces = {Epoch.ONE_RTT: self.space}

    def handle_timer(self, now: float) -> None:
        self.timeouts += 1

    def datagrams_to_send(self, now: float) -> list[Datagram]:
        first, self.number = self.number, self.number + 3
        return [(f"{number:06}".encode(), ADDR) for number in range(first, self.number)]

    def get_timer(self) -> float | None:
        return self.timer_s


class FakeConnection:
    """py-libp2p's connection, as far as the sender sees it."""

    def __init__(self, *, refuses: int = 0) -> None:
        self._quic = FakeQuic()
        self._socket: FakeSocket | None = FakeSocket(refuses=refuses)
        self.is_closed = False
        self.errors: list[Exception] = []

    async def _transmit(self) -> None:
        raise AssertionError("the sender takes its place")

    async def _handle_timer_events(self) -> None:
        await trio.lowlevel.checkpoint()

    async def _handle_connection_error(self, error: Exception) -> None:
        self.errors.append(error)

    def _refresh_send_backpressure(self) -> None: ...

    def _signal_activity(self) -> None: ...

    async def _process_quic_events_batched(self) -> bool:
        del self._quic._events[:10]
        return True


def sender(connection: FakeConnection) -> OneSender:
    return OneSender(connection)  # type: ignore[arg-type]


@pytest.mark.parametrize("segments", [True, False])
async def test_datagrams_of_many_tasks_do_not_overtake_each_other(
    segments: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OneSender, "segments", segments)
    connection = FakeConnection()
    one = sender(connection)
    assert connection._socket is not None
    connection._socket.calls_max = 1
    async with trio.open_nursery() as nursery:
        for _ in range(51):
            nursery.start_soon(one.transmit)
    assert connection._quic.number <= 6, "no more than one turn waits for a full socket"
    connection._socket.calls_max = math.inf
    await one.transmit()
    assert list(map(int, connection._socket.sent)) == list(range(connection._quic.number))


async def test_a_kernel_that_cannot_cut_gets_each_datagram(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OneSender, "segments", True)
    connection = FakeConnection(refuses=errno.EIO)
    one = sender(connection)
    await one.transmit()
    await one.transmit()
    assert connection._socket is not None and connection._socket.calls == ["sendmsg", *["sendto"] * 6]
    assert connection.errors == []


async def test_another_error_of_the_socket_ends_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OneSender, "segments", True)
    connection = FakeConnection(refuses=errno.EPERM)
    await sender(connection).transmit()
    assert [type(error) for error in connection.errors] == [PermissionError]


@pytest.fixture
async def running(autojump_clock: MockClock, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> FakeConnection:
    """A connection whose loop sleeps; aioquic's clock is the virtual one."""
    monkeypatch.setattr(sending, "time", SimpleNamespace(monotonic=trio.current_time))
    connection = FakeConnection()
    sender(connection)
    nursery.start_soon(connection._handle_timer_events)
    await trio.sleep(0.1)
    connection._quic.number = 0
    return connection


async def test_the_loop_follows_the_timer_that_sending_sets(autojump_clock: MockClock, running: FakeConnection) -> None:
    for wait_s in (1.5, 0.2, 0.5):
        running._quic.timer_s = trio.current_time() + wait_s
        await running._transmit()
    await trio.sleep(0.499)
    assert (running._quic.number, running._quic.timeouts) == (9, 0), "it has not run"
    await trio.sleep(0.101)
    assert 90 < running._quic.timeouts < 120, "a timer that stays due runs it once a millisecond"


@pytest.mark.parametrize("is_answered", [True, False])
async def test_news_cost_one_turn_of_sending(
    autojump_clock: MockClock, running: FakeConnection, is_answered: bool
) -> None:
    for _ in range(5):
        running._signal_activity()
    if is_answered:
        await running._transmit()
    await trio.sleep(1)
    assert running._quic.number == 3


@pytest.mark.parametrize(("packets", "has_data", "is_sent"), [(1, False, False), (2, False, True), (0, True, True)])
async def test_a_second_packet_and_waiting_data_are_served_at_once(
    autojump_clock: MockClock, running: FakeConnection, packets: int, has_data: bool, is_sent: bool
) -> None:
    running._quic.space.largest_received_packet += packets
    running._quic.space.ack_at = 1.0 if packets else None
    running._quic._streams[0] = SimpleNamespace(sender=SimpleNamespace(buffer_is_empty=not has_data))
    running._signal_activity()
    await trio.sleep(0.002)
    assert bool(running._quic.number) == is_sent


async def test_events_that_are_left_are_taken_at_once(autojump_clock: MockClock, running: FakeConnection) -> None:
    running._quic._events += range(35)
    await running._transmit()
    await trio.sleep(0.001)
    assert not running._quic._events


async def test_a_closed_connection_sends_nothing() -> None:
    connection = FakeConnection()
    connection._socket = None
    await sender(connection).transmit()
    assert connection._quic.number == 0


@pytest.mark.parametrize("number", [errno.ENETUNREACH, errno.ENETDOWN, errno.EHOSTUNREACH, errno.ENOBUFS])
async def test_a_moment_without_a_network_ends_no_connection(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OneSender, "segments", True)
    connection = FakeConnection(refuses=number)
    await sender(connection).transmit()
    assert connection.errors == []
