"""The processes of the benchmark: one hub, or many devices. All have the default limits."""

import gc
import json
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

import trio
from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion

from bench.messaging.worker import run_worker
from dep2p import InviteTerms, Lagged, MemberTerms, Node, Realm, RightSet
from dep2p.base.system.process import raise_descriptors_max
from dep2p.errors import Dep2pError
from dep2p.identity import Identity

MQTT_PORT: Final = 1883
MQTT_KEEP_ALIVE_S: Final = 60
_RIGHTS: Final = "publish:sensors.{name}.>,subscribe:commands.{name}.>"
_POLL_S: Final = 0.25
_REPEAT_S: Final = 3.0


def _joining(invite: str) -> Realm:
    parsed = Realm.from_invite(invite)
    return parsed.realm.with_bootstrap(parsed.addrs)


class Commands:
    """What both sides do in the same way."""

    _nursery: trio.Nursery

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._received: set[tuple[str, bytes]] = set()
        self._senders: list[Callable[[bytes], Awaitable[object]]] = []

    async def hello(self) -> dict[str, object]:
        """Get ready for commands."""
        self._nursery = await self._stack.enter_async_context(trio.open_nursery())
        self._stack.callback(self._nursery.cancel_scope.cancel)
        return {}

    async def send_readings(self, rounds: int, interval_s: float) -> dict[str, object]:
        """Send one reading from each device in each interval, evenly spread. A failed publish is not repeated."""
        began_s = trio.current_time()
        for number in range(rounds):
            for index, send in enumerate(self._senders):
                await trio.sleep_until(began_s + interval_s * (number + index / len(self._senders)))
                with suppress(Dep2pError):
                    await send(json.dumps({"number": number, "celsius": 21.5}).encode())
        return {}

    async def readings(self, expected: int, wait_s: float) -> dict[str, object]:
        """Wait for the readings, and return how many are missing."""
        with trio.move_on_after(wait_s):
            await _until(lambda: self._readings() >= expected)
        return {"missing": expected - self._readings()}

    def _readings(self) -> int:
        return sum(topic.endswith("temp") for topic, _ in self._received)


class Hub(Commands):
    """A member with a public address. It collects all readings."""

    _node: Node

    async def start(self, folder: str, ip: str, invite: str = "") -> dict[str, object]:
        """Create the realm, or join it."""
        await self._nursery.start(self._run, folder, ip, invite)
        return {}

    async def _run(self, parent: str, ip: str, invite: str, task_status: trio.TaskStatus[None]) -> None:
        identity = Identity.generate()
        realm = (
            _joining(invite)
            if invite
            else Realm.governed("fleet", admin=identity.peer_id, authority=Identity.generate())
        )
        with tempfile.TemporaryDirectory(dir=parent) as folder:
            async with Node.open(realm, identity=identity, data_dir=folder, listen=[f"/ip4/{ip}/tcp/4001"]) as node:
                self._node = node
                if invite:
                    await _joined(node)
                async with node.subscribe("sensors.>") as messages:
                    task_status.started()
                    async for message in messages:
                        if not isinstance(message, Lagged):
                            self._received.add((message.topic, message.body))

    async def invite(self, devices: int = 0, is_leaf: bool = False) -> dict[str, object]:
        """Return an invite for the devices, or without any for the second hub."""
        terms = (
            InviteTerms(uses=devices, member=MemberTerms(rights=RightSet.parse(_RIGHTS)), is_leaf=is_leaf)
            if devices
            else None
        )
        return {"text": await self._node.governance().invite(terms)}

    async def send_commands(self, devices: int, word: str, wait_s: float, repeats: bool) -> dict[str, object]:
        """Publish a command to each device, and return how many have not confirmed it."""
        body, missing = word.encode(), [f"d{number}" for number in range(devices)]
        send_s = trio.current_time()
        with trio.move_on_after(wait_s):
            while missing:
                if trio.current_time() >= send_s:
                    for name in missing:
                        with suppress(Dep2pError):
                            await self._node.publish(f"commands.{name}.valve", body)
                    send_s = trio.current_time() + (_REPEAT_S if repeats else 2 * wait_s)
                await trio.sleep(_POLL_S)
                missing = [name for name in missing if (f"sensors.{name}.done", body) not in self._received]
        return {"missing": len(missing)}

    async def reservations(self, expected: int, wait_s: float) -> dict[str, object]:
        """Wait until this many devices can be dialed through this hub, and return how many can."""
        with trio.move_on_after(wait_s):
            await _until(lambda: self._held() >= expected)
        return {"held": self._held()}

    def _held(self) -> int:
        return self._node.host.counters()["relay_reservations_held"]

    async def rotate(self) -> dict[str, object]:
        """Start an epoch, as happens once a day: every member gets a new key, and its certificate is renewed."""
        await self._node.governance().rotate()
        return {}

    async def counters(self) -> dict[str, object]:
        """Return the node's counters."""
        return dict(self._node.counters())


