"""What a device on a metered, thin link pays, beside an MQTT client over TLS. Needs root, ip, nft and tc.

Each machine is a thread in a network namespace, and the kernel counts the device's IP bytes. The reader is the leaf's
hub, as a broker is for MQTT. In the rows ``…/beyond-hub`` it is another server.
"""

import os
import re
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

import trio
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from bench.devices.network import SERVER_IPS, CarrierNetwork
from bench.harness import servers
from bench.harness.compare import FULL, QUICK, Run
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.network.lab import Host, Lab, run_in, why_not
from dep2p import Identity, InviteTerms, MessageStream, Node, Realm
from dep2p.errors import Dep2pError
from dep2p.protocols.realm.hub_choice import HubChoice
from dep2p.testing import MemoryNetwork
from dep2p.testing.proxy import FaultProxy

_TOPIC: Final = "sensors.d1.temp"
_READING: Final = b'{"celsius":21.53,"battery":87}'
_PEER: Final = "MQTT over TLS"
_RTT_S: Final = 0.6
_WAKES: Final = 3


@dataclass(frozen=True, slots=True)
class ThinPlan:
    """How many readings and alarms are sent, and the pauses."""

    readings: int = 3
    interval_s: float = 60.0
    settle_s: float = 45.0
    alarms: int = 9


@dataclass(slots=True)
class _Costs:
    reading: list[Sample] = field(default_factory=list[Sample])
    wake: list[Sample] = field(default_factory=list[Sample])


async def thin(run: Run) -> list[Result]:
    """Measure the bytes of a reading and of waking, and the delay of an alarm. Raises WorkerError without a lab."""
    if (reason := why_not()) is not None:
        raise WorkerError(f"there is no network laboratory here: {reason}")
    plan = {FULL: ThinPlan(readings=12, alarms=25), QUICK: ThinPlan()}.get(run.effort, ThinPlan(2, 0.3, 1, 1))
    near, far, mqtt, delays_s = _Costs(), _Costs(), _Costs(), list[float]()
    with Lab() as lab, tempfile.TemporaryDirectory(prefix="dep2p-bench-") as folder:
        networks = [CarrierNetwork(lab, name) for name in ("near", "far", "mqtt", "slow")]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_on, networks[0].servers, partial(_servers, networks[0], plan, near, f"{folder}/a", 1))
            nursery.start_soon(_on, networks[1].servers, partial(_servers, networks[1], plan, far, f"{folder}/b", 2))
            nursery.start_soon(trio.to_thread.run_sync, _mqtt, networks[2], plan, mqtt, Path(folder))
            nursery.start_soon(_on, networks[3].servers, partial(_alarms, networks[3], plan, delays_s))
        written = await _written_bytes(f"{folder}/c")
    idle_s, busy_s = delays_s
    delays = {"idle_ms": round(1_000 * idle_s), "busy_ms": round(1_000 * busy_s)}
    return [
        Result("thin/reading", "B", _PEER, near.reading, mqtt.reading, {"written_bytes": written}, target=0.5),
        Result("thin/wake", "B", _PEER, near.wake, mqtt.wake, target=0.25),
        Result("thin/reading/beyond-hub", "B", _PEER, far.reading, mqtt.reading),
        Result("thin/wake/beyond-hub", "B", _PEER, far.wake, mqtt.wake),
        Result("thin/alarm", "times", "the idle link", [Sample(busy_s / idle_s)], [Sample(1)], delays, target=0.25),
    ]


async def _on(machine: Host, program: Callable[[], Awaitable[None]]) -> None:
    await trio.to_thread.run_sync(run_in, machine.namespace, partial(trio.run, program))


async def _read(node: Node) -> None:
    async with node.subscribe("sensors.>") as readings:
        async for _ in readings:
            pass


async def _send_reading(device: Node) -> None:
    await (await device.publish_reliably(_TOPIC, _READING)).wait()


async def _invited(hub: Node, *, is_leaf: bool) -> Realm:
    invite = Realm.from_invite(await hub.governance().invite(InviteTerms(is_leaf=is_leaf)))
    return invite.realm.with_bootstrap(invite.addrs)


async def _servers(network: CarrierNetwork, plan: ThinPlan, costs: _Costs, data_dir: str, reader_rank: int) -> None:
    """Run two hubs and a device. The reader is the hub that has this rank for the device."""
    identity, own = Identity.generate(), Identity.generate()
    realm, hubs = Realm.governed("fleet", admin=identity.peer_id, authority=Identity.generate()), list[Node]()
    async with AsyncExitStack() as stack:
        for ip in SERVER_IPS:
            opened = Node.open(realm, identity=identity, listen=[f"/ip4/{ip}/tcp/4001"], port_mapping="off")
            hubs.append(await stack.enter_async_context(opened))
            realm, identity = await _invited(hubs[0], is_leaf=False), Identity.generate()
        await trio.sleep(5)
        realm = await _invited(hubs[0], is_leaf=True)
        hubs.sort(key=lambda hub: HubChoice(own.peer_id, Random(), is_leaf=True).lot(hub.peer_id))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_read, hubs[reader_rank - 1])
            await _on(network.devices, partial(_device, network, plan, costs, realm, own, data_dir))
            nursery.cancel_scope.cancel()


