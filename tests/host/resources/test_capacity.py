"""The default limits hold a fleet behind one NAT, and give strangers a small share."""

import pytest

from dep2p.base.limits import Limits
from dep2p.host.resources import capacity
from dep2p.host.resources.host_scopes import Ledger
from dep2p.protocols.relay.bounds import RelayRequester
from dep2p.protocols.relay.circuits import Circuit, Circuits
from dep2p.protocols.relay.reservations import ReservationGranted, Reservations

BLOCK = "192.0.2.0/24"


def test_thousands_of_members_reserve_from_one_block_at_once():
    reservations = Reservations(capacity.reservation_bounds(Limits()), lambda _peer: True)
    for number in range(3_584):
        assert reservations.ask(RelayRequester(f"d{number}", BLOCK, True), 0.0) == ReservationGranted()
    assert reservations.ask(RelayRequester("one more", BLOCK, True), 0.0) == "reservations_max"


def test_one_member_dials_hundreds_of_devices_at_once():
    circuits, ledger, ended = Circuits(capacity.circuit_bounds(Limits())), Ledger(Limits()), []
    laptop = RelayRequester("laptop", BLOCK, True)
    for number in range(960):
        assert circuits.may_ask(laptop, 0.0) and circuits.add(Circuit(laptop, f"d{number}")) == []
        ledger.open_circuit(ended.append, is_proven=True)
    assert not ended


def test_strangers_get_none_of_the_slots_for_a_fleet():
    assert capacity.unproven_connections_max(Limits()) == 512
    assert capacity.unproven_connections_max(Limits(connections_max=2_000)) == 2_000
    assert capacity.reservation_bounds(Limits()).unproven_max == capacity.circuit_bounds(Limits()).unproven_max == 192


@pytest.mark.parametrize(("hard", "connections"), [(1_024, 512), (4_096, 3_584), (65_536, 4_096)])
def test_connections_leave_descriptors_for_the_application(monkeypatch, hard, connections):
    soft = [1_024]
    monkeypatch.setattr(capacity, "raise_descriptors_max", lambda wanted: soft.append(min(hard, wanted)))
    monkeypatch.setattr(capacity, "descriptors_max", lambda _which: soft[-1])
    capacity.connections_max(Limits(), 10)
    assert soft == [1_024]
    assert capacity.connections_max(Limits(), 448) == connections