async def _joined(node: Node) -> None:
    await _until(lambda: any(map(node.host.is_protected, node.host.connections())))


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - counters have no events
        await trio.sleep(1)


class Devices(Commands):
    """Nodes that confirm each command with a message."""

    def __init__(self, stack: AsyncExitStack) -> None:
        super().__init__(stack)
        self._nodes: list[Node] = []

    async def start(self, invite: str, numbers: list[int]) -> dict[str, object]:
        """Start the nodes, then let all enrol at once."""
        join = trio.Event()
        for number in numbers:
            await self._nursery.start(self._run, _joining(invite), f"d{number}", join)
        join.set()
        await _until(lambda: len(self._senders) == len(numbers))
        return {}

    async def _run(self, realm: Realm, name: str, join: trio.Event, task_status: trio.TaskStatus[None]) -> None:
        # The NAT maps no ports, and the retries of a node's first minutes would be extrapolated to a day.
        async with Node.open(listen=["/ip4/0.0.0.0/tcp/0"], port_mapping="off") as node:
            self._nodes.append(node)
            task_status.started()
            await join.wait()
            await node.join_realm(realm.with_member_name(name))
            await _joined(node)
            async with node.subscribe(f"commands.{name}.>") as commands:
                self._senders.append(partial(node.publish, f"sensors.{name}.temp"))
                async for command in commands:
                    if isinstance(command, Lagged):
                        continue
                    with suppress(Dep2pError):
                        await node.publish(f"sensors.{name}.done", command.body)

    async def renew_records(self, within_s: float) -> dict[str, object]:
        """Let each node issue a new member record."""
        for node in self._nodes:
            node.set_fields({"n": "1"})
            await trio.sleep(within_s / len(self._nodes))
        return {}

    async def renew_reservations(self) -> dict[str, object]:
        """Let each node renew its reservations, with the messages that its timer would send."""
        from dep2p.host.transports.relay.client import ask_reservation  # imports libp2p, which a node must do first

        for node in self._nodes:
            for held in node.host.network_state().reservations:
                await ask_reservation(await node.host.dial(held.relay), timeout_s=30)
        return {}

    async def counters(self) -> dict[str, object]:
        """Return the sums of the nodes' counters."""
        return dict(sum((Counter(node.counters()) for node in self._nodes), Counter[str]()))


class MqttClients(Commands):
    """Clients of paho-mqtt on one thread, with MQTT 3.1.1, QoS 0 and no TLS."""

    async def start(self, ip: str, devices: int) -> dict[str, object]:
        """Connect the devices, or without any one collector."""
        clients: list[Client] = []
        for name in [f"d{number}" for number in range(devices)] or ["collector"]:
            client = Client(CallbackAPIVersion.VERSION2, name)
            client.on_message = self._on_message
            client.connect(ip, MQTT_PORT, MQTT_KEEP_ALIVE_S)
            client.subscribe(f"commands/{name}/#" if devices else "sensors/#")
            clients.append(client)
            self._senders.append(partial(self._publish, client, f"sensors/{name}/temp"))
            self._nursery.start_soon(self._read, client)
            await trio.lowlevel.checkpoint()
        self._nursery.start_soon(self._keep_alive, clients)
        return {}

    def _on_message(self, _client: Client, _data: object, message: MQTTMessage) -> None:
        self._received.add((message.topic, bytes(message.payload)))

    async def _publish(self, client: Client, topic: str, body: bytes) -> None:
        client.publish(topic, body)

    async def _read(self, client: Client) -> None:
        while (sock := client.socket()) is not None:
            await trio.lowlevel.wait_readable(sock.fileno())
            client.loop_read()

    async def _keep_alive(self, clients: list[Client]) -> None:
        while True:
            await trio.sleep(_POLL_S)
            for client in clients:
                client.loop_misc()


def _commands(side: str, stack: AsyncExitStack) -> Commands:
    if side == "hub":
        return Hub(stack)
    raise_descriptors_max(65_536)
    gc.set_threshold(100_000)  # a real device does not pause for the garbage of hundreds of others
    return Devices(stack) if side == "devices" else MqttClients(stack)


if __name__ == "__main__":
    run_worker("bench.devices.worker", _commands)
