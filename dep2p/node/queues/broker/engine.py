"""The durable queues of one node: the pure core, bound to a store and to time.

One engine for a node and all its realms; a namespace is a realm's id, or "" for what only programs of this machine
reach.
"""

import contextlib
import copy
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import trio
from msgspec import Struct, field

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.seams import entropy
from dep2p.errors import (
    ChannelNotFoundError,
    Dep2pError,
    ProtocolError,
    QueueExistsError,
    QueueFullError,
    QueueIsDistributedError,
    QueueNotFoundError,
    StoreError,
    StreamClosedError,
)
from dep2p.node.queues.access import Access, Rights
from dep2p.node.queues.broker.absent_consumers import AbsentConsumers
from dep2p.node.queues.broker.awaited_repairs import AwaitedRepairs
from dep2p.node.queues.broker.commit_loop import CommitLoop
from dep2p.node.queues.broker.copy_channels import continue_if_gone, note_worker
from dep2p.node.queues.broker.dead_letters import DeadLetters
from dep2p.node.queues.broker.exclusive_consumer import BrokerGroupMember
from dep2p.node.queues.broker.exclusive_port import LocalPort
from dep2p.node.queues.broker.expected_workers import ExpectedWorkers
from dep2p.node.queues.broker.first_filter import require_no_loss
from dep2p.node.queues.broker.inbox import SharedDeliveries
from dep2p.node.queues.broker.inspector import QueueInspector
from dep2p.node.queues.broker.interfaces import AttachedConsumer, CaptureHost, RealmReach
from dep2p.node.queues.broker.local_consumer import LocalConsumer
from dep2p.node.queues.broker.operations.moves import MovingShards
from dep2p.node.queues.broker.operations.schedules import QueueSchedules
from dep2p.node.queues.broker.operations.stats import ChannelFigures
from dep2p.node.queues.broker.pending_publish import JoinedPublish, OnPublished, Pending, WaitedPublish
from dep2p.node.queues.broker.receive import SimpleReceivers
from dep2p.node.queues.broker.stall_watch import StallWatch
from dep2p.node.queues.broker.waiting_publishes import WaitingPublish
from dep2p.node.queues.ordered_consumer import ExclusiveConsumer
from dep2p.node.queues.own_consumers import OwnConsumers
from dep2p.node.queues.types import SubscribeOptions
from dep2p.node.tracing.event_log import PROGRAM, TraceLog
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.consumer import ConsumerWindow
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.names import is_ephemeral
from dep2p.protocols.queues.options import QueueOptions
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.records import StoreBatch
from dep2p.protocols.queues.registry.changes import QueueChanges
from dep2p.protocols.queues.registry.registry import QueueRegistry
from dep2p.protocols.queues.repeated_create import options_to_create
from dep2p.protocols.queues.wire.exclusive import MEMBER_BYTES
from dep2p.storage.queue_commit import QueueCommit
from dep2p.storage.queue_store import QueueStore
from dep2p.storage.shared_store import OwnedStore
from dep2p.storage.sqlite.history import BlockHistory
from dep2p.storage.sqlite.store import SqliteStore

logger: logging.Logger = logging.getLogger("dep2p.queues")

_DEFAULTS: Final = SubscribeOptions()
_BYTES_MAX: Final = 67_108_864
_JOINED_ITEMS: Final = 256
_JOINED_BODY_BYTES: Final = 16_384
"""Bounds of a joined publish and of its messages, so that it fits into one commit."""


class EngineBounds(Struct, frozen=True, kw_only=True):
    """Bounds of a queue engine. Above the bounds of pending messages and bytes, those of all queues that wait to become
    durable, publishers wait, and other members are refused."""

    pending_bytes_max: int = 67_108_864
    pending_items_max: int = 65_536
    queues_max: int = 100_000
    consumers_max: int = 100_000


class NodeOfEngine(Struct, frozen=True, kw_only=True):
    """What an engine has from its node. It outlasts the engine, of which a failover group makes one for each term."""

    realms: dict[str, RealmReach] = {}
    """The joined realms, by id."""
    captures: Mapping[str, CaptureHost] = {}
    """Their captures of topics."""
    consumers: OwnConsumers = field(default_factory=OwnConsumers)
    brokers: Callable[[], Sequence[str]] = tuple
    """Returns the nodes that share the store."""
    on_unwritable: Callable[[StoreError], None] = lambda _error: None
    """Called when only a restart can make the store work again."""


