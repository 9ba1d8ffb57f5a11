"""The services of a node on top of messaging and pub/sub: made here, run and drained by the node, one set per realm."""

import dataclasses
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, Protocol

import trio
from msgspec import Struct

from dep2p.base.concurrency.exception_groups import unwrap_single
from dep2p.base.limits import Limits
from dep2p.base.seams import entropy
from dep2p.calls.credentials import Realm
from dep2p.calls.mqtt_hint import warn_of_mqtt_filter
from dep2p.host.interface import Host
from dep2p.identity import Identity
from dep2p.node.delivery.base.journal import Journal
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.service import PubSub
from dep2p.node.queues.settings import QueueSettings
from dep2p.node.realm.links.fairness import Fairness
from dep2p.node.realm.membership import Membership
from dep2p.node.realm.rights.block_list import BlockList
from dep2p.node.realm.rights.roster import NodeRoster
from dep2p.node.sessions.service import SessionHandlers, SessionService
from dep2p.node.tracing.shared_trace import SharedTrace
from dep2p.node.wiring.queue_store import NodeQueueStore, QueueServiceOnDemand
from dep2p.protocols.queues.options import QueueOptions
from dep2p.protocols.rights.sealing import SealedNames
from dep2p.storage.calls import StoreCalls
from dep2p.storage.delivery_store import MemoryDeliveryStore, SqliteDeliveryStore
from dep2p.storage.kinds import DELIVERY_STORE, QUEUE_STORE, StoreKind
from dep2p.storage.losses import LossRecord
from dep2p.storage.recorded_stores import OpenedFile
lazy from dep2p.node.delivery.service import NodeWideParts, ReliableDelivery
lazy from dep2p.node.delivery.topic_service import DeliveryTopics
lazy from dep2p.node.history.capture.service import Captures
lazy from dep2p.node.history.retained.service import RetainedValues
lazy from dep2p.node.messaging.member_services import MemberServices
lazy from dep2p.node.pubsub.gathers import TopicGathers
lazy from dep2p.node.pubsub.missed_messages import MissedMessages
lazy from dep2p.node.pubsub.topic_groups import TopicGroups
lazy from dep2p.node.pubsub.topic_readers import TopicReaders
lazy from dep2p.node.tracing.clock_sync import Clocks
lazy from dep2p.node.tracing.realm_traces import RealmTraces
lazy from dep2p.node.wiring.network_reports import NetworkReports
lazy from dep2p.node.wiring.queue_names import QueueNames
lazy from dep2p.protocols.capture.condition import ChannelTrouble

OutboxKind = Literal["auto", "memory", "disk"]
"""The place of reliable messages that wait: "auto" is on disk when there is a data directory."""


class RealmService(Protocol):
    """A part of a joined realm that runs until the realm is left."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; ``task_status.started`` is called when peers can reach it."""
        ...

    async def drain(self) -> None:
        """Take no new work and finish what is in flight; bounded by the caller's own deadline."""
        ...

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name; each drop and refusal has its reason in its name."""
        ...

    def stats(self) -> object:
        """Return counts of this moment, human-readable; plain values."""
        ...


class RealmParts(Struct, frozen=True):
    """The parts of a realm that its services are made from."""

    realm: Realm
    membership: Membership
    messaging: Messaging
    pubsub: PubSub
    trace: SharedTrace
    realm_count: Callable[[], int]
    """Returns the number of realms that the node is in."""


class RealmServices(Struct, frozen=True):
    """The services of one joined realm; the name of each field is the prefix of its counters."""

    delivery: "ReliableDelivery"
    sessions: SessionService
    queues: QueueServiceOnDemand
    queue_names: "QueueNames"
    captures: "Captures"
    reliable_topics: "DeliveryTopics"
    retained: "RetainedValues"
    clocks: "Clocks"
    services: "MemberServices"
    gathers: "TopicGathers"
    topic_groups: "TopicGroups"
    topic_readers: "TopicReaders"
    missed_messages: "MissedMessages"
    network_reports: "NetworkReports"
    traces: "RealmTraces"

    def channel_troubles(self) -> "list[tuple[str, ChannelTrouble]]":
        """Return the channels that need an operator, as this node's copies and workers see them."""
        return [*self.captures.channel_troubles(), *self.queue_names.channel_troubles()]

    def each(self) -> Iterator[tuple[str, RealmService]]:
        """Name and service, in the order of starting."""
        yield "delivery", self.delivery
        yield "sessions", self.sessions
        yield "queues", self.queues
        yield "queue_names", self.queue_names
        yield "captures", self.captures
        yield "reliable_topics", self.reliable_topics
        yield "retained", self.retained
        yield "clocks", self.clocks
        yield "services", self.services
        yield "gathers", self.gathers
        yield "topic_groups", self.topic_groups
        yield "topic_readers", self.topic_readers
        yield "missed_messages", self.missed_messages
        yield "network_reports", self.network_reports
        yield "traces", self.traces

    def stats(self) -> dict[str, object]:
        """Return the counts of each service."""
        return {name: service.stats() for name, service in self.each()}


