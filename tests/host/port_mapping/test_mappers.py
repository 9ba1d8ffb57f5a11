"""The three protocols against a router on loopback that is not made of their code."""

import random
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress

import pytest

from bench.network import gateway
from bench.network.gateway import GatewayServer, MappingRouter, gateway_sockets
from dep2p.host.counters import Counters
from dep2p.host.port_mapping import datagrams, upnp
from dep2p.host.port_mapping.interface import Gateway, MappingRefusedError, NoAnswerError, PortMapper
from dep2p.host.port_mapping.service import all_protocols
from dep2p.protocols.port_mapping.model import ExternalPort, GrantedMapping, InternalPort

pytestmark = [pytest.mark.real, pytest.mark.timeout(60)]

ROUTER, OWN, OTHER = "127.0.0.31", "127.0.0.32", "127.0.0.33"
TCP, UDP = InternalPort("tcp", 4001), InternalPort("udp", 4001, "/quic-v1")
ALL = ("pcp", "nat-pmp", "upnp")


class Home:
    def __init__(self, server: GatewayServer) -> None:
        mapping, search, _http = server.sockets
        self.router = server.router
        self.counters = Counters()
        self.gateway = Gateway(
            ROUTER, OWN, mapping_port=int(mapping.getsockname()[1]), search_port=int(search.getsockname()[1])
        )

    async def open(self, protocol: str) -> PortMapper:
        openers = all_protocols(self.gateway, b"s" * 32, random.Random(1), self.counters)
        return await openers[ALL.index(protocol)]()


@pytest.fixture
def home(request: pytest.FixtureRequest) -> Iterator[Home]:
    with GatewayServer(MappingRouter("198.51.100.9"), gateway_sockets(ROUTER)) as server:
        yield Home(server)


@pytest.fixture
def brief(monkeypatch: pytest.MonkeyPatch) -> None:
    """Silence is seen soon."""
    monkeypatch.setattr(datagrams, "TRIES_S", (0.1, 0.1))
    monkeypatch.setattr(upnp, "SEARCH_TRIES_S", (0.1, 0.1))
    monkeypatch.setattr(upnp, "HTTP_S", 0.3)


@pytest.mark.parametrize("protocol", ALL)
async def test_ports_are_mapped_renewed_and_deleted(home: Home, protocol: str) -> None:
    home.router.speaks = (protocol,)
    mapper = await home.open(protocol)
    assert mapper.protocol == protocol
    held = list[tuple[InternalPort, ExternalPort]]()
    for port in (TCP, UDP):
        granted = await mapper.map(port, ExternalPort("", port.port), 3_600)
        assert granted == GrantedMapping(ExternalPort("198.51.100.9", 4001), 3_600.0)
        assert await mapper.map(port, granted.external, 3_600) == granted
        held.append((port, granted.external))
    assert home.router.mappings == {("tcp", 4001): (OWN, 4001), ("udp", 4001): (OWN, 4001)}
    assert (await mapper.check(held)).forgotten == ()
    assert not mapper.has_restarted()
    for port, external in held:
        await mapper.unmap(port, external)
    assert home.router.mappings == {}


@pytest.mark.parametrize("protocol", ALL)
async def test_a_router_that_restarted_is_noticed(home: Home, protocol: str) -> None:
    home.router.started_s -= 9_000
    mapper = await home.open(protocol)
    granted = await mapper.map(TCP, ExternalPort("", 4001), 3_600)
    home.router.restart()
    found = await mapper.check([(TCP, granted.external)])
    assert mapper.has_restarted() or found.forgotten == (TCP,)
    assert not mapper.has_restarted()
    assert await mapper.map(TCP, granted.external, 3_600) == granted
    assert home.router.mappings == {("tcp", 4001): (OWN, 4001)}


async def test_a_node_that_was_killed_takes_its_own_mapping_over_and_another_node_does_not(home: Home) -> None:
    granted = await (await home.open("pcp")).map(TCP, ExternalPort("", 4001), 3_600)
    assert await (await home.open("pcp")).map(TCP, ExternalPort("", 4001), 3_600) == granted
    other = await all_protocols(home.gateway, b"o" * 32, random.Random(1), home.counters)[0]()
    with pytest.raises(MappingRefusedError):
        await other.map(TCP, ExternalPort("", 4001), 3_600)


