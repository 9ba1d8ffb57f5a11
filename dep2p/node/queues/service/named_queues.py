"""The queues of a realm by name: this node's own, or else that of the name's owner."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

import trio
from cachetools import FIFOCache

from dep2p.errors import QueueNotFoundError
from dep2p.node.queues.access import Rights
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.consumer import Consumer
from dep2p.node.queues.service.realm_queues import LocalQueues, MemberQueueService, RealmQueues, RemoteQueues
from dep2p.node.queues.types import UNREACHABLE_ERRORS, SubscribeOptions
from dep2p.protocols.queues import admin
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, QueueRequest
from dep2p.protocols.queues.hosts import HostedQueue, chosen_host
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.types import PeerId

_STAY_HERE: Final = (
    admin.CreateQueue,
    admin.DeleteQueue,
    admin.DeleteChannel,
    admin.DeleteDeadLetters,
    admin.EmptyQueue,
)
"""A mistake about who has a queue must not destroy another member's jobs."""
_REMEMBERED_MAX: Final = 1_000


class QueueNaming(Protocol):
    """The keeper of a realm's queue names."""

    async def search(self, name: str) -> Sequence[HostedQueue]:
        """Return the queues that a name can mean."""
        ...

    async def find_rival(self, name: str) -> PeerId | None:
        """Return another member that claims the name of one of this node's queues."""
        ...

    def note_change(self) -> None:
        """Note that the service has started, or that a queue may have been created or deleted."""
        ...


class NameOwners:
    """The other members that own queue names, remembered until a call to one fails."""

    def __init__(self, ownership: StoreOwnership, naming: QueueNaming | None) -> None:
        self._naming = naming
        self.known: FIFOCache[str, PeerId] = FIFOCache(_REMEMBERED_MAX)
        self._ownership = ownership
        self._turns: dict[str, trio.StrictFIFOLock] = {}
        self._unanswered: set[str] = set()
        """The names whose search is running, has failed or was cancelled."""

    async def find(self, name: str) -> PeerId | None:
        """Return the owner, unless that is this node, its failover group or nobody. Raises QueueExistsError."""
        if name in self.known and name not in self._turns:
            return self.known[name]
        # Publishes that wait for one search go on in the order of their calls.
        turn = self._turns.setdefault(name, trio.StrictFIFOLock())
        is_first = not turn.locked()
        try:
            async with turn:
                # One search also answers those behind it that nobody has the queue.
                return await self._search(name) if is_first or name in self._unanswered else self.known.get(name)
        finally:
            if not turn.locked() and self._turns.get(name) is turn:
                del self._turns[name]
                self._unanswered.discard(name)

    async def _search(self, name: str) -> PeerId | None:
        self._unanswered.add(name)
        found = () if self._naming is None else await self._naming.search(name)
        if found and not (owner := chosen_host(name, found)).is_here and owner.host not in self._ownership.nodes:
            self.known[name] = owner.host
        self._unanswered.discard(name)
        return self.known.get(name)


class NamedQueues(LocalQueues):
    """The result of ``queues.of``. It creates and deletes on this node only."""

    def __init__(
        self, ownership: StoreOwnership, rights: Rights, namespace: str, service: MemberQueueService, owners: NameOwners
    ) -> None:
        super().__init__(ownership, rights, namespace, service)
        self.here: LocalQueues = LocalQueues(ownership, rights, namespace, service)
        """The queues of this node alone."""
        self._members = service
        self._owners = owners

    async def owner_of(self, name: str) -> PeerId | None:
        """Return the other member that calls about a queue go to, if any. Raises QueueExistsError."""
        engine = self._ownership.engine_if_here
        if engine is not None and (self._namespace, name) in engine.registry.queues:
            return None
        return await self._owners.find(name)

    async def _at_host[T](self, name: str, call: Callable[[RealmQueues], Awaitable[T]]) -> T:
        # Trying it is the only test that also works on a standby, which cannot look into its store.
        try:
            return await call(self.here)
        except QueueNotFoundError:
            if (owner := await self.owner_of(name)) is None:
                raise
        try:
            return await self._at_owner(name, owner, call)
        except QueueNotFoundError:
            if (later := await self.owner_of(name)) is None or later == owner:
                raise
        return await self._at_owner(name, later, call)

    async def _at_owner[T](self, name: str, owner: PeerId, call: Callable[[RealmQueues], Awaitable[T]]) -> T:
        try:
            return await call(RemoteQueues(self._members, owner))
        except (QueueNotFoundError, *UNREACHABLE_ERRORS):
            self._owners.known.pop(name, None)
            raise

    async def ask[R: AdminReply](self, request: AdminRequest[R]) -> R:
        seen: object = request
        if not isinstance(seen, QueueRequest) or isinstance(seen, _STAY_HERE):
            return await self.here.ask(request)
        return await self._at_host(seen.queue, lambda queues: queues.ask(request))

    async def publish_batch(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        return await self._at_host(name, lambda queues: queues.publish_batch(name, messages, timeout_s))

    async def publish_sequenced(
        self, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int], destination: str = ""
    ) -> list[tuple[int, int]]:
        return await self._at_host(
            name, lambda queues: queues.publish_sequenced(name, messages, publisher, destination)
        )

    async def destinations(self, name: str, messages: Sequence[WireMessage], *, is_stale: bool = False) -> list[str]:
        return await self._at_host(name, lambda queues: queues.destinations(name, messages, is_stale=is_stale))

    async def open_consumer(self, name: str, channel: str, options: SubscribeOptions) -> Consumer:
        return await self._at_host(name, lambda queues: queues.open_consumer(name, channel, options))

    def is_off_partition(self, name: str, key: str, message_id: str) -> bool:
        owner = self._owners.known.get(name)
        queues = self.here if owner is None else RemoteQueues(self._members, owner)
        return queues.is_off_partition(name, key, message_id)