class QueueEngine:
    """The queues of a node. Everything but `run` may be called while `run` runs in another task of the same trio
    thread.

    Raises, as the name says: QueueNotFoundError, ChannelNotFoundError, QueueExistsError, QueueFullError,
    MessageTooLargeError, StoreFullError, StoreError, and ``ValueError`` for malformed names and options.
    """

    def __init__(
        self,
        store: QueueStore,
        *,
        defaults: QueueOptions | None = None,
        rights: Rights | None = None,
        bounds: EngineBounds | None = None,
        node: NodeOfEngine | None = None,
        lacks_disk: bool = False,
        drops_removed: bool = False,
    ) -> None:
        """``lacks_disk``: the store is in memory although nobody has chosen that, so it takes only ephemeral queues.
        ``drops_removed``: the messages of removed members are not delivered."""
        node = node or NodeOfEngine()
        self._lacks_disk = lacks_disk
        self.store = store
        self.blocks: BlockHistory | None = store.history if isinstance(store, SqliteStore) else None
        """The history of captures, if the store keeps it in blocks."""
        self.registry: QueueRegistry = QueueRegistry(
            has_blocks=self.blocks is not None,
            dropped_authors=rights.removed_authors if drops_removed and rights is not None else None,
            on_too_many_dead_letters=self._trim_dead_letters,
        )
        self.defaults: QueueOptions = defaults or QueueOptions()
        """Options of queues whose maker sets none."""
        self.is_held: Callable[[], bool] = store.is_held if isinstance(store, OwnedStore) else lambda: True
        """Whether no other node can have the store by now: only then may leases be promised without a commit."""
        self._bounds = bounds or EngineBounds()
        self._pending = Pending()
        self._rights = rights
        self._consumers: dict[str, LocalConsumer] = {}
        self._consumer_number = 0
        self._load_turns: dict[Queue, trio.StrictFIFOLock] = {}
        self._loading: dict[Queue, trio.Event] = {}
        self._before_load: dict[tuple[str, str], list[tuple[Callable[[], None], OnPublished]]] = {}
        """Publishes that wait for their queue to load, in order: a publisher's numbers must rise."""
        self._joined: dict[Queue, JoinedPublish] = {}
        """Single messages from this scheduler step, which are batched into one publish."""
        loop = self._loop = CommitLoop(
            store, self.registry, rights, self._stop_consumers, self._take_joined, node.on_unwritable
        )
        self.commits: QueueCommit = loop.commits
        self.repairs: AwaitedRepairs = loop.repairs
        # Bound directly to the loop's methods: an extra call per message would be measurable.
        self.now: Callable[[], float] = loop.now
        """The clock of deadlines: trio's, in seconds."""
        self.wall_us: Callable[[], int] = loop.wall_us
        """Unix microseconds, without the short glitches of the machine's clock."""
        self.shared_deliveries: SharedDeliveries = SharedDeliveries(loop.wall_us)
        self.changed: Callable[[], None] = loop.changed
        """Wake the loop: there may be changes to commit or messages to deliver."""
        self.when_durable: Callable[[Callable[[], None]], None] = loop.when_durable
        """Call something when all changes until now, except publishes, are durable."""
        self.inspector: QueueInspector = QueueInspector(self)
        """Describes queues and messages."""
        self.dead_letters: DeadLetters = DeadLetters(self, self._pending)
        self.simple: SimpleReceivers = SimpleReceivers(self)
        """The receivers: messages that simple consumers hold, without a subscription."""
        self.figures: ChannelFigures = ChannelFigures(self, self.inspector)
        self.schedules: QueueSchedules = QueueSchedules(self, {} if rights is None else rights.removed_authors)
        self.moving: MovingShards = MovingShards(self)
        self.absent: AbsentConsumers = AbsentConsumers(self, node.consumers, node.brokers)
        self.stalls: StallWatch = StallWatch(self)
        self.workers: ExpectedWorkers = ExpectedWorkers(self)
        self.realms: dict[str, RealmReach] = node.realms
        """The joined realms, by id."""
        self.captures: Mapping[str, CaptureHost] = node.captures
        """Their captures of topics."""

    def _trim_dead_letters(self, queue: Queue, channel: Channel) -> None:
        self.dead_letters.trim_soon(queue, channel)

    def trace_to(self, log: TraceLog | None) -> None:
        """Write events to this trace from now on; None ends that."""
        self._loop.trace_to(log)

    async def open(self, definitions: dict[str, bytes] | None = None) -> None:
        """Open the store and read the names of its queues; none is loaded. Raises StoreError.

        ``definitions``: those of a store that is open already.
        """
        await self._loop.open(definitions)

    def start_empty(self, nursery: trio.Nursery | None) -> None:
        """Do `open` and `run` at once, on an open store without definitions. None: the node has ended."""
        self._loop.start_empty(nursery)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Commit, deliver and read until cancelled."""
        # Retained messages must expire even in a queue that no program uses.
        aging = [
            key for key, queue in self.registry.queues.items() if queue.options.retention_s or queue.batches.by_name
        ]
        if aging:
            self.when_durable(partial(self.load_soon, aging))
        if any(queue.schedules for queue in self.registry.queues.values()):
            self.when_durable(self.schedules.start)
        await self._loop.run(task_status=task_status)

    def start_soon(self, run: Callable[[], Awaitable[None]], what: str) -> bool:
        """Start a task that ends with the engine; False when the engine does not run. Its error goes to the log."""
        nursery = self._loop.nursery
        if nursery is not None:
            nursery.start_soon(run_contained, run, what)
        return nursery is not None

    def lose(self, error: Dep2pError) -> None:
        """End: another node owns the store. Nothing is written or delivered any more, and all waiters get the error."""
        self._loop.lose(error)

    async def flush(self) -> None:
        """Return when all changes until now are durable, except publishes, whose callers wait themselves.

        Raises StoreError when a write fails now; the loop tries it again.
        """
        await self._loop.flush()

    async def call[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Run a function in the store's thread, after the pending work."""
        return await self._loop.call(function, *arguments)

    async def aclose(self) -> None:
        """After `run`: write what was taken, close the store, and end the consumers that are left. Idempotent."""
        if self.lost is None:
            self.simple.store_holds()
            self.workers.store()
        await self._loop.aclose()
        for consumer in list(self._consumers.values()):
            consumer.stop_because("this node is closed")

    def _stop_consumers(self, error: Dep2pError) -> None:
        for consumer in list(self._consumers.values()):
            consumer.stop(error)

    @property
    def lost(self) -> Dep2pError | None:
        """The reason why this engine has ended: another node owns the store."""
        return self._loop.lost

    @property
    def consumers_max(self) -> int:
        """The most consumers and receivers at once."""
        return self._bounds.consumers_max

    # Queues

    def queue_names(self, namespace: str) -> list[str]:
        """List the names of a namespace's queues, sorted."""
        return self.registry.names(namespace)

    def namespaces(self) -> list[str]:
        """List the namespaces that have queues."""
        return sorted({namespace: None for namespace, _name in self.registry.queues})

    def options_from(self, given: Mapping[str, object]) -> QueueOptions:
        """Make options: the given ones over the node's defaults."""
        return options_to_create(given, self.defaults, None)

    async def change[T](self, namespace: str, name: str, plan: Callable[[QueueChanges], Callable[[], T]]) -> T:
        """Commit a change of a queue, then make it in memory. With an error nothing has changed, unless it is
        StoreUnknownError."""
        queue = await self.loaded(namespace, name)

        def write(batch: StoreBatch) -> Callable[[], T]:
            if queue.is_deleted:
                raise QueueNotFoundError(f"the queue {name!r} was deleted just now")
            self.registry.at(self.wall_us())
            return plan(QueueChanges(self.registry, queue, batch))

        return await self._loop.change(namespace, name, write)

    async def create_queue(
        self,
        namespace: str,
        name: str,
        options: QueueOptions | None = None,
        made_by: str = "",
        access: Access | None = None,
    ) -> None:
        """Make a queue; durable on return. An existing queue with the same options only gets the ``access``."""
        if self._lacks_disk and not is_ephemeral(name):
            raise StoreError(
                f"the node has no disk, so the messages of the queue {name[:80]!r} would end with its program. Open it "
                'with a data_dir, or with queues=QueueSettings(store="memory") if they may be lost'
            )
        registry = self.registry

        def write(batch: StoreBatch) -> Callable[[], object]:
            if len(registry.queues) + len(batch.definitions.keys() - {"ids"}) >= self._bounds.queues_max:
                raise QueueFullError(f"too many queues on this node (limit {len(registry.queues)}): delete one")
            queue = registry.new_queue(namespace, name, options or self.defaults, made_by)
            changes = QueueChanges(registry, queue, batch)
            return changes.create() if access is None else self._with_access(changes, changes.create(), access)

        await self._loop.change(namespace, name, write)

    async def delete_queue(self, namespace: str, name: str) -> None:
        """Delete a queue with all its messages."""
        await self.change(namespace, name, lambda changes: self._with_access(changes, changes.delete(), None))

    def _with_access[T](self, changes: QueueChanges, apply: Callable[[], T], access: Access | None) -> Callable[[], T]:
        """Add a queue's new access rules to a change; None removes them."""
        if self._rights is None:
            return apply
        set_access = self._rights.plan(changes.queue.namespace, changes.queue.name, access, changes.batch.definitions)

        def both() -> T:
            set_access()
            return apply()

        return both

    async def create_channel(
        self,
        namespace: str,
        name: str,
        channel: str,
        *,
        from_start: bool = False,
        filter_text: str = "",
        exclusive: bool = False,
        ack_floors: Mapping[int, int] | None = None,
    ) -> None:
        """Make a channel; durable on return. An existing channel is unchanged. With ``ack_floors`` it begins
        behind these numbers, by partition.

        Raises ``ValueError`` (name, filter), QueueExistsError when it is there with another filter or strategy.
        """

        def plan(changes: QueueChanges) -> Callable[[], Channel]:
            queue = changes.queue
            if channel in queue.channels:
                return partial(_channel, queue, channel, filter_text, exclusive=exclusive)
            new = queue.new_channel(channel, filter_text, exclusive=exclusive)
            return changes.add_channel(
                new, ack_floors or queue.start(from_start), "start" if from_start or ack_floors else None
            )

        await self.change(namespace, name, plan)

    async def expand(self, namespace: str, name: str, partitions: int) -> list[int]:
        """Expand a queue to this number of partitions in all. Return the ids of the new ones, when they are durable.

        Raises ``ValueError`` when it has more already, or for too many.
        """
        return await self.change(namespace, name, lambda changes: changes.expand(partitions))

    async def serve(self, namespace: str, name: str, low: int, high: int) -> int:
        """The queue is a shard of that range of keys of a distributed one from now on; gives the last number it has
        given, when that is durable. Raises ``ValueError`` for more than it has."""
        last_seq = (await self.loaded(namespace, name)).serve(low, high)
        await self.flush()
        return last_seq

    async def delete_channel(self, namespace: str, name: str, channel: str) -> None:
        """Delete a channel with its dead letters."""
        await self.change(namespace, name, lambda changes: changes.delete_channel(channel))

    async def pause(self, namespace: str, name: str, channel: str | None = None) -> None:
        """Pause delivery in one channel or in all."""
        await self.change(namespace, name, lambda changes: changes.set_paused(True, channel))

    async def resume(self, namespace: str, name: str, channel: str | None = None) -> None:
        """Resume delivery."""
        await self.change(namespace, name, lambda changes: changes.set_paused(False, channel))

    async def empty(self, namespace: str, name: str, channel: str | None = None) -> int:
        """Drop the messages that wait; return how many."""
        return await self.change(namespace, name, lambda changes: changes.empty(channel))

    async def loaded(self, namespace: str, name: str) -> Queue:
        """Return a queue with its state in memory. Raises QueueNotFoundError."""
        queue = self.registry.find(namespace, name)
        while not queue.is_loaded:
            under_way = self._loading.get(queue)
            if under_way is not None:
                await under_way.wait()
                continue
            done = self._loading[queue] = trio.Event()
            try:
                records = {each: await self.call(self.store.load_partition, each) for each in queue.partition_ids}
                with_dead = {id_: None for each in records.values() for id_, last in each.last_dead_id.items() if last}
                dead_items = {each: await self.call(self.store.count_dead_letters, each) for each in with_dead}
                held = await self.simple.read_held(queue)
                self.registry.at(self.wall_us())
                self.registry.load(queue, records)
                self.simple.restore_holds(queue, held)
                self.workers.restore(queue)
                self.moving.note_loaded(queue)
                for channel in queue.channels.values():
                    channel.dead_items = dead_items.get(channel.id, 0)
                self.changed()
            finally:
                del self._loading[queue]
                done.set()
        return queue

    async def _loaded_in_turn(self, namespace: str, name: str) -> Queue:
        """Do `loaded`, and let publishers go on in the order of their calls."""
        queue = self.registry.find(namespace, name)
        turn = self._load_turns.setdefault(queue, trio.StrictFIFOLock())
        try:
            async with turn:
                return await self.loaded(namespace, name)
        finally:
            if not turn.locked() and self._load_turns.get(queue) is turn:
                del self._load_turns[queue]

    def load_soon(self, queues: Sequence[tuple[str, str]]) -> None:
        """Load queues, by namespace and name, one after the other, beside everything else."""
        nursery = self._loop.nursery
        if nursery is not None and queues:
            nursery.start_soon(run_contained, partial(self._load_each, queues), "loading the queues of a member")

    async def _load_each(self, queues: Sequence[tuple[str, str]]) -> None:
        for namespace, name in queues:
            try:
                await self.loaded(namespace, name)
            except (
                Dep2pError
            ) as error:  # deleted meanwhile, or a store that cannot read now: its own callers hear of it
                logger.debug("the queue %r was not loaded: %s", name, error)

    # Publishing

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
        """Publish all messages or none. Return the ids, as (partition, seq), when all are durable.

        Waits for room, at most ``timeout_s`` seconds (forever when None; 0 does not wait), then raises QueueFullError.
        Calls that share a key keep their order while they wait.
        Cancelled, it may or may not have been taken: with a ``publisher`` it can be repeated without harm.
        """
        queue = self.registry.queues.get((namespace, name))
        if queue is None or not queue.is_loaded or queue in self._load_turns:
            queue = await self._loaded_in_turn(namespace, name)
        message = messages[0] if len(messages) == 1 and publisher is None and not author else None
        if message is not None and not message.dedup_id and len(message.body) <= _JOINED_BODY_BYTES:
            joined = self._joined.get(queue)
            if joined is None and queue.joins_publishes and queue not in self._loop.room:
                joined = self._joined[queue] = JoinedPublish()
            if joined is not None:
                at = len(joined.messages)
                joined.messages.append(message)
                try:
                    if at == _JOINED_ITEMS - 1:
                        self._take_joined()
                    elif not at:
                        await self._take_joined_soon()
                    await joined.done.wait()
                except BaseException:
                    joined.left.add(at)
                    if at in joined.alone:
                        self._loop.room.leave(joined.alone[at][0])
                    raise
                if joined.points is not None:
                    return [joined.points[at]]
                if not joined.alone:
                    error = joined.error
                    if error is not None and not (isinstance(error, StoreError) and error.is_about_batch):
                        raise copy.copy(error)
                    self._offer_each(queue, joined)  # another task's message may have caused the error
                return await self._outcome(*joined.alone[at], timeout_s)
        self._take_joined()  # they came first
        return await self._outcome(*self._offer(queue, messages, publisher, author), timeout_s)

    async def _take_joined_soon(self) -> None:
        """Let other tasks join the batch during this scheduler step. A refusal must not wait for a disk."""
        if self.commits.is_prompt and not self._loop.is_closing:
            self.commits.kick()
        else:
            await trio.lowlevel.cancel_shielded_checkpoint()
            self._take_joined()

    def _take_joined(self) -> None:
        """Pass the batched publishes to their queues. If one is refused, its messages are retried individually."""
        if not self._joined:
            return
        waiting, self._joined = self._joined, {}
        for queue, joined in waiting.items():
            if not self._take_whole(queue, joined.messages, joined):
                self._offer_each(queue, joined)
                joined.done.set()

    def _offer_each(self, queue: Queue, joined: JoinedPublish) -> None:
        """Offer the messages of a refused batch one by one. Their tasks cannot, because they wake in any order."""
        for at, message in enumerate(joined.messages):
            joined.alone[at] = self._offer(queue, (message,))
            if at in joined.left:
                self._loop.room.leave(joined.alone[at][0])

    def _take_whole(self, queue: Queue, messages: Sequence[NewMessage], joined: WaitedPublish) -> bool:
        """Pass the messages of several callers to their queue as one publish, and return whether it took them."""
        size = sum([len(message.body) for message in messages])
        bounds, pending = self._bounds, self._pending
        if (
            not queue.is_deleted
            and not queue.is_full(len(messages), size)
            and size <= min(queue.options.bytes_max, bounds.pending_bytes_max)
            and pending.items + len(messages) <= bounds.pending_items_max
        ):
            with contextlib.suppress(Exception):  # the caller that caused the error gets it again
                self._take(queue, messages, joined.finish, is_joined=True)
                return True
        return False

    async def publish_joined(self, namespace: str, name: str, messages: Sequence[NewMessage]) -> list[tuple[int, int]]:
        """Publish one message for each of several callers. Returns no ids if each must `publish` its own."""
        queue, joined = self.registry.queues.get((namespace, name)), WaitedPublish()
        if queue is None or not queue.is_loaded or not queue.joins_publishes or queue in self._loop.room:
            return []
        if queue in self._load_turns:
            return []
        self._take_joined()  # they came first
        try:
            return await joined.wait() if self._take_whole(queue, messages, joined) else []
        except StoreError as error:
            if error.is_about_batch:
                return []
            raise

    def _offer(
        self,
        queue: Queue,
        messages: Sequence[NewMessage],
        publisher: tuple[bytes, int] | None = None,
        author: bytes = b"",
    ) -> tuple[WaitingPublish, WaitedPublish]:
        """Give a publish to its queue, or put it in line for room. Returns the two stages for `_outcome`."""
        publish = WaitedPublish()

        def take(is_behind: bool) -> None:
            # A queue that was deleted and made again in one commit still takes the messages.
            present = self.registry.find(queue.namespace, queue.name) if queue.is_deleted else queue
            try:
                self._take(present, messages, publish.finish, publisher, author, is_behind=is_behind)
            except QueueFullError as error:
                size, options = sum([len(message.body) for message in messages]), present.options
                error.is_about_batch |= len(messages) > options.items_max or size > options.bytes_max
                raise

        self._loop.room.enter(waiting := WaitingPublish(queue, messages, take))
        return waiting, publish

    async def _outcome(
        self, waiting: WaitingPublish, publish: WaitedPublish, timeout_s: float | None
    ) -> list[tuple[int, int]]:
        if not waiting.decided.is_set:
            try:
                if timeout_s is None or timeout_s > 0:
                    with trio.move_on_after(math.inf if timeout_s is None else timeout_s):
                        await waiting.wait()
            finally:
                self._loop.room.leave(waiting)
        if waiting.error is not None:
            raise waiting.error
        return await publish.wait()

    def _take(
        self,
        queue: Queue,
        messages: Sequence[NewMessage],
        on_done: OnPublished,
        publisher: tuple[bytes, int] | None = None,
        author: bytes = b"",
        is_joined: bool = False,
        is_behind: bool = False,
    ) -> None:
        if self._loop.is_closing:
            self._loop.require_open()
        bounds, pending = self._bounds, self._pending
        size = sum([len(message.body) for message in messages])
        if pending.items >= bounds.pending_items_max or (
            pending.bytes and pending.bytes + size > bounds.pending_bytes_max
        ):
            raise QueueFullError("this node has too many pending writes")
        done = pending.add(len(messages), size, on_done)
        try:
            queue.publish(
                messages,
                done,
                wall_us=self.wall_us(),
                publisher=publisher,
                author=author,
                is_joined=is_joined,
                is_behind=is_behind,
            )
        except BaseException:
            pending.remove(len(messages), size)
            raise
        if not self.commits.is_kicked:
            self.commits.kick()

    def publish_soon(
        self,
        namespace: str,
        name: str,
        messages: Sequence[NewMessage],
        publisher: tuple[bytes, int] | None,
        on_done: OnPublished,
        author: bytes = b"",
    ) -> None:
        """Like `publish` without waiting: raises QueueFullError at once, and calls ``on_done`` when it is durable."""
        queue = self.registry.find(namespace, name)
        nursery = self._loop.nursery
        if nursery is None:
            self._loop.require_open()
            raise StreamClosedError("the queues are closed")
        line = self._before_load.get((namespace, name))
        if line is not None or not queue.is_loaded:
            if line is None:
                line = self._before_load[namespace, name] = []
                nursery.start_soon(self._load_and_publish, namespace, name)
            line.append((partial(self.publish_soon, namespace, name, messages, publisher, on_done, author), on_done))
            return
        self._take_joined()  # they came first
        self._take(queue, messages, on_done, publisher, author)

    async def _load_and_publish(self, namespace: str, name: str) -> None:
        try:
            await self.loaded(namespace, name)
        except Exception as error:
            for _publish, on_done in self._before_load.pop((namespace, name)):
                on_done((), _for_publisher(error, name))
            return
        for publish, on_done in self._before_load.pop((namespace, name)):
            try:
                publish()
            except Exception as error:  # of one publisher: all others go on
                on_done((), _for_publisher(error, name))

    # Consuming

    async def subscribe(
        self,
        namespace: str,
        name: str,
        channel: str,
        options: SubscribeOptions = _DEFAULTS,
        *,
        msg_timeout_s: float | None = None,
        owner: str = "local",
        member: bytes = b"",
    ) -> LocalConsumer:
        """Open a consumer of a channel, which is made when it is new. The caller closes it.

        ``options.max_in_flight`` may be 0 until `LocalConsumer.set_ready`. ``msg_timeout_s`` is the queue's when
        None. ``owner``: human-readable. With a ``member`` the channel is exclusive, and the consumer (a
        `BrokerGroupMember`) is one link of that member. ``options.of_distributed``: it is of a distributed queue,
        whose controller alone makes and deletes channels: one that is not there is none that is new, unless it is
        ephemeral. Raises ChannelNotFoundError then. Raises QueueIsDistributedError, ``ValueError`` (name, filter),
        QueueExistsError when the channel is there with another filter than a given one, or is shared where an
        exclusive one is wanted, or the other way round.
        """
        if len(self._consumers) >= self._bounds.consumers_max:
            raise QueueFullError(f"too many consumers (limit {len(self._consumers)}): close one")
        queue = await self.loaded(namespace, name)
        if queue.locations and not options.of_distributed:
            raise QueueIsDistributedError(
                f"the partitions of the queue {name!r} are on several nodes: consume from those"
            )
        if not queue.move.is_here:
            queue.require_unfrozen()
        if not options.of_distributed:
            await continue_if_gone(self, queue, channel, owner)
        is_new = channel not in queue.channels
        if is_new and options.of_distributed and not is_ephemeral(channel):
            queue.channel(channel)
        if is_new:
            await require_no_loss(queue, options.filter, {}, self.inspector.page)
            await self.create_channel(
                namespace,
                name,
                channel,
                from_start=options.from_start,
                filter_text=options.filter,
                exclusive=bool(member),
            )
        found = _channel(queue, channel, options.filter, exclusive=bool(member))
        timeout_s = msg_timeout_s or found.pace.limits.msg_timeout_s or queue.options.msg_timeout_s
        self._consumer_number += 1
        name = f"{owner} #{self._consumer_number}"
        timeout_s = min(timeout_s, queue.options.msg_timeout_max_s)
        size = options.bytes_max or _BYTES_MAX
        consumer: LocalConsumer
        if isinstance(found, ExclusiveChannel):
            consumer = BrokerGroupMember(
                self, found, name, member, ConsumerWindow(options.max_in_flight, size, timeout_s)
            )
        else:
            consumer = LocalConsumer(self, found, name, ConsumerWindow(options.max_in_flight, size, timeout_s))
        self._loop.require_open()
        if queue.is_deleted or queue.channels.get(channel) is not found:
            raise ChannelNotFoundError(f"the channel {channel!r} was deleted just now")
        if owner == "local" and PROGRAM.get():
            consumer.core.trace_name = f"#{self._consumer_number} {PROGRAM.get()}"
        consumer.core.worker, consumer.core.concurrency = options.worker, options.concurrency
        found.attach(consumer.core)
        self.stalls.start()
        note_worker(self, queue, found, owner)
        self._consumers[consumer.consumer_id] = consumer
        self.workers.attached(found)
        self.check_absent(found)
        self.changed()
        return consumer

    async def subscribe_exclusive(
        self,
        namespace: str,
        name: str,
        channel: str,
        options: SubscribeOptions = _DEFAULTS,
    ) -> ExclusiveConsumer:
        """Open a consumer of an exclusive channel, for a program of this node. The caller closes it."""
        own = self.absent.own
        member = own.name(options, entropy.token_bytes(MEMBER_BYTES))
        kept = await self.subscribe(namespace, name, channel, options, member=member)
        assert isinstance(kept, BrokerGroupMember)
        if self._loop.nursery is None:
            await kept.aclose()
            raise StreamClosedError("the queues are closed")
        port = LocalPort(kept, self.when_durable)
        self._loop.nursery.start_soon(run_contained, partial(_run_port, port, own), "an exclusive consumer")
        return port.consumer

    def check_absent(self, channel: Channel) -> None:
        """Find out whether the members of an exclusive channel that have no link have ended."""
        if isinstance(channel, ExclusiveChannel):
            self.absent.watch(channel)

    def detach(self, channel: Channel, consumer: AttachedConsumer) -> None:
        """Release the messages of a consumer that is gone."""
        was_attached = self._consumers.pop(consumer.consumer_id, None) is not None
        self.registry.at(self.wall_us())
        consumer.detach(trio.current_time())
        if was_attached:
            self.workers.detached(channel)
        queue = self.registry.queues.get((channel.queue.namespace, channel.queue.name))
        if queue is not None and is_ephemeral(channel.name) and not channel.consumers and queue.has_channel(channel):
            queue.delete_channel(channel.name)
        if queue is not None and queue is channel.queue and queue.is_ephemeral:
            stays = queue.is_nsq_topic and queue.channels  # as in nsqd
            if not (stays or any(each.consumers for each in queue.channels.values())):
                self.registry.delete(queue)
        self.check_absent(channel)
        self.changed()

    # Reporting

    def statistics(self) -> dict[str, Any]:
        """Counts of all queues, and of the store."""
        store = self.store.statistics()
        return {
            "queues": len(self.registry.queues),
            "loaded": sum(queue.is_loaded for queue in self.registry.queues.values()),
            "consumers": len(self._consumers),
            "pending_items": self._pending.items,
            "pending_bytes": self._pending.bytes,
            "cached_bytes": self.registry.cache.bytes,
            "bytes_on_disk": store.bytes_on_disk,
            "commits": store.commits,
            "fsyncs": store.fsyncs,
            "rows_written": store.rows_written,
            "problem": self.commits.error_text or self._loop.read_problem,
        }


