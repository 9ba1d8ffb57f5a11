"""Equal members of an open realm: whole nodes with data directories, on a network in memory that counts."""

from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio

from bench.harness.processes import WorkerError
from dep2p import Identity, Lagged, Node, PeerId, Realm
from dep2p.host.interface import HostEvent, PeerConnected
from dep2p.testing import MemoryHost, MemoryNetwork

TOPIC: Final = "all"
_LATENCY_S: Final = 0.02
_LOOK_S: Final = 0.5
_PATIENCE_S: Final = 600.0


class TallyingNetwork(MemoryNetwork):
    """Counts the bytes and writes of the hosts' streams, and their new connections."""

    def __init__(self) -> None:
        super().__init__(latency_s=_LATENCY_S)
        self.sent_bytes: Counter[PeerId] = Counter()
        self.writes = self.connections = 0

    def host(self, identity: Identity | None = None) -> MemoryHost:
        host = super().host(identity)
        host.subscribe(self._on_event)
        return host

    def _on_event(self, event: HostEvent) -> None:
        self.connections += isinstance(event, PeerConnected) and event.connection.direction == "outbound"

    def post(self, sender: PeerId, receiver: PeerId, deliver: Callable[[], None], size_bytes: int = 0) -> None:
        self.sent_bytes[sender] += size_bytes
        self.writes += size_bytes > 0
        super().post(sender, receiver, deliver, size_bytes)

    def reset(self) -> None:
        """Begin to count again."""
        self.sent_bytes.clear()
        self.writes = self.connections = 0


class WholeNodes:
    """Members by number. Each subscribes to `TOPIC`, and is given only the address of member 0."""

    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self.network = TallyingNetwork()
        self.nodes: dict[int, Node] = {}
        """The members that run."""
        self.readers: defaultdict[bytes, list[int]] = defaultdict(list)
        """The members that have read each body."""
        self._folder, self._nursery = folder, nursery
        self._realm = Realm.generate("bench")
        self._first_addr = ""
        self._running: dict[int, tuple[MemoryHost, trio.CancelScope]] = {}

    def start(self, number: int) -> None:
        """Start a member in the background. Member 0 must be the first."""
        host = self.network.host()
        if not number:
            self._first_addr = host.addr
        self._running[number] = host, (scope := trio.CancelScope())
        realm = self._realm.with_bootstrap([self._first_addr]) if number else self._realm
        self._nursery.start_soon(self._run, number, realm, host, scope)

    async def _run(self, number: int, realm: Realm, host: MemoryHost, scope: trio.CancelScope) -> None:
        with scope:
            async with (
                Node.open(realm, identity=host.identity, host=host, data_dir=self._folder / str(number)) as node,
                node.subscribe(TOPIC) as messages,
            ):
                self.nodes[number] = node
                async for message in messages:
                    if not isinstance(message, Lagged):
                        self.readers[message.body].append(number)
                await trio.sleep_forever()  # it has left the realm

    def stop(self, number: int) -> None:
        """End a member's process."""
        del self.nodes[number]
        host, scope = self._running.pop(number)
        host.kill()
        scope.cancel()

    def last_plain_member(self) -> int:
        """Return the last member that is no hub."""
        return max(number for number, node in self.nodes.items() if not node.membership().topology.is_hub)

    def all_are_up(self, count: int) -> bool:
        """Whether so many members run, and each lists all others as up."""
        nodes = self.nodes.values()
        return len(nodes) == count and all(
            node.membership().is_up(other.peer_id) for node in nodes for other in nodes if other is not node
        )

    async def until(self, is_true: Callable[[], bool], what: str) -> None:
        """Wait for a condition. Raises WorkerError after ten virtual minutes."""
        with trio.move_on_after(_PATIENCE_S):
            while not is_true():  # noqa: ASYNC110 (no event tells of a state of all nodes)
                await trio.sleep(_LOOK_S)
            return
        raise WorkerError(f"it is not true after {_PATIENCE_S:.0f} s, with {len(self.nodes)} members, that {what}")
