"""The waiting and refused messages of the bridges, as `dep2p outbox` shows and changes them.

Invariant: a crash during a replay may repeat a message, but cannot lose it, because the set-aside copy is removed only
after the new entry of the backlog is committed.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Final

from dep2p.control.replies import OutboxMessage
from dep2p.daemon.mqtt.bridge import MqttBridge
from dep2p.daemon.mqtt.realm_broker import RealmBroker
from dep2p.errors import StoreFullError
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.protocols.mqtt.backlog import BacklogEntry
from dep2p.types import PeerId

_LISTED_MAX: Final = 100


def _is_chosen(bridge: str, number: int, message_id: str | None, peer: str | None) -> bool:
    return message_id in (None, f"{bridge}:{number}") and peer in (None, bridge)


class BridgeBacklog:
    """The client id of a bridge's session stands in the place of a peer. A change is on disk when its call returns."""

    def __init__(self, realm: str, site: RealmBroker, bridges: Mapping[str, MqttBridge]) -> None:
        self.realm = realm
        self.bridges = bridges
        self._site = site
        self._broker = site.broker

    @property
    def failed_count(self) -> int:
        """How many messages are set aside."""
        return len(self._broker.aside.messages)

    def waiting(self) -> Iterator[OutboxMessage]:
        """Yield the start of each backlog. After the first, it leaves out the messages that are only on disk."""
        for name, bridge in self.bridges.items():
            if (session := self._broker.sessions.get(name)) is None:
                continue
            backlog = session.backlog
            for index, seq in enumerate(islice(backlog.numbers(), _LISTED_MAX)):
                if index and backlog.is_unread(seq):
                    break
                yield self._summary(name, seq, backlog.entries.get(seq), bridge.failure, backlog.count - index)

    def failed(self) -> Iterator[OutboxMessage]:
        """Yield the messages that are set aside."""
        for number, each in sorted(self._broker.aside.messages.items()):
            yield self._summary(each.bridge, number, each.entry, each.reason, 0)

    def _summary(self, bridge: str, number: int, entry: BacklogEntry | None, error: str, backlog: int) -> OutboxMessage:
        topic = None if entry is None else self._broker.dispatch.table.route(entry.message.topic).name
        queued_s = entry.queued_at_s if entry else 0
        expires_s = entry.message.expires_at_s if entry and backlog else None
        return OutboxMessage(
            id=f"{bridge}:{number}",
            realm=self.realm,
            peer=PeerId(bridge),
            name=topic or "(on disk)",
            topic=topic,
            state=(DeliveryState.CREATED if backlog else DeliveryState.FAILED).value,
            size_bytes=0 if entry is None else len(entry.message.payload),
            tries=0,
            age_s=max(0, round(self._site.clock() - queued_s)) if queued_s else 0,
            ttl_s=None if expires_s is None else expires_s - (queued_s or self._site.clock()),
            last_error=error,
            backlog=backlog,
        )

    def _chosen_aside(self, message_id: str | None, peer: str | None) -> list[int]:
        messages = self._broker.aside.messages
        return [each for each in sorted(messages) if _is_chosen(messages[each].bridge, each, message_id, peer)]

    async def drop(self, message_id: str | None, peer: str | None) -> int:
        """Give up waiting messages, record their loss, and return how many."""
        dropped = 0
        for session in filter(None, map(self._broker.sessions.get, self.bridges)):
            chosen = [seq for seq in session.backlog.numbers() if _is_chosen(session.key, seq, message_id, peer)]
            self._broker.drop_by_order(session, chosen, self._site.clock())
            dropped += len(chosen)
        return await self._stored(dropped)

    async def forget(self, message_id: str | None, peer: str | None) -> int:
        """Delete messages that are set aside, and return how many."""
        chosen = self._chosen_aside(message_id, peer)
        for number in chosen:
            self._broker.aside.remove(number)
        return await self._stored(len(chosen))

    async def replay(self, message_id: str | None, peer: str | None) -> int:
        """Append set-aside messages to their backlogs, as far as those exist and have room. Raises StoreError."""
        replayed = list[int]()
        for number in self._chosen_aside(message_id, peer):
            if self._broker.space.journal.is_full:
                raise StoreFullError("the disk of the MQTT sessions is full: free some space, and replay again")
            message = self._broker.aside.messages[number]
            if message.bridge in self.bridges and self.bridges[message.bridge].replay(message.entry):
                replayed.append(number)
        if replayed:  # a disk that fills up now would commit the removals without the new entries
            await self._site.store.wait()
        for number in [each for each in replayed if each in self._broker.aside.messages]:
            self._broker.aside.remove(number)
        return await self._stored(len(replayed))

    async def _stored(self, count: int) -> int:
        if count:
            await self._site.store_orders()
        return count
