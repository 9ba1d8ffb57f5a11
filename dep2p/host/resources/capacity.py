"""How many connections, reservations and circuits a host grants, and how many of them to strangers.

The default limits suit a hub with thousands of members, so most of their slots are reserved for members.
"""

from contextlib import suppress
from typing import Final

from dep2p.base.limits import Limits
from dep2p.base.system.process import descriptors_max, raise_descriptors_max
lazy from dep2p.protocols.relay.bounds import CircuitBounds, ReservationBounds, unproven_places

_DEFAULT: Final = Limits()
_SHARED_CONNECTIONS: Final = 512
_SHARED_RELAY_SLOTS: Final = 256
_SPARE_DESCRIPTORS: Final = 512
"""Descriptors that connections leave for handshakes, stores and the application."""
_SPARE_STREAMS: Final = 64
"""Streams of a member's connection that its circuits leave for other protocols."""


def _shared(limit: int, default: int, shared_by_default: int) -> int:
    """The slots that are not reserved for a hub's members. A limit below the default reserves none."""
    return limit if limit < default else limit - default + shared_by_default


def inbound_share(connections: int) -> int:
    """Return how many of these connections may be inbound: one in eight is left for this host's own dials."""
    return connections - connections // 8


def unproven_connections_max(limits: Limits) -> int:
    """Return the most connections of strangers, those that this host has dialed included."""
    return _shared(limits.connections_max, _DEFAULT.connections_max, _SHARED_CONNECTIONS)


def connections_max(limits: Limits, connections: int) -> int:
    """Return the most connections for which the process has descriptors, raising its soft limit once that is needed."""
    if connections < inbound_share(_SHARED_CONNECTIONS):
        return limits.connections_max
    with suppress(OSError, ValueError):
        raise_descriptors_max(limits.connections_max + _SPARE_DESCRIPTORS)
    soft = descriptors_max("soft")
    if soft is None:
        return limits.connections_max
    return min(limits.connections_max, max(unproven_connections_max(limits), soft - _SPARE_DESCRIPTORS))


def reservation_bounds(limits: Limits) -> "ReservationBounds":
    """Return the bounds of a relay's reservations. All members may be behind the NAT of one carrier."""
    total = limits.relay_reservations_max
    shared = _shared(total, _DEFAULT.relay_reservations_max, _SHARED_RELAY_SLOTS)
    per_block = max(ReservationBounds().members_per_block_max, total - total // 8)
    return ReservationBounds(total_max=total, unproven_max=unproven_places(shared), members_per_block_max=per_block)


def circuit_bounds(limits: Limits) -> "CircuitBounds":
    """Return the bounds of a relay's circuits. One member may command a whole fleet, or be called by it.

    The default limits of bytes and time are for strangers. Each applies to members too once the operator changes it.
    """
    total = limits.relay_circuits_max
    streams = limits.streams_per_connection_max - _SPARE_STREAMS
    per_member = max(CircuitBounds().per_member_max, min(total // 2, streams))
    return CircuitBounds(
        total_max=total,
        unproven_max=unproven_places(_shared(total, _DEFAULT.relay_circuits_max, _SHARED_RELAY_SLOTS)),
        per_member_max=per_member,
        per_target_max=per_member,
        carried_bytes_max=limits.relay_circuit_bytes_max,
        lasts_s=limits.relay_circuit_age_max_s,
        member_asks_factor=16,
        limits_member_bytes=limits.relay_circuit_bytes_max != _DEFAULT.relay_circuit_bytes_max,
        limits_member_time=limits.relay_circuit_age_max_s != _DEFAULT.relay_circuit_age_max_s,
    )
