"""Real hosts, with their encryption, multiplexer and relay, on wires in memory, so that they run in virtual time."""

import math
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import patch

import trio
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import ConnectionClosedError

from dep2p import Node, QueueSettings, Realm
from dep2p.host.addresses import parse_address
from dep2p.host.loop_watch import LoopWatch
from dep2p.host.network_watch import NetworkWatch
from dep2p.host.reachability.client import ReachabilityClient
from dep2p.host.transports.registry import Transports

DELAY_S = 0.01


class _End(ReadWriteCloser):
    def __init__(self, wires, owner, outgoing, incoming):
        self._wires, self._owner, self._outgoing, self._incoming = wires, owner, outgoing, incoming
        self._arrives_s, self._left = 0.0, b""

    async def read(self, n=None):
        if not self._left:
            try:
                self._arrives_s, self._left = await self._incoming.receive()
            except trio.EndOfChannel, trio.ClosedResourceError:
                return b""
        while (due_s := self._readable_at_s()) > trio.current_time():  # noqa: ASYNC110 - a stall may begin meanwhile
            await trio.sleep_until(due_s)
        size = len(self._left) if n is None or n < 0 else n
        data, self._left = self._left[:size], self._left[size:]
        return data

    def _readable_at_s(self):
        return max(self._arrives_s, self._wires.deaf_until_s.get(self._owner, 0.0))

    async def write(self, data):
        try:
            await self._outgoing.send((trio.current_time() + DELAY_S, bytes(data)))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            raise ConnectionClosedError("the wire is cut") from None

    async def close(self):
        self._outgoing.close()
        self._incoming.close()

    def get_remote_address(self):
        return None


class Wires:
    """A public member that relays, and homes that reach each other only once `open_direct_paths` allows it."""

    def __init__(self, stack):
        self.realm = Realm.generate("team")
        self.hub = None
        self.deaf_until_s = {}
        """The time until which nothing arrives at a node, by its id."""
        self.firewalled = set()
        """The ids of the homes that take no dials of other homes."""
        self.dials = []
        """Who has dialed whom directly, by their ids."""
        self._stack = stack
        self._nodes = {}
        self._are_homes_open = False

    async def start(self, realm=None, ip=None, **options):
        """Start a node. The first is the public one."""
        ip = ip or f"203.0.113.{len(self._nodes) + 1}"
        usual = {"relay": "server"} if self.hub is None else {"relay": "client", "bootstrap": self.hub.listen_addrs()}
        quiet = {"listen": [], "advertise": [f"/ip4/{ip}/tcp/4001"], "port_mapping": "off", "lossy_paths": "off"}
        if not options.get("data_dir"):
            usual["queues"] = QueueSettings(store="memory")
        node = await self._stack.enter_async_context(Node.open(realm or self.realm, **(quiet | usual | options)))
        self._nodes[ip] = node
        self.hub = self.hub or node
        return node

    async def homes(self, hub_limits=None, **options):
        """Start the public member and two homes, and wait until it relays for both."""
        await self.start(limits=hub_limits)
        homes = await self.start(**options), await self.start(**options)
        await trio.sleep(5)
        assert self.hub.host.counters()["relay_reservations_held_members"] == 2
        return homes

    def open_direct_paths(self):
        self._are_homes_open = True

    async def dial(self, node, other):
        """Open a further direct connection."""
        address = parse_address(other.listen_addrs()[0].partition("/p2p/")[0])
        return await self.connect(node.host._transports, address, other.peer_id)

    async def connect(self, transports, address, peer):
        own = transports._swarm.own_peer
        (own_ip,) = (ip for ip, node in self._nodes.items() if node.peer_id == own)
        other = self._nodes[address.host]
        self.dials.append((own, other.peer_id))
        is_open = self._are_homes_open and other.peer_id not in self.firewalled
        if self.hub.peer_id not in (own, other.peer_id) and not is_open:
            await trio.sleep_forever()
        (put_out, take_out), (put_in, take_in) = (trio.open_memory_channel(math.inf) for _ in range(2))
        far = _End(self, other.peer_id, put_in, take_out)
        other.host._swarm.nursery.start_soon(other.host._swarm.accept, far, f"/ip4/{own_ip}/tcp/4001", None)
        return await transports._upgrade(_End(self, own, put_out, take_in), address, peer)


@asynccontextmanager
async def open_wires() -> AsyncGenerator[Wires]:
    connect_once = Transports.connect_once

    async def connect(transports, address, peer):
        if address.transport == "circuit":
            return await connect_once(transports, address, peer)
        await trio.sleep(DELAY_S)
        return await wires.connect(transports, address, peer)

    async def never(*_arguments):
        await trio.sleep_forever()

    async with AsyncExitStack() as stack:
        stack.enter_context(patch.object(Transports, "connect_once", connect))
        stack.enter_context(patch.object(Transports, "answer_once", never))
        for watcher in (LoopWatch, NetworkWatch, ReachabilityClient):  # they look at the real machine
            stack.enter_context(patch.object(watcher, "run", never))
        wires = Wires(stack)
        yield wires


def paths(node, other):
    """Return the kinds of a node's connections to another, the oldest first."""
    return ["direct" if each.circuit is None else "relayed" for each in node.host.connections(other.peer_id)]
