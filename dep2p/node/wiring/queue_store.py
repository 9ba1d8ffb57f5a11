"""The queues of a node start with their first use: their modules are a tenth of its memory.

The store opens at the node's start all the same, so its errors come there. A store with queues, or on a server, starts
them at once. Why: docs/design/daemon.md.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from dep2p.base.concurrency.imports import import_in_thread
from dep2p.base.concurrency.shared_nursery import shared_nursery
from dep2p.base.limits import Limits
from dep2p.errors import StoreError
from dep2p.host.interface import ByteStream, Host
from dep2p.node.queues.access import Rights
from dep2p.node.queues.settings import QueueSettings
from dep2p.node.realm.interface import RealmGate
from dep2p.node.realm.links.fairness import Fairness
from dep2p.node.tracing.event_log import TraceLog
from dep2p.protocols.queues.hosts import HostedQueue
from dep2p.protocols.queues.names import queue_protocol
from dep2p.storage.calls import StoreCalls
from dep2p.storage.losses import LossRecord
from dep2p.storage.queue_store import QueueStore, open_and_load
from dep2p.storage.server_check import ServerStore
from dep2p.storage.shared_store import OwnedStore, unshared_status
from dep2p.storage.sqlite.store import SqliteStore
from dep2p.types import PeerId, RealmId, Rng
lazy from dep2p.node.queues.broker.engine import NodeOfEngine, QueueEngine
lazy from dep2p.node.queues.broker.interfaces import CaptureHost
lazy from dep2p.node.queues.broker.ownership import LeasedStoreOwnership, StoreOwnership
lazy from dep2p.node.queues.own_consumers import OwnConsumers
lazy from dep2p.node.queues.service.named_queues import QueueNaming
lazy from dep2p.node.queues.service.service import OwnedQueues, QueueService


async def load_queue_modules() -> None:
    """Load the modules of queues while other tasks go on. Raises OSError without a free descriptor."""
    await import_in_thread("dep2p.node.queues.service.service")


class NodeQueueStore:
    """The store of a node's queues, and from their first use on its ownership, which has the engine."""

    def __init__(
        self, settings: QueueSettings, data_dir: Path | None, peer: PeerId, fairness: Fairness, losses: LossRecord
    ) -> None:
        """Raises ``ValueError`` for a malformed store, StoreError without its driver."""
        self.rights: Rights = Rights(settings.access, settings.create)
        self.captures: dict[str, CaptureHost] = {}
        """The captures of topics of each joined realm."""
        self.is_shared: bool = settings.standby
        self._settings = settings
        self._lacks_disk = settings.store == "auto" and data_dir is None
        self._fairness = fairness
        self._peer = peer
        self._nursery: trio.Nursery | None = None
        self._log: TraceLog | None = None
        self._lost: list[StoreError] = []
        self._is_lost = trio.Event()
        self.hosts: dict[RealmId, Callable[[], list[HostedQueue]]] = {}
        """Lists the queues of each joined realm."""
        self._ownership: StoreOwnership | None = None
        self.file: SqliteStore | None = None
        """The store, if it is a file."""
        if settings.standby:
            stores = settings.shared_stores(peer, on_loss=losses.add)
            self._ownership = LeasedStoreOwnership(stores, peer, self._new_engine, settings.defaults, fairness)
        else:
            self._store = settings.make_store(data_dir, on_loss=losses.add, on_repaired=losses.withdraw)
            self._calls = StoreCalls(self._store.location)
            if isinstance(self._store, SqliteStore):
                self.file = self._store
            if "://" in settings.store:
                self._own_alone()

    def _new_engine(self, store: QueueStore, node: "NodeOfEngine") -> "QueueEngine":
        return QueueEngine(
            store,
            defaults=self._settings.defaults,
            rights=self.rights,
            node=replace(node, captures=self.captures),
            lacks_disk=self._lacks_disk,
            drops_removed=self._settings.removed_members_messages == "drop",
        )

    def _own_alone(self) -> "StoreOwnership":
        node = NodeOfEngine(consumers=OwnConsumers(self._peer), on_unwritable=self._lose)
        self._ownership = StoreOwnership(self._new_engine(self._store, node), self._fairness)
        self._ownership.trace_to(self._log)
        return self._ownership

    def _lose(self, error: StoreError) -> None:
        self._lost = [error]
        self._is_lost.set()

    async def wait_lost(self) -> StoreError:
        """Wait until only a restart can make the store work again, and return the cause."""
        await self._is_lost.wait()
        return self._lost[0]

    async def _call[T](self, function: Callable[[], T]) -> T:
        return await self._calls.open(function) if self._store.is_durable else function()

    async def open(self) -> None:
        """Open the store. Raises StoreError."""
        if self._ownership is not None:
            await self._ownership.open()
        elif definitions := await self._call(partial(open_and_load, self._store)):
            await load_queue_modules()
            await self._own_alone().engine.open(definitions)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        if self._ownership is not None:
            await self._ownership.run(task_status=task_status)
            return
        async with shared_nursery(self._serve_in):
            task_status.started()
            await trio.sleep_forever()

    def _serve_in(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery

    def stop_within(self, seconds: float) -> None:
        """See `StoreHealth.stop_within`."""
        (self._calls.health if self._ownership is None else self._ownership).stop_within(seconds)

    async def aclose(self) -> None:
        """Write pending changes and close the store. A cancelled caller does not stop this step."""
        with trio.CancelScope(shield=True):
            if self._ownership is not None:
                await self._ownership.aclose()
            elif self._store.is_durable:
                await self._calls.aclose(self._store.close)
            else:
                self._store.close()

    def ownership(self) -> "StoreOwnership":
        """Return the ownership; the first call starts the queues."""
        if self._ownership is not None:
            return self._ownership
        ownership = self._own_alone()
        ownership.engine.start_empty(self._nursery)
        return ownership

    async def start(self) -> None:
        """Start the queues without blocking other tasks. Raises OSError without a free descriptor."""
        if self._ownership is None:
            await load_queue_modules()
            self.ownership()

    @property
    def is_durable(self) -> bool:
        """Whether the store outlives the process."""
        return self.is_shared or self._store.is_durable

    @property
    def is_started(self) -> bool:
        """Whether the queues have started."""
        return self._ownership is not None

    @property
    def engine(self) -> "QueueEngine | None":
        """The engine; None before the first use, and while another node is the broker."""
        return None if self._ownership is None else self._ownership.engine_if_here

    @property
    def term(self) -> int:
        """The term in which this node alone owns a store on a server; 0 for other stores."""
        return self._store.term if not self.is_shared and isinstance(self._store, OwnedStore) else 0

    @property
    def batches(self) -> tuple[int, int]:
        """See `ServerStore.batches`; zeros without a `term`."""
        return self._store.batches if self.term and isinstance(self._store, ServerStore) else (0, 0)

    def hosted(self) -> list[HostedQueue]:
        """Return the queues of all realms, here and at other members."""
        return [each for of_realm in self.hosts.values() for each in of_realm()]

    def status(self) -> dict[str, object]:
        """Return the present broker of the queues."""
        return unshared_status(self._store) if self._ownership is None else self._ownership.status()

    def problem(self) -> str:
        """Return why the store fails; empty while it works."""
        return "" if self._ownership is None else self._ownership.problem()

    def is_down(self) -> bool:
        """Whether the `problem` makes the node unready: see `StoreHealth.is_down`."""
        return self._ownership is not None and self._ownership.is_down()

    def trace_to(self, log: TraceLog | None) -> None:
        """Write the events of queues to this trace from now on; None ends that."""
        self._log = log
        if self._ownership is not None:
            self._ownership.trace_to(log)


class QueueServiceOnDemand:
    """Starts the `QueueService` of a realm for the first program or verified member that needs it."""

    def __init__(
        self,
        host: Host,
        gate: RealmGate,
        realm_id: RealmId,
        limits: Limits,
        store: NodeQueueStore,
        rng: Rng,
        naming: Callable[[], "QueueNaming"],
    ) -> None:
        """``naming``: returns the keeper of the realm's queue names, which is made later because it uses this."""
        self._naming = naming
        self._host = host
        self._gate = gate
        self._realm_id = realm_id
        self._limits = limits
        self._store = store
        self._rng = rng
        self._service: QueueService | None = None
        self._nursery: trio.Nursery | None = None
        self._serving = ExitStack()
        self._is_draining = False
        self._counters: Counter[str] = Counter()

    def service(self) -> "QueueService":
        """Return the service; the first call starts it."""
        if self._service is None:
            queues = OwnedQueues(self._store.ownership(), self._store.rights)
            self._service = QueueService(
                self._host,
                self._gate,
                self._realm_id,
                self._limits,
                queues,
                rng=self._rng,
                naming=self._naming(),
            )
            self._naming().note_change()
            if self._nursery is not None:
                self._serving.enter_context(self._service.serving(self._nursery))
        return self._service

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        protocol = queue_protocol(self._realm_id)
        async with shared_nursery(self._serve_in):
            with self._serving:
                self._host.set_stream_handler(protocol, self._accept)
                self._serving.callback(self._host.remove_stream_handler, protocol)
                if self._store.is_started:  # stored schedules and distributed queues work without a caller
                    self.service()
                task_status.started()
                await trio.sleep_forever()

    def _serve_in(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery

    async def _accept(self, stream: ByteStream) -> None:
        if self._service is None and self._gate.is_verified(stream.connection):
            with suppress(OSError):  # no free descriptor: the member's next stream tries again
                await load_queue_modules()
                self.service()
        if self._service is None:
            self._counters["links_refused_not_started"] += 1
            stream.reset()
        elif self._is_draining:
            stream.reset()
        else:
            await self._service.accept(stream)

    async def drain(self) -> None:
        """See `QueueService.drain`."""
        self._is_draining = True
        if self._service is not None:
            await self._service.drain()

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return {**self._counters, **({} if self._service is None else self._service.counters())}

    def stats(self) -> object:
        """Return the values of this moment; none before the first use."""
        return dict[str, object]() if self._service is None else self._service.stats()
