"""The tries of a dial: when each begins, which one wins, and what becomes of the others. On the virtual clock."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import pytest
import trio
import trio.testing

from dep2p.base.limits import Limits
from dep2p.errors import PeerNotFoundError
from dep2p.host.addresses import Address
from dep2p.host.connections.dialer import ATTEMPTS_IN_FLIGHT_MAX, STAGGER_S, Dialer
from dep2p.host.counters import Counters
from dep2p.host.scopes import shielded
from dep2p.identity import Identity
from dep2p.types import PeerId

OWN = Identity(bytes(32)).peer_id
PEER = Identity(bytes([1] * 32)).peer_id
TCP6 = "/ip6/2001:db8::1/tcp/4001"
TCP4 = "/ip4/192.0.2.1/tcp/4001"
QUIC4 = "/ip4/192.0.2.1/udp/4001/quic-v1"


@dataclass
class FakeConnection:
    via: str
    end_reason: str = ""
    is_closed: bool = False

    async def close(self) -> None:
        self.is_closed = True


@dataclass
class Network:
    """Answers of addresses: a number of seconds to connect, or an error after some."""

    answers: dict[str, float | tuple[float, OSError]]
    close_s: float = 0.0
    """Seconds for which a try that is cancelled goes on."""
    begun_s: dict[str, float] = field(default_factory=dict[str, float])
    made: list[FakeConnection] = field(default_factory=list[FakeConnection])
    in_flight: int = 0
    in_flight_most: int = 0

    async def connect(self, address: Address, peer: PeerId) -> FakeConnection:
        assert peer == PEER
        self.begun_s[address.text] = trio.current_time()
        self.in_flight += 1
        self.in_flight_most = max(self.in_flight, self.in_flight_most)
        try:
            answer = self.answers.get(address.text, float("inf"))
            if isinstance(answer, tuple):
                await trio.sleep(answer[0])
                raise answer[1]
            await trio.sleep(answer)
            self.made.append(FakeConnection(address.text))
            return self.made[-1]
        except trio.Cancelled:
            with shielded(self.close_s):
                await trio.sleep_forever()
            raise
        finally:
            self.in_flight -= 1


def virtual(body: Callable[[], Awaitable[None]]) -> None:
    trio.run(body, clock=trio.testing.MockClock(autojump_threshold=0))


async def dialled(
    network: Network, addrs: Sequence[str], counters: Counters | None = None
) -> tuple[FakeConnection, float]:
    """Dial; return the connection and the seconds that it took."""
    async with trio.open_nursery() as nursery:
        dialer = Dialer[FakeConnection](
            nursery, OWN, lambda _: None, lambda _: [], network.connect, Limits(), counters or Counters()
        )
        began_s = trio.current_time()
        connection = await dialer.dial(PEER, addrs, None)
        return connection, trio.current_time() - began_s


def test_a_first_address_that_swallows_all_costs_one_stagger() -> None:
    async def body() -> None:
        network = Network({TCP4: 0.1})
        connection, took_s = await dialled(network, [TCP6, TCP4])
        assert connection.via == TCP4
        assert took_s == pytest.approx(STAGGER_S + 0.1)
        assert STAGGER_S <= 0.3

    virtual(body)


def test_after_a_failure_the_next_one_begins_at_once() -> None:
    async def body() -> None:
        network = Network({TCP6: (0.02, OSError(101, "no route")), TCP4: 0.1})
        connection, took_s = await dialled(network, [TCP6, TCP4])
        assert connection.via == TCP4
        assert took_s == pytest.approx(0.12)

    virtual(body)


@pytest.mark.parametrize("steps", range(16))
def test_a_new_address_is_tried_although_it_comes_just_as_an_earlier_dial_fails(steps):
    async def dial_old_address(dialer):
        with suppress(PeerNotFoundError):
            await dialer.dial(PEER, [TCP6], None)

    async def body():
        network = Network({TCP6: (0, OSError(111, "refused")), TCP4: 0.1})
        async with trio.open_nursery() as nursery:
            dialer = Dialer(nursery, OWN, lambda _: None, lambda _: [], network.connect, Limits(), Counters())
            nursery.start_soon(dial_old_address, dialer)
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            assert (await dialer.dial(PEER, [TCP4], None)).via == TCP4

    virtual(body)


def test_tcp_has_an_advance_before_quic() -> None:
    async def body() -> None:
        network = Network({TCP4: 0.3, QUIC4: 0.1})
        connection, _ = await dialled(network, [QUIC4, TCP4])
        assert connection.via == TCP4
        assert network.begun_s[QUIC4] - network.begun_s[TCP4] == pytest.approx(STAGGER_S)
        network = Network({TCP4: 0.9, QUIC4: 0.1})
        connection, took_s = await dialled(network, [QUIC4, TCP4])
        assert connection.via == QUIC4
        assert took_s == pytest.approx(STAGGER_S + 0.1)

    virtual(body)


def test_the_others_are_cancelled_and_the_caller_does_not_wait_for_their_end() -> None:
    async def body() -> None:
        network = Network({QUIC4: 0.1}, close_s=3.0)
        async with trio.open_nursery() as nursery:
            dialer = Dialer[FakeConnection](
                nursery, OWN, lambda _: None, lambda _: [], network.connect, Limits(), Counters()
            )
            began_s = trio.current_time()
            connection = await dialer.dial(PEER, [TCP6, TCP4, QUIC4], None)
            assert trio.current_time() - began_s == pytest.approx(2 * STAGGER_S + 0.1)
            assert connection.via == QUIC4
            assert network.in_flight == 2
            ready_s = trio.current_time()
        assert network.in_flight == 0
        assert trio.current_time() - ready_s == pytest.approx(3.0)

    virtual(body)


def test_no_more_than_a_number_is_in_flight_and_all_are_tried() -> None:
    async def body() -> None:
        addrs = [f"/ip4/192.0.2.{number}/tcp/4001" for number in range(1, 31)]
        network, counters = Network({addrs[-1]: 0.1}), Counters()
        connection, took_s = await dialled(network, addrs, counters)
        assert connection.via == addrs[-1]
        assert took_s == pytest.approx(29 * STAGGER_S + 0.1)
        assert network.in_flight_most <= ATTEMPTS_IN_FLIGHT_MAX + 1  # one of them ends at that moment
        assert counters["dial_attempt_given_up"] == 30 - ATTEMPTS_IN_FLIGHT_MAX

    virtual(body)


def test_an_address_that_comes_later_takes_its_turn_by_its_kind() -> None:
    async def body() -> None:
        network = Network({})
        async with trio.open_nursery() as nursery:
            dialer = Dialer[FakeConnection](
                nursery, OWN, lambda _: None, lambda _: [], network.connect, Limits(), Counters()
            )
            more = [f"/ip4/192.0.2.{number}/tcp/4001" for number in range(1, 5)]

            async def dial(addrs: Sequence[str]) -> None:
                with pytest.raises(PeerNotFoundError):
                    await dialer.dial(PEER, addrs, 5.0)

            nursery.start_soon(dial, more)
            await trio.sleep(STAGGER_S / 2)
            nursery.start_soon(dial, [QUIC4, TCP6])
        assert sorted(network.begun_s, key=lambda text: network.begun_s[text]) == [
            more[0],
            TCP6,
            more[1],
            QUIC4,
            *more[2:],
        ]

    virtual(body)


@pytest.mark.parametrize("news", ["address", "connection"])
def test_a_dial_that_hangs_ends_with_a_new_address_or_the_peer_s_own_connection(news: str) -> None:
    async def body() -> None:
        network, known, live = Network({TCP6: 0.0}), list[str](), dict[PeerId, FakeConnection]()
        async with trio.open_nursery() as nursery:
            dialer = Dialer[FakeConnection](
                nursery, OWN, live.get, lambda _: known, network.connect, Limits(), Counters()
            )
            nursery.start_soon(dialer.dial, PEER, [QUIC4], 10.0)
            await trio.sleep(1.0)
            if news == "address":
                known.append(TCP6)
                dialer.hint(PEER)
            else:
                live[PEER] = FakeConnection(TCP6)
                dialer.connected(PEER)
        assert trio.current_time() < 2.0

    virtual(body)


@pytest.mark.parametrize(("healed", "within_s"), [(TCP6, 2.0), (QUIC4, 7.0)], ids=["failed", "silent"])
def test_callers_that_follow_each_other_have_each_address_tried_again(healed: str, within_s: float) -> None:
    async def body() -> None:
        network = Network({TCP6: (0.0, OSError("refused"))})
        async with trio.open_nursery() as nursery:
            dialer = Dialer[FakeConnection](
                nursery, OWN, lambda _: None, lambda _: [TCP6, QUIC4], network.connect, Limits(), Counters()
            )
            while not network.made:
                nursery.start_soon(dialer.dial, PEER, (), 10.0)
                await trio.sleep(0.5)
                network.answers[healed] = 0.0
        assert trio.current_time() <= within_s

    virtual(body)
