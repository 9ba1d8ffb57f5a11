"""Checks the addresses of an invite."""

import logging
from collections.abc import Iterable

from dep2p.errors import GovernanceError
from dep2p.protocols.addresses.dialable import AddressScope, widest_scope
from dep2p.protocols.realm.member_record import fitting_addrs

_logger = logging.getLogger("dep2p.realm")


def check_invitable(addrs: Iterable[str]) -> None:
    """Raises ``ValueError`` for an address with which nobody could join."""
    for addr in addrs:
        if not fitting_addrs([addr]) or "/p2p/" not in addr:
            raise ValueError(f"{addr[:200]!r} is not a full address like /ip4/192.0.2.1/tcp/4001/p2p/12D3…")
        from dep2p.host.addresses import announceable  # loads multiaddr

        if announceable(addr).peer is None:
            raise ValueError(f"{addr!r} has no peer id: end it with /p2p/PEER")


def check_unlimited(*, has_ledger: bool, is_asked_for: bool) -> None:
    """Raise GovernanceError unless an invite without limits would work, and the caller has asked for one."""
    if has_ledger:
        raise GovernanceError(
            "the secret alone no longer admits a node to this realm: create an invite with `governance().invite()`"
        )
    if not is_asked_for:
        raise GovernanceError(
            "this invite would admit any number of admins for ever: `governance().invite()` creates one with limits, "
            "and shared_secret=True one without"
        )


def warn_if_only_loopback(realm_name: str, addrs: Iterable[str]) -> None:
    """Log that an invite with these addresses works on no other machine, if that is so."""
    if widest_scope(addrs) is AddressScope.LOOPBACK:
        _logger.warning(
            "realm %r: the invite has only loopback addresses, so no other machine can join with it: connect this "
            "machine to a network, set listen to an address such as /ip4/0.0.0.0/tcp/4001 if it is on loopback, "
            "or give the invite's addresses",
            realm_name,
        )