async def _run_port(port: LocalPort, own: OwnConsumers) -> None:
    with own.running(port.consumer.queue, port.consumer.member):
        await port.run()


def _for_publisher(error: Exception, queue: str) -> Dep2pError:
    if isinstance(error, Dep2pError):
        return error
    if isinstance(error, ValueError):
        return ProtocolError(str(error))
    logger.error("a publish to %r failed", queue, exc_info=error)
    return StoreError("an internal error: see the broker's log")


def _channel(queue: Queue, name: str, filter_text: str, *, exclusive: bool) -> Channel:
    """Return the channel. A filter that is given must be the channel's own, or the consumer would get messages that it
    did not ask for."""
    found = queue.channel(name)
    if found.is_exclusive != exclusive:
        raise QueueExistsError(
            f"the channel {name!r} of {queue.name!r} is "
            + ("exclusive: consume it with --fifo" if found.is_exclusive else "shared, not exclusive")
            + "; this is fixed when a channel is created: use another channel, or delete this one first"
        )
    has = found.filter.text if found.filter is not None else ""
    if filter_text and has != filter_text:
        raise QueueExistsError(
            f"the channel {name!r} of {queue.name!r} already exists with "
            + (f"the filter {has!r}" if has else "no filter")
            + ": use another channel, or delete this one first"
        )
    return found
