"""Runs a client's own suite with dep2p's NSQ server in the place of nsqd: ``python -m … DIRECTORY COMMAND…``.

The suites start a new nsqd for each test. Here that is a new server with an empty store in this process, since the
start of a whole daemon would take longer than most of their tests.
"""

import os
import re
import sys
import tempfile
from functools import partial
from pathlib import Path

import trio

from dep2p.config.nsq import NsqConfig
from dep2p.daemon.nsq.listeners import listener_tls, open_listeners
from tests.daemon.nsq.world import nsq_world

_PROTOCOLS = {"listen": "TCP", "http": "HTTP", "https": "HTTPS"}


async def serve_one(data_dir: Path, process: trio.SocketStream) -> None:
    line = b""
    while not line.endswith(b"\n") and (data := await process.receive_some()):
        line += data
    flags = dict(re.findall(r"(?:^| )--?([a-z-]+-address)[ =](\S+)", line.decode()))
    config = NsqConfig(
        listen=flags.get("tcp-address", "127.0.0.1:4150"),
        http=flags.get("http-address", "127.0.0.1:4151"),
        https=flags.get("https-address", ""),
        lookupd=tuple(flags.get("lookupd-tcp-address", "").split()),
    )
    async with nsq_world(config=config) as world, trio.open_nursery() as nursery:
        server = world.server
        server.listeners = open_listeners(config)
        server.tls = server.https_tls = listener_tls(config, data_dir, asks_certificate=False)
        await nursery.start(server.run)
        lines = [f"{_PROTOCOLS[kind]}: listening on {each.address}\n" for kind, each in server.listeners.items()]
        try:
            await process.send_all("".join(lines).encode())
            await process.receive_some()
        except trio.BrokenResourceError:
            pass  # the suite has killed its nsqd
        nursery.cancel_scope.cancel()


async def main(data_dir: Path, directory: str, command: list[str]) -> int:
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    environment = os.environ | {
        "PATH": f"{Path(__file__).parent / 'nsq' / 'bin'}:{os.environ['PATH']}",
        "NSQ_STAND_IN_PORT": str(listeners[0].socket.getsockname()[1]),
    }
    status = 1
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, partial(serve_one, data_dir), listeners)
        status = (await trio.run_process(command, cwd=directory, env=environment, check=False)).returncode
        nursery.cancel_scope.cancel()
    return status


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        sys.exit(trio.run(main, Path(made), sys.argv[1], sys.argv[2:]))
