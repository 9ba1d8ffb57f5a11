"""The names of a realm's queues: this node announces its own, finds those of other members, and takes publishes that
waited in a member's outbox."""

import logging
import math
from collections import Counter
from typing import Final

import trio

from dep2p.base.flag import Flag
from dep2p.base.lateness import LateMessageError, is_late
from dep2p.base.seams import entropy
from dep2p.base.system.clocks import boot_s
from dep2p.errors import Dep2pError, HandlerError, QueueFullError, StoreError, StoreFullError
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.messaging.service import Messaging
from dep2p.node.realm.membership import Membership
from dep2p.node.wiring.queue_owners import QueueOwners
from dep2p.node.wiring.queue_store import NodeQueueStore, QueueServiceOnDemand, load_queue_modules
from dep2p.protocols.capture.condition import ChannelTrouble
from dep2p.protocols.capture.wire import Capture
from dep2p.protocols.messaging.incoming import Notification
from dep2p.protocols.queues.hosts import ANNOUNCED_AS, FAILOVER_KIND, MORE_KIND, SECOND_KIND, HostedQueue
from dep2p.protocols.realm.own_record import CHANGE_INTERVAL_S
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId, RealmId
lazy from dep2p.node.delivery.service import ReliableDelivery
lazy from dep2p.node.queues.access import require_host, rights_name
lazy from dep2p.node.queues.following.locator import ChannelLocator
lazy from dep2p.node.wiring.queue_copies import QueueCopies
lazy from dep2p.protocols.queues.attributes import decode_attributes, with_deadline, with_dedup_id
lazy from dep2p.protocols.queues.queue import Queue
lazy from dep2p.protocols.queues.wire.frames import WireMessage

_logger = logging.getLogger("dep2p.queues")

_REVIEW_S: Final = 5.0
"""How often to check the store for queues that appear or vanish without a request: by failover, or ephemeral ones."""
_CONTESTED_S: Final = 2 * CHANGE_INTERVAL_S
"""Two claims of a name count as twins after this time. A record lists a deleted queue until its next change."""
_OWNER_NOTE: Final = "name-owner"
_ROOM_WAIT_S: Final = 600.0
"""How long a publish from an outbox waits for a full queue or a failing store. A full disk has no such limit."""
_RETRY_S: Final = 1.0
_RIVAL_S: Final = 2.0
"""How long the creation of a queue waits to hear of another with its name. Then the records here decide."""


