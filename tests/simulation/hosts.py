"""Machines on the network in memory. They find each other as real hosts do, with the real peer store and back-off."""

import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import trio

from dep2p.base.limits import Limits
from dep2p.base.seams import entropy
from dep2p.errors import PeerNotFoundError
from dep2p.host.connections.peerstore import PeerStore
from dep2p.host.connections.reconnect import RECONNECT_MAX_S, Reconnector
from dep2p.host.counters import Counters
from dep2p.host.interface import NetworkChanged, is_tunnelled
from dep2p.identity import Identity
from dep2p.protocols.addresses.dialable import AddressScope
from dep2p.protocols.timing.reconnect import ReconnectPolicy
from dep2p.testing.memory import MemoryConnection, MemoryHost, MemoryNetwork
from dep2p.testing.virtual_time import machine, on_machine
from dep2p.types import PeerId

_LIMITS: Final = Limits()
# These two are as in dep2p/host/, in modules that would load libp2p.
_SAVE_INTERVAL_S: Final = 30.0
_IDENTIFIED_TTL_S: Final = 86_400.0
_SYN_TIMES_S: Final = (1.0, 3.0, 7.0)
"""When TCP repeats the first packet of a dial."""


class OfficeNetwork(MemoryNetwork):
    """One private network without discovery, on which an address that nobody has is silent."""

    def __init__(self) -> None:
        super().__init__()
        self.hosts: dict[PeerId, MachineHost] = {}
        """The latest host of each machine, also when it is off."""

    def attach(self, host: "MachineHost") -> None:
        """Make a host reachable at its address, also for the dials that are under way."""
        self._hosts[host.peer_id] = self.hosts[host.peer_id] = host
        for each in self.hosts.values():
            each.wake_dial(host.peer_id)

    def post(self, sender: PeerId, receiver: PeerId, deliver: Callable[[], None], size_bytes: int = 0) -> None:
        def at_receiver() -> None:
            machine.set(self.hosts[receiver].number)
            deliver()

        super().post(sender, receiver, at_receiver, size_bytes)


class MachineHost(MemoryHost):
    """The host of one machine, from its start to its end."""

    def __init__(self, network: OfficeNetwork, identity: Identity, number: int, place: str, directory: Path) -> None:
        super().__init__(network, identity, 0)
        self.number = number
        self.addr = f"{place}/p2p/{self.peer_id}"
        self._office = network
        counters, peers_max = Counters(), _LIMITS.peers_known_max
        self.peer_store = PeerStore(self.peer_id, peers_max, counters, path=directory / "peers.sqlite")
        self.peer_store.load()
        policy = ReconnectPolicy(entropy.rng(), max_s=RECONNECT_MAX_S, peers_max=peers_max)
        self._reconnector = Reconnector(policy, self._redial, self.connections, counters)
        self._dials: dict[PeerId, trio.Event] = {}
        self.subscribe(self._reconnector.on_event)
        network.attach(self)

    async def run(self) -> None:
        """Redial, and save the peer store, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._reconnector.run)
            while True:
                await trio.sleep(_SAVE_INTERVAL_S)
                self.peer_store.expire()
                await self.peer_store.save()

    async def dial(
        self, peer: PeerId, addrs: Sequence[str] = (), *, timeout_s: float | None = None
    ) -> MemoryConnection:
        began_s = trio.current_time()
        with trio.move_on_after(_LIMITS.dial_timeout_s if timeout_s is None else timeout_s):
            while not self.connections(peer):
                known, remote = [*addrs, *self.addrs(peer)], self.network.find(peer)
                if not known:
                    await trio.lowlevel.checkpoint()
                    raise PeerNotFoundError(f"no address of {peer} is known")
                if remote is not None and self._reaches(remote, known):
                    return await super().dial(peer, [remote.addr])
                await self._dials.setdefault(peer, trio.Event()).wait()
                if not self.connections(peer):
                    waited_s = trio.current_time() - began_s
                    await trio.sleep_until(began_s + min((s for s in _SYN_TIMES_S if s > waited_s), default=math.inf))
            return await super().dial(peer)
        raise PeerNotFoundError(f"{peer} does not answer: timed out")

    def _is_connected(self, peer: PeerId) -> bool:
        return not all(map(is_tunnelled, self.connections(peer)))

    async def _redial(self, peer: PeerId) -> None:
        """Beside a tunnel, only an address that needs no relay is dialed."""
        if self._is_connected(peer) or not self.connections(peer):
            await self.dial(peer)
            return
        await trio.sleep(2 * self.network.latency_s)
        remote = self.network.find(peer)
        if remote is not None and not self._is_connected(peer) and self._reaches_directly(remote):
            self._connect(remote)

    def _reaches_directly(self, remote: MemoryHost) -> bool:
        return self._reaches(remote, self.addrs(remote.peer_id))

    def _reaches(self, remote: MemoryHost, known: Sequence[str]) -> bool:
        return remote.addr in known or _place(remote) in known

    def wake_dial(self, peer: PeerId) -> None:
        """Let a dial that has met silence look again."""
        if peer in self._dials:
            self._dials.pop(peer).set()

    def _admit(self, connection: MemoryConnection) -> None:
        if not is_tunnelled(connection):
            connection.remote_addr = connection.twin.host.addr
        with on_machine(self.number):
            named = [_place(connection.twin.host)]
            self.peer_store.set_named_addrs(connection.peer, named, _IDENTIFIED_TTL_S, AddressScope.PRIVATE)
            super()._admit(connection)
        self.wake_dial(connection.peer)

    def add_addrs(self, peer: PeerId, addrs: Sequence[str], *, ttl_s: float) -> None:
        if self.peer_store.add_addrs(peer, addrs, ttl_s):
            self._reconnector.hint(peer)
            self.wake_dial(peer)

    def addrs(self, peer: PeerId) -> list[str]:
        return self.peer_store.addrs(peer)

    def keep_connected(self, peer: PeerId, by: str) -> None:
        if peer != self.peer_id:
            self._interest.add(peer, by)
            self.peer_store.pin(peer)
            self._reconnector.keep_connected(peer)

    def forget(self, peer: PeerId, by: str | None = None) -> None:
        if self._interest.remove(peer, by):
            self._reconnector.forget(peer)
            self.peer_store.unpin(peer)

    def dial_failure(self, peer: PeerId) -> str | None:
        return self._reconnector.failure(peer)

    def change_network(self, place: str) -> None:
        """Go on at an address after a suspend or a move. No connection survives that."""
        self.addr = f"{place}/p2p/{self.peer_id}"
        self.fall_silent()
        self._office.attach(self)
        with on_machine(self.number):
            self._emit(NetworkChanged("the calendar"))
            self._reconnector.network_changed()

    def fall_silent(self) -> None:
        """End this side of each connection. The other side notices when its liveness probe fails."""
        for connection in self.connections():
            with on_machine(self.number):
                connection.end("the network has gone")
            with on_machine(self._office.hosts[connection.peer].number):
                trio.lowlevel.spawn_system_task(_end_after_probe, connection.twin)


def _place(host: MemoryHost) -> str:
    return host.addr.partition("/p2p/")[0]


async def _end_after_probe(connection: MemoryConnection) -> None:
    await trio.sleep(_LIMITS.liveness_interval_s + _LIMITS.liveness_timeout_s)
    connection.end("no answer to a liveness probe")
