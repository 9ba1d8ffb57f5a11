"""Punches leave in turn from the listening port and from a spare one."""

import pytest

from dep2p.protocols.hole_punching.ports import ROUTER_MEMORY_S, PortTurns, kept_port, with_port
from dep2p.protocols.hole_punching.schedule import WORKING_WAIT_S
from dep2p.types import PeerId

ANN, BOB = PeerId("ann"), PeerId("bob")


def test_the_ports_take_turns_for_each_peer():
    turns = PortTurns()
    assert [turns.takes_spare(ANN, 5.0 * number) for number in range(5)] == [False, True, False, True, False]
    assert not turns.takes_spare(BOB, 25.0)


def test_a_pair_with_work_begins_each_late_round_at_a_port_that_the_routers_have_forgotten():
    turns = PortTurns()
    assert not turns.takes_spare(ANN, 0.0)
    assert WORKING_WAIT_S > ROUTER_MEMORY_S and not turns.takes_spare(ANN, WORKING_WAIT_S)


@pytest.mark.parametrize(
    ("addr", "is_kept"),
    [
        ("/ip4/203.0.113.11/tcp/4001", True),
        ("/ip6/2001:db8::1/tcp/4001", True),
        ("/ip4/203.0.113.11/tcp/20417", False),
        ("/ip4/203.0.113.11/udp/4001/quic-v1", False),
        ("/ip4/203.0.113.11/tcp/4001/ws", False),
    ],
)
def test_only_a_tcp_port_that_the_router_has_kept_can_be_replaced(addr, is_kept):
    assert kept_port(addr, [4001]) is is_kept
    if is_kept:
        assert with_port(addr, 7) == addr.replace("4001", "7")
