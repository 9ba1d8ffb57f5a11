"""The outbox of a node: `node.outbox` has the reliable messages that wait, and those that were lost."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from typing import Protocol

import trio

from dep2p.base.arguments import checks_arguments
from dep2p.calls.credentials import Realm, RealmChoice
from dep2p.control.replies import OutboxList, OutboxMessage, RealmSummary
from dep2p.node.delivery.types import OutboxItem
from dep2p.node.realm.rights.roster import NodeRoster
from dep2p.protocols.delivery.states import DeliveryStatus
from dep2p.topic_types import Lagged
from dep2p.types import PeerId
lazy from dep2p.node.delivery.service import ReliableDelivery

_STATUSES_BUFFER = 0


class HasDelivery(Protocol):
    """The part of a node that its outbox needs."""

    @property
    def roster(self) -> NodeRoster: ...

    def realms(self) -> list[RealmSummary]: ...

    def realm(self, realm: RealmChoice = None) -> Realm: ...

    def delivery(self, realm: RealmChoice = None) -> "ReliableDelivery": ...


@checks_arguments
class Outbox:
    """The pending and lost reliable messages of a node, for one realm or for all.

    Every method raises NotInRealmError for a realm that is not joined.
    """

    def __init__(self, node: HasDelivery) -> None:
        self._node = node

    def _chosen(self, realm: RealmChoice) -> list[tuple[str, "ReliableDelivery"]]:
        if realm is not None:
            return [(self._node.realm(realm).name, self._node.delivery(realm))]
        return [(each.name, self._node.delivery(each.realm_id)) for each in self._node.realms()]

    def _peer(self, peer: str | None, realm: RealmChoice) -> PeerId | None:
        return None if peer is None else self._node.roster.resolve(peer, realm)

    def listing(self, *, failed: bool = False, realm: RealmChoice = None) -> OutboxList:
        """List the pending messages, or with ``failed`` the lost ones, and whether the outbox is on disk; for one realm
        or for all.
        """
        items: list[OutboxMessage] = []
        is_durable, lost = False, 0
        for name, delivery in self._chosen(realm):
            listed = delivery.lost() if failed else [*delivery.outbox(), *delivery.topics.crowd.listed()]
            items += [_summary(item, name) for item in listed]
            stats = delivery.stats()
            is_durable, lost = stats.is_durable, lost + stats.lost_items
        return OutboxList(items=tuple(items), is_durable=is_durable, lost=lost)

    async def flush(self, *, timeout_s: float | None = None, realm: RealmChoice = None) -> int:
        """Retry every receiver, and wait at most ``timeout_s`` until no message is pending. Returns how many messages
        remain.
        """
        chosen = [delivery for _name, delivery in self._chosen(realm)]
        for delivery in chosen:
            delivery.retry_now()
        with trio.move_on_after(float("inf") if timeout_s is None else timeout_s):
            for delivery in chosen:
                await delivery.topics.crowd.flush()  # first, since a member that returns gets copies of its own
                await delivery.flush()
        shared = sum(delivery.topics.crowd.backlog for delivery in chosen)
        return shared + sum(lane.backlog for delivery in chosen for lane in delivery.log.own_lanes())

    def drop(self, message_id: str | None = None, *, peer: str | None = None, realm: RealmChoice = None) -> int:
        """Drop one message, all messages for a peer, or all messages; they end as failed. Returns how many."""
        return sum(delivery.drop(message_id, peer=self._peer(peer, realm)) for _name, delivery in self._chosen(realm))

    def forget_lost(self, message_id: str | None = None, *, peer: str | None = None, realm: RealmChoice = None) -> int:
        """Forget one lost message, all lost messages for a peer, or all of them. Returns how many."""
        return sum(
            delivery.forget_lost(message_id, peer=self._peer(peer, realm)) for _name, delivery in self._chosen(realm)
        )

    async def replay(
        self,
        message_id: str | None = None,
        *,
        peer: str | None = None,
        realm: RealmChoice = None,
        expired: bool = False,
    ) -> int:
        """Resend one lost message, all lost messages for a peer, or all of them.

        One whose chosen ``ttl_s`` has ended is resent only by its id, or with ``expired``.
        Each is sent as a new message, with a fresh time to live. Returns how many. Waits while the outbox is full.
        Raises StoreError.
        """
        replayed = 0
        for _name, delivery in self._chosen(realm):
            replayed += await delivery.replay(message_id, peer=self._peer(peer, realm), expired=expired)
        return replayed

    @asynccontextmanager
    async def statuses(self, *, realm: RealmChoice = None) -> AsyncGenerator[AsyncIterator[DeliveryStatus | Lagged]]:
        """Yield every change of a reliable message's state from now on, in order; for one realm, or for all currently
        joined realms.
        """
        send, receive = trio.open_memory_channel[DeliveryStatus | Lagged](_STATUSES_BUFFER)
        async with trio.open_nursery() as nursery, receive:
            for _name, delivery in self._chosen(realm):
                await nursery.start(_feed, delivery, send.clone())
            await send.aclose()
            yield receive
            nursery.cancel_scope.cancel()


async def _feed(
    delivery: "ReliableDelivery",
    send: trio.MemorySendChannel[DeliveryStatus | Lagged],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    async with send, delivery.statuses() as statuses:
        task_status.started()
        async for status in statuses:  # the bounded buffer is the service's
            await send.send(status)


def _summary(item: OutboxItem, realm: str) -> OutboxMessage:
    return OutboxMessage(
        id=item.id,
        realm=realm,
        peer=item.peer,
        name=item.name,
        topic=item.topic or None,
        state=item.state.value,
        size_bytes=item.size_bytes,
        tries=item.tries,
        age_s=round(item.age_s, 3),
        last_error=item.last_error,
        code=item.code.value,
        may_have_been_taken=item.may_have_been_taken,
        successor=item.successor,
        backlog=item.backlog,
        ttl_s=item.ttl_s or None,
    )