async def _device(
    network: CarrierNetwork, plan: ThinPlan, costs: _Costs, realm: Realm, identity: Identity, data_dir: str
) -> None:
    opened = partial(
        Node.open,
        realm,
        identity=identity,
        data_dir=data_dir,
        port_mapping="off",
        outbox="auto" if data_dir else "memory",
    )
    async with opened() as device:
        await _send_reading(device)
        await trio.sleep(plan.settle_s)
        before = network.ip_bytes()
        for _ in range(plan.readings):
            await _send_reading(device)
            await trio.sleep(plan.interval_s)
        costs.reading.append(Sample((network.ip_bytes() - before) / plan.readings))
    await trio.sleep(1)
    for _ in range(_WAKES):
        before = network.ip_bytes()
        async with opened() as device:
            await _send_reading(device)
        await trio.sleep(1)
        costs.wake.append(Sample(network.ip_bytes() - before))


async def _written_bytes(data_dir: str) -> int:
    """Return the bytes that a leaf writes to its disk for one reading. Only the leaf has files."""

    def written() -> int:
        return int(re.findall(r"^write_bytes: (\d+)", Path("/proc/self/io").read_text(), re.MULTILINE)[0])

    network, realm, readings = MemoryNetwork(), Realm.generate("fleet"), 10
    one, other = network.host(), network.host()
    async with (
        Node.open(realm, host=one, identity=one.identity) as hub,
        Node.open(
            realm, host=other, identity=other.identity, bootstrap=[one.addr], leaf=True, data_dir=data_dir
        ) as leaf,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(_read, hub)
        sizes: list[int] = []
        for _ in range(readings):
            before = written()
            await _send_reading(leaf)
            await trio.sleep(1.2)
            sizes.append(written() - before)
        nursery.cancel_scope.cancel()
    return round(median(sizes))


def _mqtt(network: CarrierNetwork, plan: ThinPlan, costs: _Costs, folder: Path) -> None:
    servers.create_certificate(folder)
    network.devices.run("nft", "insert rule ip closed in iifname lo accept")  # paho connects to itself
    listener = f"user root\nlistener 8883 {SERVER_IPS[0]}\ncertfile {folder}/cert\nkeyfile {folder}/key\n"
    try:
        broker = servers.mosquitto(listener)
    except servers.NotInstalledError as error:
        raise WorkerError(str(error)) from None
    try:
        run_in(network.servers.namespace, broker.start)
        run_in(network.devices.namespace, partial(_mqtt_device, network, plan, costs, folder))
    finally:
        broker.remove()


def _mqtt_device(network: CarrierNetwork, plan: ThinPlan, costs: _Costs, folder: Path) -> None:
    """Use paho with its default keep-alive of a minute."""

    def connect() -> Client:
        client = Client(CallbackAPIVersion.VERSION2, "d1")
        client.tls_set(str(folder / "cert"))
        client.tls_insecure_set(True)  # the certificate is checked, but does not name the address
        client.connect(SERVER_IPS[0], 8883)
        client.loop_start()
        send(client)
        return client

    def send(client: Client) -> None:
        client.publish(_TOPIC.replace(".", "/"), _READING, qos=1).wait_for_publish(30)

    def close(client: Client) -> None:
        client.disconnect()
        client.loop_stop()
        time.sleep(1)

    client = connect()
    time.sleep(plan.settle_s)
    before = network.ip_bytes()
    for _ in range(plan.readings):
        send(client)
        time.sleep(plan.interval_s)
    costs.reading.append(Sample((network.ip_bytes() - before) / plan.readings))
    close(client)
    for _ in range(_WAKES):
        before = network.ip_bytes()
        close(connect())
        costs.wake.append(Sample(network.ip_bytes() - before))


async def _alarms(network: CarrierNetwork, plan: ThinPlan, delays_s: list[float]) -> None:
    """The kernel shapes the uplink to 64 kbit/s behind a deep buffer, and a proxy adds the delay."""
    network.devices.run(*"tc qdisc add dev eth0 root tbf rate 64kbit burst 1600 limit 1mb".split())
    realm, arrivals_s = Realm.generate("fleet"), list[float]()
    async with (
        Node.open(realm, listen=["/ip4/127.0.0.1/tcp/4001"], port_mapping="off", lossy_paths="off") as hub,
        FaultProxy.open() as link,
    ):
        link.delay_s = _RTT_S / 2
        port = await link.forward("127.0.0.1", 4001, listen_host=SERVER_IPS[0])

        async def take(stream: MessageStream) -> None:
            with suppress(Dep2pError):
                async for _ in stream:
                    pass

        async def upload(device: Node) -> None:
            async with device.stream(hub.peer_id, "upload") as stream:
                while True:
                    await stream.send(os.urandom(4_000))

        async def alarm_s(device: Node) -> float:
            await trio.sleep(1.37)
            began_s = time.monotonic()
            await device.publish("alarm", b"fire")
            while not arrivals_s:  # noqa: ASYNC110  (another thread)
                await trio.sleep(0.05)
            return arrivals_s.pop() - began_s

        async def run_device() -> None:
            through = [f"/ip4/{SERVER_IPS[0]}/tcp/{port}/p2p/{hub.peer_id}"]
            async with (
                Node.open(
                    realm, bootstrap=through, listen=[], leaf=True, lossy_paths="off", port_mapping="off"
                ) as device,
                trio.open_nursery() as uploading,
            ):
                await alarm_s(device)
                delays_s.append(median([await alarm_s(device) for _ in range(plan.alarms)]))
                uploading.start_soon(upload, device)
                delays_s.append(median([await alarm_s(device) for _ in range(plan.alarms)]))
                uploading.cancel_scope.cancel()

        async def listen() -> None:
            async with hub.subscribe("alarm") as alarms:
                async for _ in alarms:
                    arrivals_s.append(time.monotonic())

        hub.on_stream("upload")(take)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            await _on(network.devices, run_device)
            nursery.cancel_scope.cancel()
