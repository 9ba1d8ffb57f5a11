"""A daemon frees a connection when it ends, also one that has reached the collector's oldest generation."""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import trio

from dep2p import Node, Realm
from dep2p.client import Client
from dep2p.errors import NoHandlerError
from tests.daemon.mqtt.world import PERSISTENT, RawClient, connect_packet
from tests.daemon.nsq.world import NsqClient

pytestmark = pytest.mark.real
ROOT = Path(__file__).parents[2]
FEW = 10


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


class CountingDaemon:
    def __init__(self, folder):
        self.folder, self.realm = folder, Realm.generate("site")
        self.data_dir, self.mqtt_port, self.nsq_port = folder / "node", free_port(), free_port()
        (folder / "minutes").touch()
        command = [sys.executable, "-m", "tests.daemon.counting_daemon", folder, "--data-dir", self.data_dir]
        command += ["--listen", "/ip4/127.0.0.1/tcp/0", "--set=node.port_mapping=off"]
        command += [f"--set=mqtt.listen=127.0.0.1:{self.mqtt_port}", f"--set=nsq.listen=127.0.0.1:{self.nsq_port}"]
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("DEP2P_", "NOTIFY_"))}
        with (folder / "log").open("w") as log:
            self.process = subprocess.Popen(command, cwd=ROOT, env=environment, stderr=log)

    async def until(self, is_true):
        while not is_true():
            assert self.process.poll() is None, (self.folder / "log").read_text()
            await trio.sleep(0.02)

    async def join(self):
        await self.until(lambda: " ready" in (self.folder / "log").read_text())
        async with Client.open(data_dir=self.data_dir) as client:
            await client.join_realm(self.realm)
            await client.queues.of("site").create("tasks")
            status = await client.status()
        self.peer_id, self.addr = status.peer_id, status.listen[0]

    async def pass_a_minute(self):
        """Wait until all that lives now is in the oldest generation."""
        minutes = self.folder / "minutes"
        before = minutes.stat().st_size
        await self.until(lambda: minutes.stat().st_size > before)

    async def objects(self):
        """Return the dead objects that it keeps, and its live ones, by type."""
        (counted := self.folder / "objects").unlink(missing_ok=True)
        await self.pass_a_minute()
        self.process.send_signal(signal.SIGUSR2)
        await self.until(counted.exists)
        return map(Counter, json.loads(counted.read_text()))


@pytest.fixture(scope="module")
def daemon():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder:
        started = CountingDaemon(Path(folder))
        try:
            trio.run(started.join)
            yield started
        finally:
            started.process.kill()
            started.process.wait()


# Each kind does some usual work, and ends by turns politely and abruptly.


@asynccontextmanager
async def mqtt(daemon, number):
    async with await trio.open_tcp_stream("127.0.0.1", daemon.mqtt_port) as stream:
        client = RawClient(stream, 5)
        await client.send(connect_packet(f"device-{number}", will=("gone", b""), **(PERSISTENT if number % 3 else {})))
        assert await client.read(2, wait_s=60)
        assert await client.subscribe(f"to/{number}", 1) == 1
        await client.send(client.publish_packet(f"to/{number}", b"reading", 1))
        assert await client.read(4, wait_s=60)
        yield
        if number % 2:
            await client.send(b"\xe0\0")


@asynccontextmanager
async def nsq(daemon, number):
    async with await trio.open_tcp_stream("127.0.0.1", daemon.nsq_port) as stream:
        client = NsqClient(stream)
        await stream.send_all(b"  V2")
        await client.identify(heartbeat_interval=60_000)
        assert await client.ask("PUB jobs", b"job") == "OK"
        await client.subscribe("jobs", "workers")
        await client.finish(await client.message())
        await client.send("RDY 0")
        yield
        if number % 2:
            await client.send("CLS")


@asynccontextmanager
async def http(daemon, number):
    async with await trio.open_unix_socket(daemon.data_dir / "control.sock") as stream:
        path = "/v1/topics/news/messages" if number % 2 else "/v1/status"
        await stream.send_all(f"GET {path} HTTP/1.1\r\nHost: dep2p\r\n\r\n".encode())
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
        yield


@asynccontextmanager
async def programs(daemon, number):
    name = f"program-{number}"
    async with (
        Client.open(data_dir=daemon.data_dir) as client,
        client.subscribe(name) as messages,
        client.reply(name),
        client.listen(name),
        client.accept(name),
        client.events(),
        client.watch_members(),
        client.queues.of("site").queue("tasks").consume("workers"),
    ):
        await client.publish(name, b"reading")
        await anext(messages)
        yield


@asynccontextmanager
async def peers(daemon, number):
    node = daemon.members[number]
    await node.connect(daemon.addr)
    with pytest.raises(NoHandlerError):
        await node.request(daemon.peer_id, "nothing", b"")
    await (await node.send(daemon.peer_id, "reading", b"1", reliable=True)).wait()
    tasks = node.queues.at(daemon.peer_id).queue("tasks")
    async with tasks.consume("workers"):
        await tasks.info()
    yield
    assert await node.host.disconnect(daemon.peer_id)


@asynccontextmanager
async def prepared(daemon, kind):
    """Start what outlives the connections. The same members come again, since a daemon remembers each new one."""
    async with AsyncExitStack() as stack:
        if kind is peers:
            client = await stack.enter_async_context(Client.open(data_dir=daemon.data_dir))

            @client.on_notify("reading")
            async def take(_reading):
                pass

            opening = (Node.open(daemon.realm, listen=(), outbox="memory") for _ in range(FEW))
            daemon.members = [await stack.enter_async_context(each) for each in opening]
        yield


async def come_and_go(daemon, kind, count):
    """Open connections, keep them for a minute of the collector, and end them."""
    may_end = trio.Event()

    async def connect(number, task_status):
        async with kind(daemon, number):
            task_status.started()
            await may_end.wait()

    async with trio.open_nursery() as connected:
        async with trio.open_nursery() as connecting:
            for number in range(count):
                connecting.start_soon(connected.start, connect, number)
        await daemon.pass_a_minute()
        may_end.set()


KINDS = [mqtt, nsq, http, programs, peers]


@pytest.mark.parametrize("kind", KINDS)
async def test_an_ended_connection_leaves_nothing_for_the_collector(daemon, kind):
    async with prepared(daemon, kind):
        await come_and_go(daemon, kind, 2)
        before, _live = await daemon.objects()
        await come_and_go(daemon, kind, FEW)
        after, _live = await daemon.objects()
    assert (after - before).total() < FEW, after - before


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("kind", KINDS)
async def test_dead_objects_do_not_grow_while_2000_connections_come_and_go(daemon, kind):
    at_once, halves = FEW if kind is peers else 50, []
    async with prepared(daemon, kind):
        for _ in range(2):
            for _ in range(1_000 // at_once):
                await come_and_go(daemon, kind, at_once)
            halves.append(tuple(await daemon.objects()))
    (dead_before, live_before), (dead, live) = halves
    print(f"{kind.__name__}: dead {dead_before.total()}, {dead.total()}; live {live_before.total()}, {live.total()}")
    print("more live objects:", (live - live_before).most_common(5))
    assert (dead - dead_before).total() < 100, dead - dead_before
