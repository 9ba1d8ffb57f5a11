"""The parts of a queue engine that other parts use, as interfaces."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Protocol

from msgspec import Struct

from dep2p.node.queues.broker.inbox import SharedDeliveries
from dep2p.node.queues.public.broker import QueueBroker
from dep2p.protocols.queues.admin import CopyInfo
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.operations.consumers import CheckConsumers, GoneConsumers
from dep2p.protocols.queues.operations.copies import ChannelSighting
from dep2p.protocols.queues.operations.durables import DurablePage, SetAsideList
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.registry.changes import QueueChanges
from dep2p.protocols.queues.registry.registry import QueueRegistry
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.storage.queue_store import QueueStore
from dep2p.storage.sqlite.history import BlockHistory


class EngineCore(Protocol):
    """A registry of queues that is bound to a store and to time."""

    @property
    def store(self) -> QueueStore: ...

    @property
    def blocks(self) -> BlockHistory | None: ...

    @property
    def registry(self) -> QueueRegistry: ...

    @property
    def captures(self) -> Mapping[str, "CaptureHost"]: ...

    @property
    def now(self) -> Callable[[], float]:
        """The clock of deadlines: trio's."""
        ...

    @property
    def wall_us(self) -> Callable[[], int]:
        """Unix microseconds that never go back in this process."""
        ...

    @property
    def changed(self) -> Callable[[], None]:
        """Say that there may be changes to commit or messages to deliver."""
        ...

    @property
    def when_durable(self) -> Callable[[Callable[[], None]], None]:
        """Call something when all changes until now, except publishes, are durable."""
        ...

    async def flush(self) -> None:
        """Return when all changes until now, except publishes, are durable. Raises StoreError."""
        ...

    async def call[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Run a function in the store's thread, after the work that is there."""
        ...

    async def change[T](self, namespace: str, name: str, plan: Callable[[QueueChanges], Callable[[], T]]) -> T:
        """Commit a change of a queue, then make it in memory. Raises StoreError."""
        ...

    def start_soon(self, run: Callable[[], Awaitable[None]], what: str) -> bool:
        """Start a task that ends with the engine; False when the engine does not run."""
        ...

    async def loaded(self, namespace: str, name: str) -> Queue:
        """The queue, with its state in memory. Raises QueueNotFoundError."""
        ...


class ShardPublisher(Protocol):
    """A distributed queue, which takes payloads as they are: that of a schedule may be sealed already."""

    async def destinations(self, messages: Sequence[WireMessage], *, is_stale: bool) -> list[str]:
        """Return the destination of each message."""
        ...

    async def publish_sequenced(
        self, destination: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int]
    ) -> list[tuple[int, int]]:
        """Publish under a number that counts once."""
        ...


class RealmReach(Struct, frozen=True):
    """The parts of a joined realm that the engine's own work needs: schedules, and the copy of a shard."""

    distributed: Callable[[str], ShardPublisher]
    """Return a queue on several nodes whose controller this node is, by its name."""
    at: Callable[[str], QueueBroker]
    """Return the queues of a member, by its peer id."""
    admit_bytes: Callable[[str, int], None]
    """Raises QueueFullError if this many more bytes in the queue of that name exceed its maker's quota."""
    ask_node: Callable[[str, CheckConsumers], Awaitable[GoneConsumers]]
    """Ask a member itself, and not the broker of its failover group."""


class OperatingEngine(EngineCore, Protocol):
    """The engine, as schedules and moving shards use it."""

    @property
    def realms(self) -> Mapping[str, RealmReach]: ...

    async def publish(
        self,
        namespace: str,
        name: str,
        messages: Sequence[NewMessage],
        *,
        timeout_s: float | None = None,
        publisher: tuple[bytes, int] | None = None,
        author: bytes = b"",
    ) -> list[tuple[int, int]]:
        """Publish all messages or none; durable on return."""
        ...


