"""Real hosts on loopback that meet through a relay, and find a direct path. Addresses of loopback pass for public."""

import logging
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import pytest
import trio
from libp2p.io.trio import TrioTCPStream
from multiaddr import Multiaddr

from dep2p.base.encoding.length_prefixed import encode_length_prefixed, read_length_prefixed
from dep2p.errors import ProtocolNotSupportedError, StreamClosedError
from dep2p.host.addresses import parse_address
from dep2p.host.connections.upgrade import UpgradeError, upgrade_inbound, upgrade_outbound
from dep2p.host.counters import Counters
from dep2p.host.hole_punching import dials, service
from dep2p.host.hole_punching.own_side import OwnSide
from dep2p.host.interface import ByteStream, NetworkChanged
from dep2p.host.reachability.observations import _port_use
from dep2p.identity import Identity
from dep2p.node.realm.verified_connections import _dialed_addr
from dep2p.protocols.hole_punching.messages import DCUTR, MESSAGE_BYTES_MAX, HolePunch, MessageType, decode, encode
from dep2p.protocols.reachability.observed import Observation

pytestmark = pytest.mark.real

TCP = "/ip4/127.0.0.1/tcp/0"
QUIC = "/ip4/127.0.0.1/udp/0/quic-v1"
APP = "/dep2p/app/realm/stream/1.0.0"
"""A stream of an app, as the host knows it by its name."""
CONNECT = encode(HolePunch(MessageType.CONNECT, (bytes.fromhex("047f00000106" + "0fa1"),)))
SYNC = encode(HolePunch(MessageType.SYNC))


def is_direct(host: Any, peer: Any) -> bool:
    return any("/p2p-circuit" not in one.remote_addr for one in host.connections(peer.peer_id))


async def echo(stream: ByteStream) -> None:
    while data := await stream.read():
        await stream.write(data)
    await stream.close()


async def meet(middle: Any, target: Any, dialler: Any, eventually: Any) -> Any:
    """The connection of the dialler through the relay."""
    await target.dial(middle.peer_id, middle.listen_addrs())
    await eventually(lambda: any("/p2p-circuit" in addr for addr in target.listen_addrs()))
    return await dialler.dial(target.peer_id, [addr for addr in target.listen_addrs() if "/p2p-circuit" in addr])


