"""Two nodes on a lossy path move from TCP to QUIC while they talk. Run as a module, this file is such a node."""

import subprocess
import sys
from pathlib import Path
from random import randbytes

import pytest
import trio

from bench.network.lab import Lab
from bench.sides.node import dial, realm_of
from dep2p import Node, Notification, Request

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("network-lab"), pytest.mark.timeout(120)]


def test_notifies_and_requests_outlast_the_move_to_quic(lab: Lab) -> None:
    switch = lab.switch("s")
    a, b = lab.host("a", ["192.0.2.1/24"], switch), lab.host("b", ["192.0.2.2/24"], switch)
    a.weather.delay_s, a.weather.loss = 0.02, 0.03
    command = (sys.executable, "-m", "tests.network.test_lossy_path")
    root = Path(__file__).parents[2]
    with subprocess.Popen(b.command(*command, "192.0.2.2"), stdout=subprocess.PIPE, text=True, cwd=root) as serving:
        try:
            assert serving.stdout is not None
            asking = a.command(*command, "192.0.2.1", serving.stdout.readline().strip())
            done = subprocess.run(asking, capture_output=True, text=True, cwd=root, timeout=100, check=False)
        finally:
            serving.kill()
    assert done.returncode == 0, done.stderr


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
    peer = await dial(node, address)
    while node.host.counters().get("mux_datagrams_copied", 0) < 20:
        bodies = [randbytes(900) for _ in range(8)]
        for body in bodies:
            await node.notify(peer, "note", body)
        assert await node.request(peer, "give_back", b"") == b"".join(bodies)
    assert node.host.counters()["lossy_path_moved"] == 1


async def main(ip: str, address: str = "") -> None:
    async with Node.open(realm_of("ab" * 32), listen=[f"/ip4/{ip}/tcp/4001", f"/ip4/{ip}/udp/4001/quic-v1"]) as node:
        await (ask(node, address) if address else serve(node))


if __name__ == "__main__":
    trio.run(lambda: main(*sys.argv[1:]))
