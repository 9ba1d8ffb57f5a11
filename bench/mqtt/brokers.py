"""MQTT brokers on loopback: daemons of one realm, or bridged Mosquittos."""

import re
import subprocess
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final, NamedTuple

from bench.apps.servers import DAEMON_OPTIONS
from bench.harness import servers
from bench.harness.processes import WorkerError
from bench.messaging.daemon import ready_daemon
from dep2p import Realm
from dep2p.client import Client

_SEGMENT_HEADER_BYTES: Final = 52


class RunningBroker(NamedTuple):
    """A broker's process and its MQTT port."""

    pid: int
    port: int
    data_dir: str = ""

    def uplink_bytes(self) -> int:
        """Return the IP bytes of its open TCP connections to other brokers, in both directions. Needs ss."""
        listing = subprocess.check_output(["ss", "-HOtinp", f"sport != :{self.port}"], text=True)
        own = "".join(line + " " for line in listing.splitlines() if f"pid={self.pid}," in line)
        segments = sum(map(int, re.findall(r" segs_(?:in|out):(\d+)", own)))
        return sum(map(int, re.findall(r" bytes_(?:sent|received):(\d+)", own))) + _SEGMENT_HEADER_BYTES * segments


async def daemons(stack: AsyncExitStack, count: int) -> list[RunningBroker]:
    """Start members of a new realm. Raises WorkerError."""
    realm, brokers, known = Realm.generate("bench"), list[RunningBroker](), list[str]()
    for _ in range(count):
        port = servers.free_port()
        options = (*DAEMON_OPTIONS, *known, f"--set=mqtt.listen=127.0.0.1:{port}")
        pid, place = await stack.enter_async_context(ready_daemon(realm, *options))
        async with Client.open(data_dir=place) as client:
            known += ["--bootstrap", (await client.listen_addrs())[0]]
        brokers.append(RunningBroker(pid, port, place))
    return brokers


def mosquittos(stack: AsyncExitStack, count: int) -> list[RunningBroker]:
    """Start Mosquittos, each with a bridge over TLS to the one before. Raises WorkerError."""
    brokers, bridge = list[RunningBroker](), ""
    servers.create_certificate(folder := Path(stack.enter_context(tempfile.TemporaryDirectory())))
    for _ in range(count):
        port = servers.free_port()
        listener = f"user root\nlistener {port} 127.0.0.1\ncertfile {folder}/cert\nkeyfile {folder}/key\n"
        try:
            server = servers.mosquitto(listener + bridge)
        except servers.NotInstalledError as error:
            raise WorkerError(str(error)) from None
        stack.callback(server.remove)
        server.start()
        bridge = f"connection site\naddress 127.0.0.1:{port}\nnotifications false\ntopic # both 1\n"
        bridge += f"bridge_cafile {folder}/cert\nbridge_insecure true\n"  # it does not name the address
        brokers.append(RunningBroker(server.pid, server.port))
    return brokers