@pytest.fixture
def loopback_is_public(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each host is seen at its addresses on loopback, and they are dialed; identify names none over the relay."""

    def is_punchable(addr: str) -> bool:
        return "/p2p-circuit" not in addr

    def punch_targets(addrs: Iterable[str], own: Iterable[str]) -> tuple[str, ...]:
        own = list(own)
        return tuple(addr for addr in addrs if addr and addr not in own and "/p2p-circuit" not in addr)

    for module in ("dep2p.host.hole_punching.service", "dep2p.protocols.hole_punching.targets"):
        monkeypatch.setattr(f"{module}.is_punchable", is_punchable)
        monkeypatch.setattr(f"{module}.punch_targets", punch_targets)


@pytest.fixture
def no_reversal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hosts know no address of each other but the relayed ones."""
    original = service.HolePunching._try  # pyright: ignore[reportPrivateUsage]

    async def punch_only(self: Any, upgrade: Any, kind: Any) -> None:
        if kind.value == "punch":
            await original(self, upgrade, kind)

    monkeypatch.setattr(service.HolePunching, "_try", punch_only)


@pytest.mark.parametrize("listen", [TCP, QUIC], ids=["tcp", "quic"])
@pytest.mark.usefixtures("loopback_is_public", "no_reversal")
async def test_a_relayed_pair_becomes_direct_and_leaves_the_relay(
    open_host: Any, eventually: Any, caplog: pytest.LogCaptureFixture, listen: str
) -> None:
    caplog.set_level(logging.INFO, "dep2p.host")
    async with (
        open_host(relay="open", listen=[listen]) as middle,
        open_host(relay="client", listen=[listen]) as target,
        open_host(relay="client", listen=[listen]) as dialler,
    ):
        relayed = await meet(middle, target, dialler, eventually)
        assert "/p2p-circuit" in relayed.remote_addr
        await eventually(lambda: is_direct(target, dialler) and is_direct(dialler, target))
        # The dialler of the relayed connection is the client of the direct one.
        await eventually(lambda: len(target.connections(dialler.peer_id)) == 1, 20.0)
        await eventually(lambda: len(dialler.connections(target.peer_id)) == 1, 20.0)
        assert [one.direction for one in dialler.connections(target.peer_id)] == ["outbound"]
        assert [one.direction for one in target.connections(dialler.peer_id)] == ["inbound"]
        assert relayed.is_closed
        stream = await (await dialler.dial(target.peer_id)).open_stream("/echo/1")
        await stream.write(b"hello")
        assert await stream.read() == b"hello"
        assert target.counters()["hole_punch_succeeded"] == 1
        assert dialler.counters()["hole_punch_answered_succeeded"] == 1
        assert f"{dialler.peer_id} is now connected directly" in caplog.text


@pytest.mark.usefixtures("loopback_is_public", "no_reversal")
async def test_what_is_under_way_on_the_relay_goes_on_and_a_direct_path_that_fails_is_looked_for_again(
    open_host: Any, eventually: Any
) -> None:
    async with (
        open_host(relay="open") as middle,
        open_host(relay="client") as target,
        open_host(relay="client") as dialler,
    ):
        target.set_stream_handler(APP, echo)
        relayed = await meet(middle, target, dialler, eventually)
        stream = await relayed.open_stream(APP)
        for times in (1, 2):
            await eventually(lambda times=times: target.counters().get("hole_punch_succeeded") == times)
            await eventually(lambda: is_direct(dialler, target))
            await stream.write(b"still here")
            assert await stream.read() == b"still here"
            assert "/p2p-circuit" not in (await dialler.dial(target.peer_id)).remote_addr
            if times == 1:
                for one in dialler.connections(target.peer_id):
                    if "/p2p-circuit" not in one.remote_addr:
                        await one.close()
                assert await dialler.dial(target.peer_id) is relayed
        await stream.close()
        await eventually(lambda: relayed.is_closed, 20.0)
        assert is_direct(dialler, target)


@pytest.mark.usefixtures("loopback_is_public")
async def test_a_peer_that_can_be_reached_is_dialed_back_without_an_exchange(open_host: Any, eventually: Any) -> None:
    async with (
        open_host(relay="open") as middle,
        open_host(relay="client", listen=[]) as target,
        open_host(relay="client") as dialler,
    ):
        await meet(middle, target, dialler, eventually)
        await eventually(lambda: is_direct(target, dialler))
        await eventually(lambda: target.counters().get("hole_punch_succeeded") == 1)
        assert dialler.counters().get("hole_punch_answered_succeeded", 0) == 0


def block_punches(monkeypatch: pytest.MonkeyPatch, *hosts: Any) -> None:
    """Let no dial from a listening port arrive, as when the routers remember a punch that was blocked."""

    async def stuck(*_arguments: Any) -> None:
        await trio.sleep_forever()

    for host in hosts:
        connect_once = host._transports.connect_once

        async def connect(address: Any, peer: Any, connect_once: Any = connect_once) -> Any:
            is_between_hosts = address.transport == "tcp" and peer in [each.peer_id for each in hosts]
            return await (stuck if is_between_hosts else connect_once)(address, peer)

        monkeypatch.setattr(host._transports, "connect_once", connect)
        monkeypatch.setattr(host._transports, "answer_once", stuck)


@pytest.mark.usefixtures("loopback_is_public", "no_reversal")
async def test_the_try_after_a_failed_one_names_new_ports_and_is_not_refused_as_busy(
    open_host: Any, eventually: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answering side still waits for its first dial when the second try begins."""
    monkeypatch.setattr(service, "_dial_s", lambda relayed: 0.1 if relayed.direction == "inbound" else 600.0)
    async with (
        open_host(relay="open") as middle,
        open_host(relay="client") as target,
        open_host(relay="client") as dialler,
    ):
        block_punches(monkeypatch, target, dialler)
        dials_made: dict[str, tuple[int, int]] = {}

        async def connect_from(sock: Any, address: Any, _peer: Any, direction: str) -> None:
            with sock:
                dials_made.setdefault(direction, (sock.getsockname()[1], address.port))
                await trio.sleep_forever()

        for host in (target, dialler):
            monkeypatch.setattr(host._transports, "connect_from", connect_from)
        await meet(middle, target, dialler, eventually)
        await eventually(lambda: len(dials_made) == 2)
        assert dials_made["inbound"] == dials_made["outbound"][::-1]
        listening = {parse_address(host.listen_addrs()[0]).port for host in (target, dialler)}
        assert not listening & set(dials_made["inbound"])
        assert "hole_punch_refused_busy" not in dialler.counters()


@pytest.mark.parametrize("direction", ["outbound", "inbound"])
async def test_a_connection_from_a_spare_port_is_punched_and_shows_no_listening_port(
    open_host: Any, direction: str
) -> None:
    async with open_host() as one, open_host() as other:
        own = OwnSide(one._transports, [one.listen_addrs()[0].partition("/p2p/")[0], "/ip4/192.0.2.1/tcp/9"])
        own.take_spare_ports()
        assert own.addrs[1] == "/ip4/192.0.2.1/tcp/9", "a router has changed this port, so no other can be guessed"
        listener = (await trio.open_tcp_listeners(0, host="127.0.0.1"))[0]
        address = parse_address(f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}")

        async def act_as_peer() -> None:
            async with listener, await listener.accept() as stream:
                assert stream.socket.getpeername()[1] == parse_address(own.addrs[0]).port
                if direction == "inbound":
                    await upgrade_outbound(other._swarm.upgrader, TrioTCPStream(stream), one.peer_id)
                else:
                    await upgrade_inbound(other._swarm.upgrader, TrioTCPStream(stream))
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(act_as_peer)
            connection = await (own.answer_once if direction == "inbound" else own.connect_once)(address, other.peer_id)
            assert connection.is_punched and connection.direction == direction
            assert _port_use(connection) == (None, "other")
            assert _dialed_addr(connection) is None, "a lone dial of that address would spoil later punches"
            with pytest.raises(UpgradeError, match="in use for another dial"):
                await own.connect_once(address, other.peer_id)
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("proxy", "seen_over"), [(False, "tcp"), (True, "tcp"), (False, "ws"), (False, "quic")])
async def test_a_host_that_has_dialed_from_another_port_guesses_its_address(
    open_host: Any, proxy: bool, seen_over: str
) -> None:
    async with open_host(relay="client", listen=[TCP]) as host:
        host._has_proxy = proxy
        host._observations._observed.is_member = lambda _peer: True
        place = {"tcp": "tcp/{}", "ws": "tcp/{}/ws", "quic": "udp/{}/quic-v1"}[seen_over].format
        seen = Observation(
            connection=1,
            observer=PEER,
            observer_addr=f"/ip4/203.0.113.1/{place(4001)}",
            block="203.0.113.0/24",
            transport=seen_over,
            port_use="other",
            listening_port=None,
            addr=f"/ip4/203.0.113.11/{place(50000)}",
        )
        assert host._observations._observed.note(seen) is None
        guessed = [f"/ip4/203.0.113.11/tcp/{parse_address(host.listen_addrs()[0]).port}"]
        assert host._hole_punching._own_addrs() == ([] if proxy or seen_over == "ws" else guessed)


async def test_addresses_of_this_machine_are_not_dialed(open_host: Any, eventually: Any) -> None:
    async with (
        open_host(relay="open") as middle,
        open_host(relay="client") as target,
        open_host(relay="client") as dialler,
    ):
        relayed = await meet(middle, target, dialler, eventually)
        await eventually(lambda: target.counters().get("hole_punch_not_ready", 0) >= 2)  # the reversal was before
        assert not is_direct(target, dialler) and not relayed.is_closed


@pytest.mark.usefixtures("loopback_is_public", "no_reversal")
async def test_the_address_of_the_relay_is_told_as_none_of_this_host(open_host: Any, eventually: Any) -> None:
    smaller, larger = sorted((Identity.generate(), Identity.generate()), key=lambda one: one.peer_id)
    async with (
        open_host(relay="open") as middle,
        open_host(smaller, relay="client", listen=[TCP]) as target,
        open_host(larger, relay="client", listen=[]) as dialler,
    ):
        relayed = await meet(middle, target, dialler, eventually)
        stream = await relayed.open_stream(DCUTR)
        await stream.write(encode_length_prefixed(CONNECT))
        answer = decode(await read_length_prefixed(stream, MESSAGE_BYTES_MAX))
        stream.reset()
        told = {str(Multiaddr(addr)) for addr in answer.addrs}
        own = {addr.partition("/p2p/")[0] for addr in target.listen_addrs() if "/p2p-circuit" not in addr}
        assert answer.type is MessageType.CONNECT and told == own


async def test_a_direct_connection_does_not_show_the_protocol(open_host: Any) -> None:
    async with open_host(relay="open") as one, open_host(relay="client") as other:
        connection = await other.dial(one.peer_id, one.listen_addrs())
        with pytest.raises(ProtocolNotSupportedError):
            await connection.open_stream(DCUTR)
        assert DCUTR not in other.peer_protocols(one.peer_id)


@pytest.mark.parametrize(
    "sent",
    [
        b"\x00",
        b"\xff\xff\xff\xff\xff",
        b"\x80\x40",
        b"\x05hello",
        bytes([len(SYNC)]) + SYNC,
        bytes([len(CONNECT)]) + CONNECT + bytes([len(CONNECT)]) + CONNECT,
    ],
)
async def test_what_is_no_exchange_costs_the_stream_only(open_host: Any, eventually: Any, sent: bytes) -> None:
    async with (
        open_host(relay="open") as middle,
        open_host(relay="client") as target,
        open_host(relay="client") as dialler,
    ):
        relayed = await meet(middle, target, dialler, eventually)
        with trio.fail_after(10):
            try:  # on a new connection, a refusal can share a write with the opening
                stream = await relayed.open_stream(DCUTR)
                await stream.write(sent)
                await stream.close_write()
                while await stream.read():
                    pass
            except StreamClosedError:
                pass
        assert await dialler.ping(target.peer_id) > 0
        await eventually(lambda: not target._hole_punching._bounds._under_way)


@pytest.mark.usefixtures("loopback_is_public")
async def test_a_peer_that_punches_too_often_is_refused_and_counted(open_host: Any, eventually: Any) -> None:
    smaller, larger = sorted((Identity.generate(), Identity.generate()), key=lambda one: one.peer_id)
    async with (
        open_host(relay="open") as middle,
        open_host(smaller, relay="client", listen=[]) as target,
        open_host(larger, relay="client", listen=[]) as dialler,
    ):
        relayed = await meet(middle, target, dialler, eventually)
        for _ in range(20):
            try:
                stream = await relayed.open_stream(DCUTR)
                await stream.write(b"\x05hello")
                await stream.read()
            except StreamClosedError:
                await trio.lowlevel.checkpoint()
        await eventually(lambda: target.counters().get("hole_punch_refused_rate", 0) >= 1)


@pytest.mark.parametrize("is_expected", [True, False])
async def test_the_server_of_a_simultaneous_open_answers_from_its_port(open_host: Any, is_expected: bool) -> None:
    async with open_host(listen=["/ip4/0.0.0.0/tcp/0"]) as one, open_host() as other:
        own_port = parse_address(one.listen_addrs()[0]).port
        with socket.socket() as sock:
            sock.bind(("127.0.0.2", 0))
            sock.listen()
            address = parse_address(f"/ip4/127.0.0.2/tcp/{sock.getsockname()[1]}")
            listener = trio.SocketListener(trio.socket.from_stdlib_socket(sock))

            async def act_as_client() -> None:
                async with await listener.accept() as stream:
                    assert stream.socket.getpeername()[1] == own_port
                    with suppress(UpgradeError):
                        await upgrade_outbound(other._swarm.upgrader, TrioTCPStream(stream), one.peer_id)
                        await trio.sleep_forever()

            async with trio.open_nursery() as nursery:
                nursery.start_soon(act_as_client)
                if is_expected:
                    connection = await one._transports.answer_once(address, other.peer_id)
                    assert (connection.peer, connection.direction) == (other.peer_id, "inbound")
                    assert connection.listening_port == own_port
                else:
                    with pytest.raises(UpgradeError, match="another node answers there"):
                        await one._transports.answer_once(address, Identity.generate().peer_id)
                nursery.cancel_scope.cancel()


PEER = Identity.generate().peer_id


class FakeTransports:
    """Records what a try asks for. Dials to port 1 connect after a while, others never."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.connects_after_s = 2.0
        self.datagrams: list[float] = []

    async def connect_once(self, address: Any, peer: Any) -> Any:
        self.asked.append(f"client {address.text}")
        if address.port != 1:
            raise OSError("refused")
        await trio.sleep(self.connects_after_s)
        return "connection"

    async def answer_once(self, address: Any, peer: Any) -> Any:
        self.asked.append(f"server {address.text}")
        await trio.sleep_forever()

    async def send_random(self, address: Any, size_bytes: int) -> bool:
        self.datagrams.append(trio.current_time())
        return True


ADDRS = [parse_address(text) for text in ("/ip4/198.51.100.1/tcp/1", "/ip4/198.51.100.1/udp/2/quic-v1")]


class Half:
    """A random source in the middle."""

    def random(self) -> float:
        return 0.5

    def randbytes(self, n: int, /) -> bytes:
        return bytes(n)


async def test_the_client_dials_all_and_the_first_wins(autojump_clock: Any) -> None:
    transports = FakeTransports()
    found = await dials.DirectDials(transports, Counters(), Half()).dial(PEER, ADDRS)
    assert str(found) == "connection" and trio.current_time() == pytest.approx(autojump_clock.current_time())
    assert sorted(transports.asked) == [f"client {each.text}" for each in ADDRS]
    assert await dials.DirectDials(transports, Counters(), Half()).dial(PEER, ADDRS[1:]) is None


async def test_a_peer_that_answers_over_tcp_soon_is_not_dialed_over_quic(autojump_clock: Any) -> None:
    transports = FakeTransports()
    transports.connects_after_s = dials.TCP_FIRST_S / 2
    found = await dials.DirectDials(transports, Counters(), Half()).dial(PEER, ADDRS)
    assert str(found) == "connection" and transports.asked == [f"client {ADDRS[0].text}"]


async def test_the_server_dials_over_tcp_and_sends_random_datagrams_for_quic(autojump_clock: Any) -> None:
    transports = FakeTransports()
    begun_s = trio.current_time()
    await dials.DirectDials(transports, Counters(), Half()).answer(PEER, ADDRS, trio.Event())
    assert trio.current_time() - begun_s == pytest.approx(dials.DIAL_S)
    assert transports.asked == [f"server {ADDRS[0].text}", *(f"client {each.text}" for each in ADDRS)]
    gaps = [after - before for before, after in zip(transports.datagrams, transports.datagrams[1:], strict=False)]
    assert len(gaps) > 20 and all(0.01 <= gap <= 0.2 for gap in gaps)


async def test_the_server_stops_when_the_connection_is_there(autojump_clock: Any) -> None:
    transports = FakeTransports()
    connected = trio.Event()
    begun_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dials.DirectDials(transports, Counters(), Half()).answer, PEER, ADDRS, connected)
        await trio.sleep(1)
        connected.set()
    assert trio.current_time() - begun_s == pytest.approx(1)


async def test_a_change_of_network_begins_the_search_anew(
    open_host: Any, eventually: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    searches: list[object] = []

    async def search_in_vain(_self: object, upgrade: object) -> None:
        searches.append(upgrade)
        await trio.sleep_forever()

    monkeypatch.setattr(service.HolePunching, "_upgrade", search_in_vain)
    async with (
        open_host(relay="open") as middle,
        open_host(relay="client") as target,
        open_host(relay="client") as dialler,
    ):
        await meet(middle, target, dialler, eventually)
        await eventually(lambda: len(searches) == 1)
        target._swarm.emit(NetworkChanged("a test"))
        await eventually(lambda: len(searches) == 2)