@pytest.mark.parametrize("protocol", ALL)
async def test_a_router_that_refuses_says_why(home: Home, protocol: str) -> None:
    home.router.is_refusing = True
    mapper = await home.open(protocol)
    with pytest.raises(MappingRefusedError, match="settings do not allow"):
        await mapper.map(TCP, ExternalPort("", 4001), 3_600)


@pytest.mark.parametrize("protocol", ALL)
async def test_an_external_port_of_another_machine_is_left_to_it(home: Home, protocol: str) -> None:
    home.router.mappings["tcp", 4001] = (OTHER, 4001)
    mapper = await home.open(protocol)
    granted = await mapper.map(TCP, ExternalPort("", 4001), 3_600)
    assert granted.external.port != 4001
    assert home.router.mappings["tcp", 4001] == (OTHER, 4001)
    assert home.router.mappings["tcp", granted.external.port] == (OWN, 4001)


@pytest.mark.parametrize("answer", [{"NewExternalIPAddress": ""}, {"NewExternalIPAddress": "0.0.0.0"}, {}, 501])
async def test_a_upnp_router_without_an_external_address_refuses_until_it_has_one(home, monkeypatch, answer) -> None:
    with monkeypatch.context() as offline:
        offline.setattr(MappingRouter, "call", lambda *_: answer)
        mapper = await home.open("upnp")
        with pytest.raises(MappingRefusedError, match="no public address"):
            await mapper.map(TCP, ExternalPort("", 4001), 3_600)
    assert (await mapper.map(TCP, ExternalPort("", 4001), 3_600)).external == ExternalPort("198.51.100.9", 4001)


async def test_version_2_of_upnp_gives_any_port(home: Home) -> None:
    home.router.version = 2
    home.router.mappings["tcp", 4001] = (OTHER, 4001)
    mapper = await home.open("upnp")
    granted = await mapper.map(TCP, ExternalPort("", 4001), 3_600)
    assert granted.external.port == 4002
    assert "upnp AddAnyPortMapping" in home.router.asked


