"""The durable queues of a node: those that it keeps for its own programs, for a realm, and those of other members."""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol, Unpack

import trio

from dep2p.base.arguments import checks_arguments
from dep2p.base.encoding.bodies import Payload, encode_with_options
from dep2p.base.files.home_paths import home_path
from dep2p.calls.credentials import RealmChoice
from dep2p.control.queues import BackupSummary
from dep2p.errors import QueueNotFoundError
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.queues.broker.backup import write_backup
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.consumer import Consumer
from dep2p.node.queues.following.follower import ChannelFollower
from dep2p.node.queues.public.queues import Queues
from dep2p.node.queues.service.named_queues import NamedQueues
from dep2p.node.queues.service.realm_queues import LocalQueues, RealmQueues
from dep2p.node.queues.types import SubscribeOptions
from dep2p.node.realm.rights.roster import NodeRoster
from dep2p.node.wiring.services import NodeServices, RealmServices
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, QueueRequest
from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.hosts import HostedQueue, chosen_host, found_second_warning, only_in_realm
from dep2p.protocols.queues.names import check_name
from dep2p.protocols.queues.options import MessageOptions
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.types import PeerId


class HasRealms(Protocol):
    """The part of a node that queues need."""

    @property
    def roster(self) -> NodeRoster: ...

    @property
    def peer_id(self) -> PeerId: ...

    def services(self, realm: RealmChoice = None) -> RealmServices: ...


