"""The service that holds the mappings, under a virtual clock, with a router of the test."""

import logging
import random
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from dep2p.host.counters import Counters
from dep2p.host.port_mapping.gateway import NoGatewayError
from dep2p.host.port_mapping.interface import Gateway, MappingRefusedError, NoAnswerError, RouterCheck
from dep2p.host.port_mapping.service import CHECK_S, LOOK_S, MappedHost, OpenMapper, PortMappingService
from dep2p.protocols.port_mapping.model import ExternalPort, GrantedMapping, InternalPort, MappingProtocol

HOME, CAFE = Gateway("192.168.1.1", "192.168.1.7"), Gateway("10.0.0.1", "10.0.0.9")
TCP, UDP = InternalPort("tcp", 4001), InternalPort("udp", 4001, "/quic-v1")


class FakeRouter:
    """A router in one protocol."""

    def __init__(self, protocol: MappingProtocol) -> None:
        self.protocol = protocol
        self.speaks = True
        self.refuses = False
        self.refusal_s = 0.0
        self.hangs = False
        self.public = "198.51.100.9"
        self.lifetime_s = 3_600.0
        self.mappings: dict[InternalPort, ExternalPort] = {}
        self.asked: list[tuple[str, float]] = []
        self.is_restart_unseen = False

    def _ask(self, what: str) -> None:
        self.asked.append((what, trio.current_time()))
        if not self.speaks:
            raise NoAnswerError("the router does not answer")

    def count(self, what: str) -> int:
        return sum(each == what for each, _ in self.asked)

    async def open(self) -> "FakeRouter":
        await trio.lowlevel.checkpoint()
        self._ask("open")
        return self

    async def map(self, port: InternalPort, wanted: ExternalPort, lifetime_s: int) -> GrantedMapping:
        await trio.lowlevel.checkpoint()
        self._ask("map")
        if self.refuses:
            raise MappingRefusedError("the router's settings do not allow it", self.refusal_s)
        self.mappings[port] = ExternalPort(self.public, wanted.port)
        return GrantedMapping(self.mappings[port], min(self.lifetime_s, float(lifetime_s)))

    async def unmap(self, port: InternalPort, external: ExternalPort) -> None:
        await trio.lowlevel.checkpoint()
        self._ask("unmap")
        if self.hangs:
            await trio.sleep_forever()
        assert self.mappings.pop(port) == external

    async def check(self, held: Sequence[tuple[InternalPort, ExternalPort]]) -> RouterCheck:
        await trio.lowlevel.checkpoint()
        self._ask("check")
        return RouterCheck(self.public, tuple(port for port, _ in held if port not in self.mappings))

    def restart(self) -> None:
        self.mappings.clear()
        self.is_restart_unseen = True

    def has_restarted(self) -> bool:
        seen, self.is_restart_unseen = self.is_restart_unseen, False
        return seen


class Home:
    def __init__(self) -> None:
        self.pcp, self.pmp, self.upnp = map(FakeRouter, MappingProtocol)
        self.pmp.speaks = self.upnp.speaks = False
        self.gateway: Gateway | None = HOME
        self.listened = ["/ip4/127.0.0.1/tcp/4001", "/ip4/192.168.1.7/tcp/4001", "/ip4/192.168.1.7/udp/4001/quic-v1"]
        self.changes = 0
        self.counters = Counters()
        self.service = PortMappingService(
            MappedHost(
                listened=lambda: self.listened,
                find_gateway=self._find,
                protocols=self._protocols,
                on_change=self._changed,
            ),
            self.counters,
            random.Random(1),
        )

    def _find(self) -> Gateway:
        if self.gateway is None:
            raise NoGatewayError("this machine has no default route over IPv4")
        return self.gateway

    def _protocols(self, _gateway: Gateway) -> Sequence[OpenMapper]:
        return self.pcp.open, self.pmp.open, self.upnp.open

    def _changed(self) -> None:
        self.changes += 1

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.service.run)
            await trio.testing.wait_all_tasks_blocked()
            yield
            nursery.cancel_scope.cancel()
        await self.service.close()

    async def until(self, condition: Callable[[], bool], within_s: float) -> None:
        with trio.fail_after(within_s):
            while not condition():  # noqa: ASYNC110  (under the virtual clock)
                await trio.sleep(1)


@pytest.fixture
def home() -> Home:
    return Home()


ADDRS = ("/ip4/198.51.100.9/tcp/4001", "/ip4/198.51.100.9/udp/4001/quic-v1")


