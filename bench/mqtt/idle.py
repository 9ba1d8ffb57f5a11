"""The IP bytes of an idle site that is a leaf behind a NAT. Needs root, ip and nft.

Each site has a client with a will and a filter of its own. Unused links close early, to shorten the wait for the idle
state. The window is too short for the daily renewals that `bench devices` counts.
"""

import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

import trio
import trio.testing

from bench.devices.fleets import DAY_S
from bench.devices.network import SERVER_IPS, CarrierNetwork
from bench.harness.compare import FULL, QUICK, Run
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.network.lab import Host, Lab, run_in, why_not
from dep2p import Identity, InviteTerms, Limits, Node, Realm
from dep2p.base.system.process import raise_descriptors_max
from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.mqtt.server import MqttServer
from dep2p.daemon.tokens import TokenTable
from dep2p.protocols.mqtt import packets
from dep2p.protocols.mqtt.encoder import encode_packet
from dep2p.protocols.mqtt.fields import prefixed
from dep2p.storage.memory import MemoryStore

_MB_MAX: Final = 1.5
_SETTLE_S: Final = 40.0
_WINDOW_S: Final = 120.0
_LIMITS: Final = Limits(link_idle_timeout_s=10)


async def idle_sites(run: Run) -> list[Result]:
    """Measure among 30 sites, and in a full run also among 100. Raises WorkerError."""
    sizes = {QUICK: {"idle": 30}, FULL: {"idle": 30, "idle/100": 100}}.get(run.effort, {})
    if sizes and (reason := why_not()) is not None:
        print(f"mqtt/sites/idle is left out: {reason}", file=sys.stderr)
        return []
    return [
        Result(f"mqtt/sites/{name}", "MB/day", "the limit", [await measure_idle(size)], [Sample(_MB_MAX)], target=1.0)
        for name, size in sizes.items()
    ]


async def measure_idle(size: int) -> Sample:
    """Return the MB a day of one among so many sites."""
    raise_descriptors_max(100 * size)
    with Lab() as lab, tempfile.TemporaryDirectory(prefix="dep2p-bench-") as folder:
        network = CarrierNetwork(lab, "sites")
        hub = partial(_hub, network, Path(folder), size)
        return Sample(await _on(network.servers, hub))


async def _on(machine: Host, program: Callable[[], Awaitable[float]]) -> float:
    return await trio.to_thread.run_sync(lambda: run_in(machine.namespace, lambda: trio.run(program)))


async def _hub(network: CarrierNetwork, folder: Path, size: int) -> float:
    identity, listen = Identity.generate(), [f"/ip4/{SERVER_IPS[0]}/tcp/4001"]
    realm = Realm.governed("farm", admin=identity.peer_id, authority=Identity.generate())
    opened = Node.open(realm, identity=identity, listen=listen, data_dir=folder, limits=_LIMITS, port_mapping="off")
    async with opened as hub, trio.open_nursery() as nursery:
        await _start_site(nursery, hub, folder, "status/#")
        invite = Realm.from_invite(await hub.governance().invite(InviteTerms(uses=size, is_leaf=True)))
        leaves = partial(_leaves, network, folder, size, invite.realm.with_bootstrap(invite.addrs))
        moved_mb = await _on(network.devices, leaves)
        nursery.cancel_scope.cancel()
    return moved_mb


async def _leaves(network: CarrierNetwork, folder: Path, size: int, realm: Realm) -> float:
    async with AsyncExitStack() as stack:
        places = [folder / f"site{number}" for number in range(size)]
        opened = partial(Node.open, realm, limits=_LIMITS, port_mapping="off")
        nodes = [
            await stack.enter_async_context(opened(identity=Identity.generate(), data_dir=each)) for each in places
        ]
        await trio.sleep(10)
        nursery = await stack.enter_async_context(trio.open_nursery())
        stack.callback(nursery.cancel_scope.cancel)
        for node, place in zip(nodes, places, strict=True):
            await _start_site(nursery, node, place, f"set/{place.name}/#")
        await trio.sleep(_SETTLE_S)
        before = network.ip_bytes()
        await trio.sleep(_WINDOW_S)
        moved = network.ip_bytes() - before
    return moved / size / _WINDOW_S * DAY_S / 1e6


async def _start_site(nursery: trio.Nursery, node: Node, place: Path, wanted: str) -> None:
    server = MqttServer(MqttConfig(), node, TokenTable(place / "tokens.json"), place, lambda _path: MemoryStore())
    nursery.start_soon(server.run)
    with trio.move_on_after(_SETTLE_S):
        while server.site is None:  # noqa: ASYNC110  (once for a site)
            await trio.sleep(0.01)
    client, served = trio.testing.memory_stream_pair()
    nursery.start_soon(partial(server.serve, served, "device", "listen", needs_token=False))
    status = prefixed(f"status/{place.name}")
    hello = prefixed("MQTT") + b"\4\x2e\0\0" + prefixed("device") + status + prefixed("offline")
    await client.send_all(encode_packet(packets.CONNECT, hello))
    if (answer := await client.receive_some()) != encode_packet(packets.CONNACK, b"\0\0"):
        raise WorkerError(f"{place.name} has refused its client: {answer.hex()}")
    await client.send_all(encode_packet(packets.SUBSCRIBE, b"\0\1" + prefixed(wanted) + b"\0"))
    await client.send_all(encode_packet(packets.PUBLISH | 1, status + b"online"))
