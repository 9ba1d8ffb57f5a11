"""MQTT brokers on loopback: daemons of one realm, or bridged Mosquittos."""

from contextlib import AsyncExitStack
from typing import NamedTuple

from bench.apps.servers import DAEMON_OPTIONS
from bench.harness import servers
from bench.harness.processes import WorkerError
from bench.messaging.daemon import ready_daemon
from dep2p import Realm
from dep2p.client import Client


class RunningBroker(NamedTuple):
    """A broker's process and its MQTT port."""

    pid: int
    port: int
    data_dir: str = ""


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
    """Start Mosquittos, each with a bridge to the one before. Raises WorkerError."""
    brokers, bridge = list[RunningBroker](), ""
    for _ in range(count):
        try:
            server = servers.mosquitto(bridge)
        except servers.NotInstalledError as error:
            raise WorkerError(str(error)) from None
        stack.callback(server.remove)
        server.start()
        bridge = f"connection site\naddress 127.0.0.1:{server.port}\nnotifications false\ntopic # both 1\n"
        brokers.append(RunningBroker(server.pid, server.port))
    return brokers