class QueueNames:
    """The queue names of one realm. It loads no queue code until a queue is used."""

    def __init__(
        self,
        realm_id: RealmId,
        membership: Membership,
        messaging: Messaging,
        delivery: "ReliableDelivery",
        store: NodeQueueStore,
        queues: QueueServiceOnDemand,
    ) -> None:
        self._realm_id = realm_id
        self._membership = membership
        self._messaging = messaging
        self._delivery = delivery
        self._store = store
        self._queues = queues
        self._owners = QueueOwners(membership, store, queues)
        self._judged: set[str] | None = None
        """The queues that were checked against other members' names. None: all that the store brings with it."""
        self._locator: ChannelLocator | None = None
        self._free_since_s: dict[str, float] = {}
        self._contested_since_s: dict[tuple[str, PeerId], float] = {}
        """Since when each other member has claimed a name that this node claims."""
        self._changed = Flag(trio.Event)
        self._counts: Counter[str] = Counter()

    def note_change(self) -> None:
        """See `QueueNaming`."""
        self._changed.set()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        unregister = self._messaging.on_notify(ANNOUNCED_AS, self._take)
        self._store.hosts[self._realm_id] = self._claimed
        try:
            self._judged = self._stored_names()
            self._announce()
            task_status.started()
            while True:
                with trio.move_on_after(_REVIEW_S if self._store.is_started else math.inf):
                    await self._changed.wait()
                self._changed.clear()
                if self._membership.is_loaded:  # until then, every owner would seem to be gone
                    await self._review()
                    self._note_contests()
                self._announce()
        finally:
            del self._store.hosts[self._realm_id]
            unregister()

    async def drain(self) -> None:
        """Do nothing: the names stay in the record, so that members know whom to wait for."""
        await trio.lowlevel.checkpoint()

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return dict(self._counts)

    def stats(self) -> dict[str, int]:
        """Return the number of names that other members announce."""
        return {"known": len(self._membership.announced(ANNOUNCED_AS))}

    # This node's names

    def _own_queues(self) -> "dict[str, Queue]":
        engine = self._store.engine
        if engine is None:
            return {}
        return {
            name: queue
            for (realm, name), queue in engine.registry.queues.items()
            if realm == self._realm_id and rights_name(name, queue) == name
        }

    def _announce(self) -> None:
        announce, own = self._membership.announce, self._membership.rights.own
        queues = {name: queue for name, queue in self._own_queues().items() if self._is_judged(name)}
        group = self._store.ownership().nodes if self._store.is_shared else ()
        announce(FAILOVER_KIND, sorted(each for each in group if each != own))
        announce(SECOND_KIND, sorted(name for name, queue in queues.items() if _other_owner(queue)))
        left_out = announce(ANNOUNCED_AS, sorted(name for name, queue in queues.items() if not _other_owner(queue)))
        announce(MORE_KIND, ["yes"] if left_out else [])

    def _is_judged(self, name: str) -> bool:
        return self._judged is None or name in self._judged

    def _stored_names(self) -> set[str] | None:
        return None if self._store.is_shared and self._store.engine is None else set(self._own_queues())

    async def _review(self) -> None:
        """Mark each new queue whose name another member owns, and claim the names that their owners have given up."""
        queues, judged = self._own_queues(), self._stored_names()
        async with trio.open_nursery() as nursery:
            for name, queue in queues.items():
                if _other_owner(queue) or not self._is_judged(name) or _is_mere_copy(queue):
                    nursery.start_soon(self._judge, queue)
        self._judged = judged
        self._free_since_s = {name: since_s for name, since_s in self._free_since_s.items() if name in queues}

    async def _judge(self, queue: "Queue") -> None:
        name, before = queue.name, _other_owner(queue)
        if before is None and self._is_judged(name):
            owner = await self._owners.first_copy(name, Capture(queue.options.capture, queue.options.capture_last))
        else:
            owner = await self._owners.other_owner(name, before)
        engine, rights, now = self._store.engine, self._membership.rights, trio.current_time()
        if owner is None and before and rights.lacks(rights.own, RightKind.QUEUE_ADMINISTER, name):
            if now - self._free_since_s.setdefault(name, now) < _REVIEW_S:
                return  # the owner may be about to create its queue again
        self._free_since_s.pop(name, None)
        if owner == before or engine is None or engine.registry.queues.get((self._realm_id, name)) is not queue:
            return
        queue.set_note(_OWNER_NOTE, None if owner is None else owner.encode())
        engine.changed()
        if owner is None:
            self._membership.set_queue_owner(name, None)
            _logger.info("this node now owns the name of the queue %r", name)
        else:
            _logger.info("%s owns the name of the queue %r: members reach the one here only with --peer", owner, name)

    def _note_contests(self) -> None:
        own = {name for name, queue in self._own_queues().items() if not _other_owner(queue)}
        claims = self._membership.announced(ANNOUNCED_AS) if own else {}
        before, now = self._contested_since_s, trio.current_time()
        contests = [(name, peer) for name in own for peer in claims.get(name, ())]
        self._contested_since_s = {each: before.get(each, now) for each in contests}

    async def find_rival(self, name: str) -> PeerId | None:
        """Return another member that owns or contests the name of a queue here."""
        if not self._is_judged(name):
            with trio.move_on_after(_RIVAL_S):
                return await self._owners.other_owner(name, None)
        queue = self._queue(name)
        if queue is not None and (owner := _other_owner(queue)):
            return owner
        claims = self._owners.listing(())
        return next((each.host for each in claims if each.name == name and each.claim != "second"), None)

    # Finding

    def hosts(self) -> list[HostedQueue]:
        """Return this node's queues, and those in the records of members that may host them, also of absent ones."""
        own, queues = self._membership.rights.own, self._own_queues()
        found = self._owners.listing([name for name, queue in queues.items() if not _other_owner(queue)])
        found += [self._owners.hosted(name, own, "second") for name, queue in queues.items() if _other_owner(queue)]
        return sorted(found, key=lambda each: (each.name, each.host))

    def _claimed(self) -> list[HostedQueue]:
        """Return the queues in which `dep2p check` looks for twins. A second queue leaves no doubt about the name, and
        a contest that has just begun usually ends by itself."""
        claims, now = [each for each in self.hosts() if each.claim != "second"], trio.current_time()
        own = {each.name for each in claims if each.is_here}
        lasting = {contest for contest, since_s in self._contested_since_s.items() if now - since_s >= _CONTESTED_S}
        return [each for each in claims if each.is_here or each.name not in own or (each.name, each.host) in lasting]

    async def search(self, name: str) -> list[HostedQueue]:
        """Return the queues that a name can mean: this node's own, or else see `QueueOwners.search`."""
        own = self._hosted_here(name)
        await trio.lowlevel.checkpoint()
        return await self._owners.search(name) if own is None else [own]

    def _queue(self, name: str) -> "Queue | None":
        engine = self._store.engine
        return None if engine is None else engine.registry.queues.get((self._realm_id, name))

    def _hosted_here(self, name: str) -> HostedQueue | None:
        if (queue := self._queue(name)) is None:
            return None
        return self._owners.hosted(name, self._membership.rights.own, "second" if _other_owner(queue) else "owner")

    def _captures_here(self, name: str) -> bool:
        return (queue := self._queue(name)) is not None and bool(queue.options.capture)

    # Channels of captures

    def locator(self) -> "ChannelLocator":
        """Return what finds a channel among the copies of a capture."""
        if self._locator is None:
            copies = QueueCopies(self._membership, self._owners, self._hosted_here, self._captures_here)
            self._locator = self._queues.service().new_locator(copies)
        return self._locator

    async def search_channel(self, name: str, channel: str) -> HostedQueue:
        """Return the copy that has a channel, even while it is down, or else the queue of the name's owner."""
        if not self._is_judged(name) and (queue := self._queue(name)) is not None:
            await self._judge(queue)  # a copy that was created just now would pass for the owner
        host = await self.locator().find(name, channel)
        listed = (each for each in self.hosts() if (each.name, each.host) == (name, host))
        return next(listed, self._owners.hosted(name, host))

    def channel_troubles(self) -> list[tuple[str, ChannelTrouble]]:
        """Return the channels for whose copies workers of this node wait, each with its queue."""
        return [] if self._locator is None else self._locator.troubles()

    # Publishes that wait in the outbox

    async def send(self, host: PeerId, name: str, message: "WireMessage", ttl_s: float | None) -> Receipt:
        """Put a publish into the outbox, as a reliable message to the queue's host. Raises ``ValueError``."""
        require_host(self._membership.rights, host, name)
        if ttl_s is not None and 0 < ttl_s <= decode_attributes(message.attributes).delay_ms / 1_000:
            raise ValueError(
                "the job could never run, since its delay outlasts its time to live: raise that, or leave it out"
            )
        # A host that crashes before it acknowledges gets the message again.
        attributes, body = with_dedup_id(message.attributes, entropy.token_hex(12)), message.body
        (sealed,) = self._queues.service().sealing.outgoing(name, [WireMessage(attributes, body)])
        headers = {"queue": name, "attributes": sealed.attributes}
        return await self._delivery.send(host, ANNOUNCED_AS, sealed.body, headers=headers, ttl_s=ttl_s)

    async def _take(self, message: Notification) -> None:
        await load_queue_modules()
        name, attributes = message.headers.get("queue"), message.headers.get("attributes")
        if not (message.is_reliable and isinstance(name, str) and isinstance(attributes, bytes)):
            raise HandlerError("a publish from an outbox is a reliable message with the headers queue and attributes")
        give_up_s = trio.current_time() + _ROOM_WAIT_S
        while True:
            if is_late(late_at_s := message.late_at_s):  # it has waited for room
                raise LateMessageError
            try:
                timed = attributes if late_at_s is None else with_deadline(attributes, late_at_s - boot_s())
                await self._queues.service().publish_for(message.peer, name, [WireMessage(timed, message.body)])
            except (Dep2pError, ValueError) as error:
                is_overdue = trio.current_time() >= give_up_s and not isinstance(error, StoreFullError)
                if is_overdue or not isinstance(error, QueueFullError | StoreError):
                    raise HandlerError(str(error)) from None
                await trio.sleep(_RETRY_S)
            else:
                self._counts["publishes_taken"] += 1
                return


def _is_mere_copy(queue: "Queue") -> bool:
    """Whether a queue captures topics and has no channel, so that no consumer depends on its name."""
    return bool(queue.options.capture) and not queue.channels


def _other_owner(queue: "Queue") -> PeerId | None:
    """Return the member that owns the name of a second queue."""
    raw = queue.notes.get(_OWNER_NOTE)
    return None if raw is None else PeerId(raw.decode(errors="replace"))
