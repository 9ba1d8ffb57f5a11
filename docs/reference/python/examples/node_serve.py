"""Run a service until SIGTERM or Ctrl-C.

Shows: Node.serve
"""

import signal

import trio

from dep2p import Request
from dep2p.testing import open_nodes


async def main() -> None:
    async with open_nodes(2) as (service, caller), trio.open_nursery() as nursery:

        @service.on_request("charge")
        async def charge(request: Request) -> bytes:
            await trio.sleep(0.1)
            signal.raise_signal(signal.SIGTERM)  # a deployment, in the middle of a request
            await trio.sleep(0.1)
            return b"charged " + request.body

        nursery.start_soon(service.serve)
        print(await caller.request(service.peer_id, "charge", b"5"))  # b'charged 5'


trio.run(main)
