"""Resolves ``/dnsaddr/NAME``: the TXT records of ``_dnsaddr.NAME`` list multiaddrs, which may be further such names.

https://github.com/multiformats/multiaddr/blob/master/protocols/DNSADDR.md
"""

from collections.abc import Awaitable, Callable
from typing import Final

lazy from dns.resolver import Resolver

from dep2p.base.concurrency.imports import import_in_thread
from dep2p.base.seams import threads
from dep2p.host.addresses import Address, expect_peer
from dep2p.host.connections.upgrade import UpgradeError
from dep2p.types import PeerId

LOOKUPS_MAX: Final = 8
"""Names that are looked up for one address, nested ones included."""
_RECORDS_MAX: Final = 256
_LOOKUP_S: Final = 5.0
_PREFIX: Final = "dnsaddr="

LookUpTxt = Callable[[str], Awaitable[list[str]]]
"""Returns the TXT records of a name. Raises UpgradeError."""


def system_resolver() -> "Resolver":
    """Return a resolver with the system's current settings, which change when a laptop moves."""
    return Resolver()


async def look_up_txt(name: str) -> list[str]:
    """Return the TXT records of a name. Raises UpgradeError."""
    await import_in_thread("dns.resolver")
    from dns.exception import DNSException
    from dns.resolver import NXDOMAIN, NoAnswer

    def look_up() -> list[str]:
        try:
            answer = system_resolver().resolve(name, "TXT", lifetime=_LOOKUP_S, search=False)
        except NXDOMAIN, NoAnswer:
            raise UpgradeError(f"{name} has no TXT records") from None
        except DNSException as error:
            raise UpgradeError(f"cannot look up the TXT records of {name}: {str(error)[:200]}") from None
        return [b"".join(record.strings).decode(errors="replace") for record in answer]

    return await threads.run_sync(look_up, abandon_on_cancel=True)


async def resolve_dnsaddr(address: Address, peer: PeerId, look_up: LookUpTxt = look_up_txt) -> list[Address]:
    """Return the addresses of ``peer`` that a name lists. Raises UpgradeError when there are none.

    Records of other peers and of unsupported transports are skipped.
    """
    names = [address.ascii_host]
    found: dict[str, Address] = {}
    failure: UpgradeError | None = None
    for name in names:  # grows with the nested names
        try:
            records = await look_up(f"_dnsaddr.{name}")
        except UpgradeError as error:
            failure = error
            continue
        for text in [record for record in records if record.startswith(_PREFIX)][:_RECORDS_MAX]:
            try:
                listed = expect_peer(text.removeprefix(_PREFIX).strip(), peer)
            except ValueError:
                continue
            if listed.transport != "dnsaddr":
                found[listed.text] = listed
            elif listed.ascii_host not in names and len(names) < LOOKUPS_MAX:
                names.append(listed.ascii_host)
    if not found:
        raise failure or UpgradeError(f"the TXT records of _dnsaddr.{names[0]} list no usable address of this peer")
    return list(found.values())