async def test_a_router_that_names_no_port_has_not_answered(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    home.router.version = 2
    home.router.mappings["tcp", 4001] = (OTHER, 4001)
    mapper = await home.open("upnp")
    call = MappingRouter.call

    def garbling(router: MappingRouter, name: str, arguments: dict[str, str], sender: str) -> dict[str, str] | int:
        return {"NewReservedPort": "70000"} if name == "AddAnyPortMapping" else call(router, name, arguments, sender)

    monkeypatch.setattr(MappingRouter, "call", garbling)
    with pytest.raises(NoAnswerError):
        await mapper.map(TCP, ExternalPort("", 4001), 3_600)


@pytest.mark.usefixtures("brief")
async def test_a_router_that_ends_connections_has_not_answered(home: Home) -> None:
    mapper = await home.open("upnp")
    with socket.create_server((ROUTER, 0)) as resetting:
        home.router.location = f"http://{ROUTER}:{resetting.getsockname()[1]}/root.xml"

        def reset() -> None:
            connection, _ = resetting.accept()
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.close()

        thread = threading.Thread(target=reset)
        thread.start()
        with pytest.raises(NoAnswerError):
            await home.open("upnp")
        thread.join()
    assert (await mapper.check([])).external_host == "198.51.100.9"


async def test_a_router_that_maps_for_good_only_is_asked_so(home: Home) -> None:
    home.router.is_permanent_only = True
    mapper = await home.open("upnp")
    assert (await mapper.map(TCP, ExternalPort("", 4001), 3_600)).is_permanent


@pytest.mark.usefixtures("brief")
@pytest.mark.parametrize(
    ("speaks", "expected"),
    [((), ()), (("nat-pmp",), ("nat-pmp",)), (("pcp",), ("pcp",)), (("upnp",), ("upnp",)), (ALL, ALL)],
    ids=["none", "nat-pmp", "pcp", "upnp", "all"],
)
async def test_only_the_protocols_that_a_router_speaks_are_found(
    home: Home, speaks: tuple[str, ...], expected: Sequence[str]
) -> None:
    home.router.speaks = speaks
    found = list[str]()
    for protocol in ALL:
        try:
            await home.open(protocol)
            found.append(protocol)
        except NoAnswerError:
            pass
    assert tuple(found) == tuple(expected)


@pytest.mark.usefixtures("brief")
@pytest.mark.parametrize(
    "location", ["http://{other}:{port}/root.xml", "http://localhost:{port}/root.xml", "file:///x"]
)
async def test_a_description_that_is_not_on_the_router_is_never_fetched(home: Home, location: str) -> None:
    with socket.create_server((OTHER, 0)) as trap:
        trap.settimeout(0.2)
        home.router.location = location.format(other=OTHER, port=trap.getsockname()[1])
        with pytest.raises(NoAnswerError):
            await home.open("upnp")
        with pytest.raises(TimeoutError):
            trap.accept()
    assert home.counters["port_mapping_answers_malformed"] > 0


@pytest.mark.usefixtures("brief")
async def test_a_router_outside_of_the_subnet_is_not_asked_over_upnp(home: Home) -> None:
    home.gateway = Gateway(ROUTER, OWN, is_on_link=False, search_port=home.gateway.search_port)
    with pytest.raises(NoAnswerError, match="subnet"):
        await home.open("upnp")
    assert home.router.asked == []


@pytest.mark.usefixtures("brief")
async def test_answers_of_another_machine_do_not_count(home: Home) -> None:
    """True answers, but from another address, and from another port of the router."""
    answer = bytes([2, 0x80, 0, 0]) + bytes(20)
    forged = 0
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other_machine,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other_port,
    ):
        silent.bind((ROUTER, 0))
        other_machine.bind((OTHER, 0))
        other_port.bind((ROUTER, 0))
        home.gateway = Gateway(ROUTER, OWN, mapping_port=int(silent.getsockname()[1]))

        def forge() -> None:
            nonlocal forged
            while True:
                data, sender = silent.recvfrom(100)
                if data == b"end":
                    return
                forged += 1
                for each in (other_machine, other_port):
                    each.sendto(answer, sender)

        thread = threading.Thread(target=forge)
        thread.start()
        try:
            with pytest.raises(NoAnswerError):
                await home.open("pcp")
        finally:
            other_port.sendto(b"end", silent.getsockname())
            thread.join()
    assert forged


@pytest.mark.usefixtures("brief")
@pytest.mark.parametrize("protocol", ALL)
async def test_garbage_of_the_router_is_counted_and_does_no_harm(home: Home, protocol: str) -> None:
    rng = random.Random(5)

    class Garbling(MappingRouter):
        def datagram(self, data: bytes, sender: str) -> bytes | None:
            return b"\2\x81" + rng.randbytes(rng.randrange(80))

        def http(self, request: str, sender: str) -> bytes:
            return b"HTTP/1.1 200 OK\r\n\r\n<!DOCTYPE a [<!ENTITY b 'c'>]><root>&b;</root>"

    with GatewayServer(Garbling("198.51.100.9"), gateway_sockets(ROUTER)) as server:
        garbled = Home(server)
        with pytest.raises(NoAnswerError):
            await garbled.open(protocol)
    if protocol != "nat-pmp":  # there, version 2 means: not spoken
        assert garbled.counters["port_mapping_answers_malformed"] > 0


@pytest.mark.usefixtures("brief")
@pytest.mark.parametrize("is_endless", [False, True], ids=["silent", "endless"])
async def test_a_slow_or_endless_page_ends_in_time(home: Home, is_endless: bool) -> None:
    served = threading.Event()
    with socket.create_server((ROUTER, 0)) as page:
        home.router.location = f"http://{ROUTER}:{page.getsockname()[1]}/x"

        def serve() -> None:
            connection, _ = page.accept()
            with connection:
                try:
                    while is_endless:
                        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * 10_000)
                except OSError:
                    pass
                served.wait()

        thread = threading.Thread(target=serve)
        thread.start()
        with pytest.raises(NoAnswerError):
            await home.open("upnp")
        served.set()
        thread.join()