class ReceivingEngine(EngineCore, Protocol):
    """The engine, as receivers use it."""

    @property
    def consumers_max(self) -> int: ...

    def check_absent(self, channel: Channel) -> None:
        """Find out whether the members of an exclusive channel that have no link have ended."""
        ...

    async def create_channel(
        self, namespace: str, name: str, channel: str, *, from_start: bool = False, exclusive: bool = False
    ) -> None:
        """Make a channel; durable on return. A channel that is there stays as it is."""
        ...


class ConsumerEngine(EngineCore, Protocol):
    """The engine, as consumers use it."""

    shared_deliveries: SharedDeliveries

    def is_held(self) -> bool:
        """Whether no other node can have the store by now."""
        ...

    def detach(self, channel: Channel, consumer: "AttachedConsumer") -> None:
        """Release the messages of a consumer that is gone."""
        ...


class AttachedConsumer(Protocol):
    """A consumer, as the engine uses it."""

    @property
    def consumer_id(self) -> str: ...

    def detach(self, now: float) -> None:
        """Leave the channel."""
        ...


class DurableNameAdmin(Protocol):
    """The durable names of a capturing queue (`dep2p.node.history.capture.positions.durable_names`)."""

    async def page(self, after: str) -> DurablePage: ...
    async def move(self, durable: str, to: str | float | None) -> None: ...
    async def set_aside(self, durable: str, after: str = "") -> SetAsideList: ...
    async def drop_set_aside(self, durable: str, ids: Sequence[str] | None) -> int: ...


class ShadowedChannels(Protocol):
    """The channels of other copies, as a capturing queue knows them (`ChannelHeir`)."""

    def sightings(self, channel: str, member: str) -> tuple[ChannelSighting, ...]:
        """Describe the channels of a name to a member."""
        ...

    def dismiss(self, channel: str) -> bool:
        """Give up the channels of a name whose copies are gone, and return whether there was one."""
        ...

    async def continue_lineage(self, channel: str, lineage: str) -> None:
        """Create a channel with its progress, if its copy is gone and that progress is known. Raises StoreError."""
        ...

    async def continue_for(self, channel: str, member: str) -> None:
        """Do so for the channel that a member has consumed. Raises ChannelNotFoundError if its progress is unknown."""
        ...


class CaptureHost(Protocol):
    """The part of a joined realm that fills its capturing queues."""

    @property
    def own(self) -> str:
        """The peer id of this node."""
        ...

    def shadowed_channels(self, queue: Queue) -> ShadowedChannels | None:
        """Return what a queue knows of the other copies' channels; None while it is not capturing."""
        ...

    def check(self, name: str, pattern: str, maker: str) -> None:
        """Check a new capturing queue. ``maker``: the member that asks, or empty. Raises ``ValueError``,
        AccessDeniedError."""
        ...

    def durable_names(self, name: str) -> DurableNameAdmin:
        """Return the durable names of a queue. Raises QueueNotFoundError."""
        ...

    async def retry_set_aside(self, name: str, durable: str, ids: Sequence[str] | None) -> int:
        """Have a durable name's subscription try some or all of its failed messages now, and return how many.

        Raises QueueNotFoundError, QueueMessageNotFoundError, and ``ValueError`` if no subscription can be asked.
        """
        ...

    def copies_of(self, name: str) -> tuple[CopyInfo, ...]:
        """Say how far a queue is behind the other copies of its capture."""
        ...

    def unconfirmed(self, name: str) -> int:
        """See `QueueInfo.unconfirmed`."""
        ...

    def unindexed(self, name: str) -> int:
        """See `QueueInfo.unindexed`."""
        ...

    def history_fits_s(self, name: str) -> float | None:
        """See `QueueInfo.history_fits_s`."""
        ...

    async def review(self) -> None:
        """Start and stop capturing, to match the queues of the store."""
        ...

    async def until_known(self, name: str) -> None:
        """Wait until the connected members know the capture of a queue, if that is new."""
        ...