def queue_settings_in_tests(given: QueueSettings | None, limits: Limits) -> QueueSettings:
    """Return the settings of a node on a test's host and without a data directory: its queues may be in memory."""
    settings = given or _queue_settings_for(limits)
    return dataclasses.replace(settings, store="memory") if settings.store == "auto" else settings


def _queue_settings_for(limits: Limits) -> QueueSettings:
    """Let new queues follow a raised size limit. Not a lowered one: programs rely on their own queues taking 1 MiB."""
    message_bytes_max = max(limits.message_bytes_max, QueueOptions().message_bytes_max)
    return QueueSettings(defaults=QueueOptions(message_bytes_max=message_bytes_max))


class NodeServices:
    """Makes the services of each realm with the same settings, and holds the parts that all realms share."""

    def __init__(
        self,
        host: Host,
        identity: Identity,
        limits: Limits,
        data_dir: Path | None,
        outbox: OutboxKind = "auto",
        queues: QueueSettings | None = None,
        sealed: SealedNames | None = None,
    ) -> None:
        """Raises ``ValueError`` for an outbox on disk without a data directory, or a malformed store of queues."""
        if outbox not in ("auto", "memory", "disk"):
            raise ValueError(f'outbox is {outbox!r}: it must be "auto", "memory" or "disk"')
        if outbox == "disk" and data_dir is None:
            raise ValueError("an outbox on disk needs a data_dir")
        self._host = host
        self._identity = identity
        self._limits = limits
        self._data_dir = data_dir
        self._rng = entropy.rng()
        self.fairness: Fairness = Fairness()
        """Turns and quotas of members, over all realms."""
        self.sealed = sealed
        if sealed is not None:
            for rule in (*sealed.topics, *sealed.messages, *sealed.queues):
                warn_of_mqtt_filter(rule.rsplit("=", 1)[0])
        self.has_bootstrap: bool = False
        self.roster: NodeRoster = NodeRoster()
        self.blocks: BlockList = BlockList(host, data_dir, self.roster.resolve)
        self.blocks.load()
        self.losses: LossRecord = LossRecord(data_dir)
        self.files: dict[StoreKind, OpenedFile] = {}
        """The open SQLite stores."""
        self.session_registry: SessionHandlers = SessionHandlers()
        self._outbox_on_disk = outbox != "memory" and data_dir is not None
        self.journal: Journal = Journal(MemoryDeliveryStore(), self.losses.add)
        self.journal.may_accept = outbox == "memory"
        self.queue_store: NodeQueueStore = NodeQueueStore(
            queues or _queue_settings_for(limits), data_dir, host.peer_id, self.fairness, self.losses
        )

    async def start(self, nursery: trio.Nursery, *, is_leaf: bool) -> None:
        """Start the parts that all realms share, before the first one is joined. Raises StoreError."""
        if self._outbox_on_disk and self._data_dir is not None:
            path = self._data_dir / DELIVERY_STORE.file
            store = await StoreCalls(str(path)).open(
                lambda: SqliteDeliveryStore(path, self.losses.add, is_on_device=is_leaf)
            )
            self.journal = Journal(store, self.losses.add)
            self.files[DELIVERY_STORE] = store
        await nursery.start(self.fairness.run)
        await nursery.start(self.journal.run)
        await self.queue_store.open()
        if self.queue_store.file is not None:
            self.files[QUEUE_STORE] = self.queue_store.file
        await nursery.start(self.queue_store.run)

    def begin_stop(self) -> None:
        """Note that the drain time begins. The stop does not wait much longer than that for any store."""
        self.journal.health.stop_within(self._limits.drain_timeout_s)
        self.queue_store.stop_within(self._limits.drain_timeout_s)

    async def aclose(self) -> None:
        """Close files and threads, after the last realm was left. A cancelled caller does not stop this step."""
        with trio.CancelScope(shield=True), unwrap_single():
            async with trio.open_nursery() as nursery:  # both stores may hang on the same disk
                nursery.start_soon(self.journal.aclose)
                nursery.start_soon(self.queue_store.aclose)

    def of_realm(self, parts: RealmParts) -> RealmServices:
        """Make the services of a realm that the node is joining. Most are loaded with the first realm."""
        realm_id = parts.realm.realm_id

        def follow_removals() -> None:
            self.queue_store.rights.set_removed(realm_id, parts.membership.removed())
            self.roster.changed()

        follow_removals()
        parts.membership.subscribe_rights(follow_removals)
        node_wide = NodeWideParts(self._host, self._identity, self._limits, self.journal, self._rng)
        delivery: ReliableDelivery = ReliableDelivery(node_wide, parts.membership, parts.messaging, lambda: topics)
        parts.membership.subscribe(lambda event: delivery.member_came(event.peer) if event.kind == "up" else None)
        captures = Captures(
            parts.membership,
            parts.messaging,
            parts.pubsub,
            self.queue_store,
            self._limits,
            delivery.context,
            self.losses.add,
        )
        readers = TopicReaders(parts.messaging, parts.pubsub, parts.membership)
        topics: DeliveryTopics = DeliveryTopics(
            delivery,
            parts.pubsub,
            parts.membership,
            parts.messaging,
            readers,
            captures,
            lambda peer: self.roster.find(peer, realm_id),
        )
        queues = QueueServiceOnDemand(
            self._host, parts.membership, realm_id, self._limits, self.queue_store, self._rng, lambda: names
        )
        names: QueueNames = QueueNames(realm_id, parts.membership, parts.messaging, delivery, self.queue_store, queues)
        gathers = TopicGathers(
            parts.messaging, parts.pubsub, self._limits, self._host.peer_id, captures.never_answering
        )
        return RealmServices(
            delivery=delivery,
            sessions=SessionService(
                self._host,
                parts.membership,
                realm_id,
                self._limits,
                self.session_registry,
                rng=self._rng,
                fairness=self.fairness,
            ),
            queues=queues,
            queue_names=names,
            captures=captures,
            reliable_topics=topics,
            retained=RetainedValues(
                parts.membership,
                parts.messaging,
                parts.pubsub,
                self.queue_store,
                self._limits,
                has_bootstrap=self.has_bootstrap,
            ),
            clocks=Clocks(self._host, parts.membership, realm_id, self._limits),
            services=MemberServices(parts.messaging, parts.membership, self._limits, self._host.peer_id, rng=self._rng),
            gathers=gathers,
            topic_groups=TopicGroups(self._host, parts.pubsub, parts.membership),
            topic_readers=readers,
            missed_messages=MissedMessages(parts.messaging, parts.pubsub, parts.membership),
            network_reports=NetworkReports(self._host, parts.messaging, parts.membership),
            traces=RealmTraces(self._host, parts.membership, self._limits, parts.trace, parts.realm_count),
        )