async def test_a_router_that_ends_its_xml_with_a_zero_byte_maps_ports(home, monkeypatch) -> None:
    http = gateway._http
    monkeypatch.setattr(gateway, "_http", lambda status, body: http(status, f"{body}\r\n\0"))
    assert (await (await home.open("upnp")).map(TCP, ExternalPort("", 4001), 3_600)).external.port == 4001


def renew_nothing(monkeypatch, **entry):
    """Make the router call every existing entry a conflict, and describe its entries with these further fields."""
    call = MappingRouter.call

    def conflicting(router, name, arguments, sender):
        if name == "AddPortMapping" and ("tcp", int(arguments["NewExternalPort"])) in router.mappings:
            return 718
        answer = call(router, name, arguments, sender)
        return answer | entry if name == "GetSpecificPortMappingEntry" and isinstance(answer, dict) else answer

    monkeypatch.setattr(MappingRouter, "call", conflicting)


@pytest.mark.parametrize("version", [1, 2])
async def test_a_router_that_calls_a_renewal_a_conflict_keeps_one_port(home, monkeypatch, version) -> None:
    home.router.version = version
    renew_nothing(monkeypatch, NewLeaseDuration="3600")
    mapper = await home.open("upnp")
    external = (await mapper.map(TCP, ExternalPort("", 4001), 3_600)).external
    early = await mapper.map(TCP, external, 3_600)
    assert early.external == external and early.lifetime_s < 3_600
    assert "upnp DeletePortMapping" not in home.router.asked, "the port was closed needlessly"
    assert await mapper.map(TCP, external, 7_300) == GrantedMapping(external, 7_300.0)  # under half of it is left
    assert "upnp DeletePortMapping" in home.router.asked and home.router.mappings == {("tcp", 4001): (OWN, 4001)}
    await mapper.unmap(TCP, external)
    assert home.router.mappings == {}


async def test_a_port_that_the_owner_has_forwarded_is_used_and_stays(home, monkeypatch) -> None:
    renew_nothing(monkeypatch, NewLeaseDuration="0", NewPortMappingDescription="laptop")
    home.router.mappings["tcp", 4001] = (OWN, 4001)
    mapper = await home.open("upnp")
    await mapper.unmap(TCP, (await mapper.map(TCP, ExternalPort("", 4001), 3_600)).external)
    assert home.router.mappings == {("tcp", 4001): (OWN, 4001)}


async def test_a_port_that_has_gone_to_another_machine_is_not_deleted(home) -> None:
    mapper = await home.open("upnp")
    granted = await mapper.map(TCP, ExternalPort("", 4001), 3_600)
    home.router.mappings["tcp", 4001] = (OTHER, 4001)
    await mapper.unmap(TCP, granted.external)
    assert home.router.mappings == {("tcp", 4001): (OTHER, 4001)}


async def test_a_refusal_over_pcp_says_how_long_it_lasts(home):
    home.router.is_refusing = True
    with pytest.raises(MappingRefusedError) as refusal:
        await (await home.open("pcp")).map(TCP, ExternalPort("", 4001), 3_600)
    assert refusal.value.lasts_s == 600


async def upnp_port(home, seed):
    """Map a port as a new process does, and delete the mapping."""
    mapper = await all_protocols(home.gateway, b"s" * 32, random.Random(seed), home.counters)[2]()
    granted = await mapper.map(TCP, ExternalPort("", 4001), 3_600)
    await mapper.unmap(TCP, granted.external)
    return granted.external.port


async def test_the_port_beside_another_machines_is_the_same_after_a_restart(home):
    home.router.mappings["tcp", 4001] = (OTHER, 4001)
    assert await upnp_port(home, 1) == await upnp_port(home, 2) != 4001


async def test_a_router_that_allows_only_some_ports_maps_one_within_ten_rounds(home):
    allowed = range(40_000, 45_000)
    home.router.mappings |= {("tcp", port): (OTHER, port) for port in range(1, 65_536) if port not in allowed}
    ports = []
    for seed in range(10):
        with suppress(MappingRefusedError):
            ports.append(await upnp_port(home, seed))
    assert ports and all(port in allowed for port in ports)
