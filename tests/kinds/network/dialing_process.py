"""Run by tests on a machine of the laboratory: dials one peer at addresses, and prints where it was reached.

Arguments: the peer's id, then the addresses.
"""

import sys

import trio

from dep2p.host.libp2p_import import import_libp2p
from dep2p.identity import Identity
from dep2p.types import PeerId

import_libp2p()  # as a node does: a plain import needs libraries that an installation lacks
from dep2p.host.host import LibP2PHost  # noqa: E402


async def main() -> None:
    async with LibP2PHost.open(Identity.generate(), listen=[]) as host:
        connection = await host.dial(PeerId(sys.argv[1]), sys.argv[2:], timeout_s=30.0)
        print(connection.remote_addr)


trio.run(main)
