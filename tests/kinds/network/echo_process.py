"""Run by tests on a machine of the laboratory: dials a peer and has 100,000 bytes echoed, again over a new connection
when the first one ends. Prints how many connections it took.

Argument: the peer's address with its id.
"""

import sys
from contextlib import suppress

import trio

from dep2p.base.limits import Limits
from dep2p.errors import Dep2pError
from dep2p.host.interface import ByteStream
from dep2p.host.libp2p_import import import_libp2p
from dep2p.identity import Identity
from dep2p.types import PeerId

import_libp2p()  # as a node does: a plain import needs libraries that an installation lacks
from dep2p.host.host import HostOptions, LibP2PHost  # noqa: E402

DATA = bytes(100_000)


async def echoed(stream: ByteStream) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.write, DATA)
        received = 0
        while received < len(DATA):
            data = await stream.read()
            if not data:
                raise EOFError("the stream ended")
            received += len(data)


async def main() -> None:
    address, _, peer = sys.argv[1].rpartition("/p2p/")
    limits = Limits(liveness_interval_s=0.5, liveness_timeout_s=2.0)  # so that this side notices first
    async with LibP2PHost.open(Identity.generate(), listen=[], options=HostOptions(limits=limits)) as host:
        for number in (1, 2):
            connection = await host.dial(PeerId(peer), [address])
            with suppress(Dep2pError, EOFError, BaseExceptionGroup):
                await echoed(await connection.open_stream("/echo/1"))
                print(number)
                return


trio.run(main)