@checks_arguments
class NodeQueues(LocalQueues):
    """The queues that only programs of this node reach: ``node.queues.create("jobs")``.

    ``node.queues.of("team")`` are the queues of a realm, and
    ``node.queues.at(peer)`` those that one member keeps. All have the same calls.
    """

    def __init__(self, node: HasRealms, services: NodeServices) -> None:
        super().__init__(services.queue_store.ownership(), services.queue_store.rights, "")
        self._node = node
        self._hosted = services.queue_store.hosted

    async def ask[R: AdminReply](self, request: AdminRequest[R]) -> R:
        try:
            return await super().ask(request)
        except QueueNotFoundError as error:
            seen: object = request
            raise self._explained(seen.queue if isinstance(seen, QueueRequest) else "", error) from None

    async def publish_batch(
        self, name: str, messages: Sequence[WireMessage], timeout_s: float | None
    ) -> list[tuple[int, int]]:
        try:
            return await super().publish_batch(name, messages, timeout_s)
        except QueueNotFoundError as error:
            raise self._explained(name, error) from None

    async def publish_sequenced(
        self, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int], destination: str = ""
    ) -> list[tuple[int, int]]:
        try:
            return await super().publish_sequenced(name, messages, publisher, destination)
        except QueueNotFoundError as error:
            raise self._explained(name, error) from None

    async def open_consumer(self, name: str, channel: str, options: SubscribeOptions) -> Consumer:
        try:
            return await super().open_consumer(name, channel, options)
        except QueueNotFoundError as error:
            raise self._explained(name, error) from None

    def _explained(self, name: str, error: QueueNotFoundError) -> QueueNotFoundError:
        """Point to a realm's queue of that name. The usual advice, to create it, would make a second one."""
        found = next((each for each in self._hosted() if each.name == name), None)
        return error if found is None else only_in_realm(found)

    def of(self, realm: RealmChoice = None) -> NamedQueues:
        """The queues of a realm. A name means this node's queue, or else that of the name's owner. Raises
        NotInRealmError.

        ``create``, ``listing``, and the calls that delete or empty queues, channels or dead letters stay on this node.
        """
        return self._node.services(realm).queues.service().named()

    def at(self, peer: str, *others: str, realm: RealmChoice = None) -> Queues:
        """The queues that a member of a realm keeps; for this node's own id its own. Raises NotInRealmError.

        ``others``: nodes that share its store, of which one may keep the queues now (docs/howto/database-stores.md).
        The member names them itself when it can be reached; name them here so that they are found while it is away.
        On a leaf, ``await node.roster.find(name)`` first, or give a peer id.
        """
        peer = self._node.roster.resolve(peer, realm)
        if peer == self._node.peer_id or peer in self._ownership.nodes:
            return self.of(realm).here
        return self._node.services(realm).queues.service().at(peer, *self._node.roster.resolve_all(others, realm))

    def select(self, realm: RealmChoice, *peers: str) -> Queues:
        """The queues for a caller's choice: no argument, a realm, or peers as for `at` (in the only realm, when none is
        named)."""
        if peers:
            return self.at(*peers, realm=realm)
        return self if realm is None else self.of(realm)

    async def hosts(self, name: str | None = None, *, realm: RealmChoice = None) -> list[HostedQueue]:
        """List the queues of a realm with their hosts, or search for those that ``name`` alone can mean.

        A list comes from the members' records, which have room for some dozens of names; a search also asks the
        members. Raises NotInRealmError.
        """
        names = self._node.services(realm).queue_names
        if name is not None:
            check_name(name)
            return await names.search(name)
        await trio.lowlevel.checkpoint()
        return names.hosts()

    async def find(self, name: str, *, realm: RealmChoice = None, channel: str | None = None) -> Queues:
        """Return the queues of the member that hosts ``name``: ``(await queues.find("jobs")).publish("jobs", …)``.

        This node's own queue comes first, then that of the name's owner, even while the owner is down. Raises
        QueueNotFoundError, QueueExistsError when several members claim the name, NotInRealmError.

        Workers of a capturing queue pass their ``channel``. The result is then the copy that has this channel, or else
        the owner's. If that copy is removed, replaced, deleted or forgotten, the channel continues at another, and its
        consumers follow; they wait while it is only down. Raises QueueExistsError if several copies have independent
        channels of that name, and PeerNotFoundError while a channel cannot continue because a further copy is down.
        """
        if channel is not None:
            found = await self.channel_host(name, channel, realm)
        elif (found := chosen_host(name, await self.hosts(name, realm=realm))).claim == "second":
            logging.getLogger("dep2p.queues").warning("%s", found_second_warning(name))
        return self.following(self.at(found.host, realm=realm), name, channel, realm)

    async def channel_host(self, name: str, channel: str, realm: RealmChoice) -> HostedQueue:
        """Return the queue that `find` chooses for a channel. Called by the daemon."""
        check_name(name)
        check_name(channel, "channel")
        return await self._node.services(realm).queue_names.search_channel(name, channel)

    def following(self, queues: Queues, name: str, channel: str | None, realm: RealmChoice) -> RealmQueues:
        """Make a new result of `of` or `at` behave as one of `find`. Called by the daemon."""
        queues = queues.here if isinstance(queues, NamedQueues) else queues
        assert isinstance(queues, RealmQueues)
        assert queues is not self
        locator = self._node.services(realm).queue_names.locator()
        queues.follower = ChannelFollower(locator, queues.peer or self._node.peer_id, name, channel)
        return queues

    async def send(
        self,
        name: str,
        body: Payload,
        *,
        host: str | None = None,
        realm: RealmChoice = None,
        ttl_s: float | None = None,
        **options: Unpack[MessageOptions],
    ) -> Receipt:
        """Publish to a realm's queue through the outbox of reliable messages, so that its host may be away.

        Returns once the message is in the outbox; the receipt says when the queue has it. No worker begins it after
        ``ttl_s``, and a ``delay_s`` counts from its arrival. Without ``host``, raises as :meth:`find`.
        """
        data = encode_with_options(body, options)
        return await self.send_encoded(name, WireMessage(encode_options(**options), data), host, realm, ttl_s)

    async def send_encoded(
        self, name: str, message: WireMessage, host: str | None, realm: RealmChoice, ttl_s: float | None
    ) -> Receipt:
        """Do `send` for an encoded message. Called by the daemon."""
        check_name(name)
        peer = await self._node.roster.find(host or chosen_host(name, await self.hosts(name, realm=realm)).host, realm)
        return await self._node.services(realm).queue_names.send(peer, name, message, ttl_s)

    async def backup(self, path: str | Path) -> BackupSummary:
        """Write a checked copy of the embedded store, with the queues of all realms, into a new file, while they work.
        Raises ``OSError``, and StoreError for damage or another kind of store. `dep2p queue restore` brings it back."""
        return await write_backup(self._engine, home_path(path))

    def distributed_values(self, realm: RealmChoice) -> dict[str, int]:
        """Return numbers on a realm's distributed queues: see `QueueService.distributed_values`."""
        return self._node.services(realm).queues.service().distributed_values()

    @property
    def ownership(self) -> StoreOwnership:
        """The ownership of this store's queues: which node is their broker now (``status()``), and the engine where it
        is this node."""
        return self._ownership
