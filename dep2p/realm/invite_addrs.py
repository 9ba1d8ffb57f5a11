"""Checks the addresses that a user gives for an invite."""

from collections.abc import Iterable

from dep2p.protocols.realm.member_record import fitting_addrs


def check_invitable(addrs: Iterable[str]) -> None:
    """Raises ``ValueError`` for an address with which nobody could join."""
    for addr in addrs:
        if not fitting_addrs([addr]) or "/p2p/" not in addr:
            raise ValueError(f"{addr[:200]!r} is not a full address like /ip4/192.0.2.1/tcp/4001/p2p/12D3…")
        from dep2p.host.addresses import announceable  # loads multiaddr

        if announceable(addr).peer is None:
            raise ValueError(f"{addr!r} has no peer id: end it with /p2p/PEER")
