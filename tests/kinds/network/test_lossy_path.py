"""Two nodes on a lossy path move from TCP to QUIC and back while they talk. As a module, this file is such a node."""

import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from random import randbytes
from unittest.mock import patch

import pytest
import trio

from bench.network.daemons import WAIT_S
from bench.network.lab import Lab
from bench.reach.members import all_answer, found_realm, open_members
from bench.sides.node import dial, realm_of
from dep2p import Node, Notification, Request
from dep2p.errors import PeerNotFoundError
from dep2p.host.connections import lossy_paths
from dep2p.types import PeerId

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


@pytest.mark.long
def test_notifies_and_requests_outlast_the_moves_to_quic_and_back(lab: Lab) -> None:
    switch = lab.switch("s")
    a, b = lab.host("a", ["192.0.2.1/24"], switch), lab.host("b", ["192.0.2.2/24"], switch)
    a.weather.delay_s, a.weather.loss = 0.02, 0.03
    command = (sys.executable, "-m", "tests.kinds.network.test_lossy_path")
    root = Path(__file__).parents[3]
    with subprocess.Popen(b.command(*command, "192.0.2.2"), stdout=subprocess.PIPE, text=True, cwd=root) as serving:
        try:
            assert serving.stdout is not None
            asking = a.command(*command, "192.0.2.1", serving.stdout.readline().strip())
            done = subprocess.run(asking, capture_output=True, text=True, cwd=root, timeout=280, check=False)
        finally:
            serving.kill()
    assert done.returncode == 0, done.stderr


@pytest.mark.long
async def test_two_homes_with_default_settings_punch_a_hole_for_quic(lab: Lab) -> None:
    async with open_members(["none", "strict", "strict"], "tcp") as (_, members):
        await found_realm(members)
        _, ann, bob = members
        with trio.fail_after(WAIT_S):
            while not await ann.is_direct(bob):  # noqa: ASYNC110 - it is another process
                await trio.sleep(0.1)
        ann.site.uplink.weather.loss = 0.03

        async def speaks_quic() -> bool:
            peers = await ann.client.peers()
            return any("quic" in one.addr for each in peers if each.peer == bob.peer for one in each.connections)

        with trio.fail_after(2 * WAIT_S):
            while not await speaks_quic():
                async with trio.open_nursery() as nursery:
                    for _ in range(16):
                        nursery.start_soon(ann.client.request, bob.peer, "hello", randbytes(4_000))
                        nursery.start_soon(bob.client.request, ann.peer, "hello", randbytes(4_000))
        await all_answer(members)


async def serve(node: Node) -> None:
    sending, taken = trio.open_memory_channel[bytes](8)

    async def note(notification: Notification) -> None:
        await sending.send(notification.body)

    async def give_back(_request: Request) -> bytes:
        return b"".join([await taken.receive() for _ in range(8)])

    node.on_notify("note")(note)
    node.on_request("give_back")(give_back)
    print(node.listen_addrs()[0], flush=True)
    await trio.sleep_forever()


async def ask(node: Node, address: str) -> None:
    peer: PeerId | None = None
    while peer is None:
        with suppress(PeerNotFoundError):  # a few lost segments in a row outlast the time of a handshake
            peer = await dial(node, address)
    least = {"mux_datagrams_copied": 20, "lossy_path_moved": 2, "lossy_path_moved_back": 2}
    while any(node.host.counters().get(name, 0) < count for name, count in least.items()):
        bodies = [randbytes(900) for _ in range(8)]
        for body in bodies:
            await node.notify(peer, "note", body)
        assert await node.request(peer, "give_back", b"") == b"".join(bodies)


async def main(ip: str, address: str = "") -> None:
    with patch.object(lossy_paths, "AGAIN_S", 2.0):
        async with Node.open(realm_of("ab" * 32), listen=[f"/ip4/{ip}/tcp/4001"]) as node:
            await (ask(node, address) if address else serve(node))


if __name__ == "__main__":
    trio.run(lambda: main(*sys.argv[1:]))