async def test_ports_are_mapped_said_renewed_and_deleted_at_the_end(
    home: Home, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    caplog.set_level(logging.INFO, "dep2p.host")
    async with home.running():
        assert home.service.external_addrs() == ADDRS
        assert home.changes == 1
        report = home.service.report()
        assert (report.gateway, report.protocol, report.external_host) == ("192.168.1.1", "pcp", "198.51.100.9")
        assert [(port.transport, port.addr, port.is_public, port.error) for port in report.ports] == [
            ("tcp", ADDRS[0], True, ""),
            ("udp", ADDRS[1], True, ""),
        ]
        await trio.sleep(10_000)
        assert home.service.external_addrs() == ADDRS
        mapped_at = [at_s for what, at_s in home.pcp.asked if what == "map"]
        assert 8 <= len(mapped_at) <= 12
        assert home.changes == 1
    assert home.pcp.mappings == {}
    assert home.pcp.count("unmap") == 2
    assert len([each for each in caplog.messages if "maps /ip4/198.51.100.9" in each]) == 2
    assert home.service.external_addrs() == ()


@pytest.mark.parametrize("speaking", ["pcp", "pmp", "upnp"])
async def test_the_first_protocol_that_answers_is_used(home: Home, speaking: str, autojump_clock: MockClock) -> None:
    routers = {"pcp": home.pcp, "pmp": home.pmp, "upnp": home.upnp}
    for name, router in routers.items():
        router.speaks = name == speaking
    async with home.running():
        assert home.service.report().protocol == routers[speaking].protocol
        assert len(routers[speaking].mappings) == 2
        tried = [name for name, router in routers.items() if router.asked]
        assert tried == list(routers)[: list(routers).index(speaking) + 1]


async def test_a_refusal_leads_to_the_next_protocol(home: Home, autojump_clock: MockClock) -> None:
    home.pcp.refuses = True
    home.upnp.speaks = True
    async with home.running():
        assert home.service.report().protocol == "upnp"
        assert home.service.external_addrs() == ADDRS


async def test_a_router_that_refuses_all_is_asked_ever_more_seldom_and_the_state_says_why(
    home: Home, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    caplog.set_level(logging.INFO, "dep2p.host")
    home.pcp.refuses = True
    async with home.running():
        report = home.service.report()
        assert "maps no port: " in report.state and "do not allow" in report.state
        assert all("do not allow" in port.error for port in report.ports)
        await trio.sleep(36_000)
        assert 8 <= home.pcp.count("open") <= 18
        assert 2 <= len(caplog.messages) <= 40
        home.pcp.refuses = False
        await home.until(lambda: home.service.external_addrs() == ADDRS, 4_100)


async def test_no_router_is_debug_only(home: Home, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock) -> None:
    caplog.set_level(logging.INFO, "dep2p.host")
    home.pcp.speaks = False
    async with home.running():
        await trio.sleep(5_000)
        assert "no router here answers" in home.service.report().state
        assert home.service.report().protocol is None
        assert caplog.messages == []
        assert home.counters["port_mapping_no_router"] >= 2


async def test_a_restarted_router_gets_the_mappings_again_within_a_check(home: Home, autojump_clock: MockClock) -> None:
    async with home.running():
        home.pcp.restart()
        await home.until(lambda: len(home.pcp.mappings) == 2, CHECK_S + 5)
        assert home.counters["port_mapping_router_restarts"] == 1
        assert home.changes == 1


async def test_a_forgotten_mapping_is_made_again_within_a_check(home: Home, autojump_clock: MockClock) -> None:
    async with home.running():
        del home.pcp.mappings[UDP]
        await home.until(lambda: UDP in home.pcp.mappings, CHECK_S + 5)
        assert home.counters["port_mapping_forgotten"] == 1
        assert home.pcp.count("map") == 3


async def test_another_external_address_is_announced(home: Home, autojump_clock: MockClock) -> None:
    async with home.running():
        home.pcp.public = "198.51.100.77"
        await home.until(lambda: home.service.external_addrs()[0] == "/ip4/198.51.100.77/tcp/4001", CHECK_S + 5)
        assert home.changes >= 2


async def test_behind_two_routers_nothing_is_announced(
    home: Home, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    caplog.set_level(logging.INFO, "dep2p.host")
    home.pcp.public = "100.64.0.9"
    async with home.running():
        assert home.service.external_addrs() == ()
        assert home.changes == 0
        [tcp, _] = home.service.report().ports
        assert tcp.addr == "/ip4/100.64.0.9/tcp/4001" and not tcp.is_public
        assert any("another router" in each for each in caplog.messages)


async def test_a_silent_router_keeps_its_mappings_until_they_end(
    home: Home, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    caplog.set_level(logging.INFO, "dep2p.host")
    async with home.running():
        home.pcp.speaks = False
        await trio.sleep(3_500)
        assert home.service.external_addrs() == ADDRS
        await trio.sleep(200)
        assert home.service.external_addrs() == ()
        assert home.counters["port_mapping_lost"] == 2
        assert any("no longer maps" in each for each in caplog.messages)
        home.pcp.speaks = True
        await home.until(lambda: home.service.external_addrs() == ADDRS, 4_100)


async def test_a_router_that_begins_to_speak_another_protocol_is_followed(
    home: Home, autojump_clock: MockClock
) -> None:
    async with home.running():
        home.pcp.speaks, home.upnp.speaks = False, True
        await home.until(lambda: len(home.upnp.mappings) == 2, 4 * CHECK_S)
        assert home.service.external_addrs() == ADDRS


async def test_a_renewal_that_is_refused_ends_the_mapping(home: Home, autojump_clock: MockClock) -> None:
    async with home.running():
        home.pcp.refuses = True
        await home.until(lambda: home.service.external_addrs() == (), 2_400)
        assert home.counters["port_mapping_lost"] == 2


async def test_a_short_lifetime_makes_no_flood(home: Home, autojump_clock: MockClock) -> None:
    home.pcp.lifetime_s = 1.0
    async with home.running():
        await trio.sleep(600)
        assert home.pcp.count("map") < 400


async def test_after_a_change_of_the_network_the_mappings_are_asked_for_again(
    home: Home, autojump_clock: MockClock
) -> None:
    async with home.running():
        await trio.sleep(100)
        home.pcp.mappings.clear()
        home.service.wake()
        await home.until(lambda: len(home.pcp.mappings) == 2, 15)
        before = home.pcp.count("map")
        for _ in range(60):  # a host of containers
            home.service.wake()
            await trio.sleep(1)
        assert home.pcp.count("map") - before <= 2 * 8


async def test_in_another_network_its_router_is_asked(home: Home, autojump_clock: MockClock) -> None:
    async with home.running():
        home.gateway = CAFE
        home.listened = ["/ip4/10.0.0.9/tcp/4001"]
        home.pcp.public = "198.51.100.200"
        home.service.wake()
        await home.until(lambda: home.service.external_addrs() == ("/ip4/198.51.100.200/tcp/4001",), 30)
        assert home.service.report().gateway == "10.0.0.1"
        home.gateway = None
        home.service.wake()
        await home.until(lambda: home.service.external_addrs() == (), 30)
        assert "no default route" in home.service.report().state
        home.gateway = HOME
        home.listened = ["/ip4/192.168.1.7/tcp/4001"]
        await home.until(lambda: home.service.external_addrs() != (), LOOK_S + 5)


async def test_loopback_is_never_mapped(home: Home, autojump_clock: MockClock) -> None:
    home.listened = ["/ip4/127.0.0.1/tcp/4001", "/ip6/::1/tcp/4001", "/ip4/10.9.9.9/tcp/4001"]
    async with home.running():
        await trio.sleep(1_000)
        assert home.pcp.asked == []


async def test_the_end_does_not_wait_for_a_silent_router(home: Home, autojump_clock: MockClock) -> None:
    async with home.running():
        home.pcp.hangs = True
        before_s = trio.current_time()
    assert trio.current_time() - before_s < 5


@pytest.mark.parametrize("outage_s", [3_600, 6_000, 28_800])
async def test_the_ports_return_within_four_minutes_of_an_outage(home, outage_s, autojump_clock):
    async with home.running():
        home.pcp.refuses = True
        await trio.sleep(outage_s)
        assert home.service.external_addrs() == ()
        home.pcp.refuses = False
        await home.until(lambda: home.service.external_addrs() == ADDRS, 240)


async def test_a_day_after_the_owner_has_forbidden_mapping_has_few_requests_and_log_lines(home, caplog, autojump_clock):
    caplog.set_level(logging.INFO, "dep2p.host")
    async with home.running():
        home.pcp.refuses = True
        await trio.sleep(86_400)
        assert home.pcp.count("open") <= 400
        assert len(caplog.messages) <= 10 and any("do not allow" in each for each in caplog.messages)


async def test_a_request_is_not_repeated_while_its_refusal_lasts(home, autojump_clock):
    home.pcp.refuses, home.pcp.refusal_s = True, 1_800
    async with home.running():
        home.pcp.refuses = False
        await trio.sleep(1_799)
        assert home.pcp.count("map") == 2
        assert "do not allow" in home.service.report().state
        await home.until(lambda: home.service.external_addrs() == ADDRS, 1_800)


async def test_a_lasting_refusal_holds_up_no_other_protocol_and_no_other_router(home, autojump_clock):
    home.pcp.refuses, home.pcp.refusal_s = True, 1_800
    async with home.running():
        home.upnp.speaks = True
        await home.until(lambda: home.service.report().protocol == "upnp", 60)
        home.pcp.refuses, home.gateway, home.listened = False, CAFE, ["/ip4/10.0.0.9/tcp/4001"]
        home.service.wake()
        await home.until(lambda: home.pcp.mappings, 30)
