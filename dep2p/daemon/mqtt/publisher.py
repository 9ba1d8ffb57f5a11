"""Publishes the messages of MQTT clients in the realm, and sets their retained values."""

from collections.abc import Awaitable, Callable
from functools import partial
from operator import lt
from typing import Final
from weakref import WeakValueDictionary

import trio
from msgspec.structs import replace

from dep2p.base.topic_patterns import matches
from dep2p.daemon.mqtt.client_order import ClientOrder
from dep2p.daemon.mqtt.headers import (
    FOLLOWER_TTL_S,
    expiry_s_of,
    in_place_of,
    mqtt_message,
    native_headers,
    with_predecessors,
)
from dep2p.daemon.mqtt.logged_ids import LoggedIds
from dep2p.daemon.mqtt.plain_publishes import PlainPublishes
from dep2p.delivery.audience import Audience
from dep2p.delivery.client_window import ClientWindow
from dep2p.delivery.topic_entry import TopicEntry
from dep2p.errors import DeliveryQueueFullError, Dep2pError, QueueFullError, StoreError, StreamClosedError
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.node.joined_realm import Joined
from dep2p.protocols.delivery.lanes import CLIENT_LANES
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.conversation import Publications
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode
from dep2p.protocols.rights.right_set import RightKind
from dep2p.pubsub.retained.site_tags import site_tags
from dep2p.types import PeerId

_TTL_MAX_S: Final = 2**31
"""Leaves room for rounding in the 32 bits in which a hub is told a message's remaining seconds."""
_VALUES_BACKLOG_MAX: Final = 256, 262_144
"""Beyond so many messages or bytes in a lane, the keepers carry values of QoS 0: they send only the latest."""
_ONLY_HERE: Final = Audience(readers=[], capturing=[], patterns=[], present=[])
"""For a message that leaves this node neither by the log nor by gossip."""
_NOT_KEPT: Final = (StoreError, DeliveryQueueFullError, StreamClosedError)


class RealmPublisher:
    """The origin of all publishes of MQTT clients."""

    def __init__(self, joined: Joined, broker: MqttBroker, clock: Callable[[], float]) -> None:
        self._pubsub = joined.pubsub
        self._log = joined.services.delivery.log
        self._topics = joined.services.reliable_topics
        self._values = joined.services.retained
        self._dispatch = broker.dispatch
        self._sites = broker.federation.sites
        self._federation = broker.federation
        self._counts = broker.space.counts
        self._ttl_s = min(_TTL_MAX_S, max(1, broker.limits.session_expiry_max_s))
        self.plain: PlainPublishes = PlainPublishes(joined.pubsub, self, self._counts)
        self.ids: LoggedIds = LoggedIds(self._log.context)
        self._own = joined.membership.rights.own
        self._topology = joined.membership.topology
        stored = [each for each in self._log.lanes.values() if each.lane in CLIENT_LANES and each.backlog]
        self._order = ClientOrder(self._own, self._is_reachable, stored)
        self._turns: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._clock = clock
        self._retaining: dict[str, MqttMessage] = {}
        """Retained messages that sessions have got, and that are not among the values yet."""
        self._writing: dict[str, trio.Event] = {}
        """The retained topics of clients' unfinished publishes. A will must not overtake those."""
        self._queued = Publications()
        self._has_queued = trio.Event()
        self._queued_done = trio.Event()
        self.is_busy: bool = False
        """Whether `publish_soon` has work left."""

    def _is_reachable(self, peer: PeerId) -> bool:
        site = self._sites.get(peer)
        return site.is_up if site is not None and site.is_indirect else self._topology.is_reachable(peer)

    def retained(self, pattern: str) -> list[tuple[str, MqttMessage]]:
        """Return the retained messages that match, with their native names."""
        found = {
            each.topic: mqtt_message(each.topic, each.body, each.headers, each.received_at_s)
            for each in self._values.current(pattern)
        }
        found |= {name: message for name, message in self._retaining.items() if matches(pattern, name)}
        return [(name, message) for name, message in found.items() if message.payload]

    def is_retaining(self, name: str) -> bool:
        """Whether a new value of this site is about to be stored."""
        return name in self._retaining

    def publish_soon(self, name: str, message: MqttMessage, updated: list[PeerId] | None) -> None:
        """Have `run` publish a message."""
        if not self._queued.names:
            self._queued_done = trio.Event()
        self._queued.updated[len(self._queued.names)] = updated
        self._queued.names.append(name)
        self._queued.messages.append(message)
        if message.retain:
            self._retaining[name] = message
        self.is_busy = True
        self._has_queued.set()

    async def run(self) -> None:
        """Serve until cancelled."""
        while True:
            await self._has_queued.wait()
            batch, self._queued, self._has_queued = self._queued, Publications(), trio.Event()
            done = self._queued_done
            for written in [self._writing[name] for name in batch.names if name in self._writing]:
                await written.wait()
            await self._publish(batch, "")
            if batch.store_error is not None:  # nobody repeats a will that found the disk full
                await self._publish_without_disk(batch, sorted(batch.failures), "")
            done.set()
            for index, message in enumerate(batch.messages):
                if message.will_id and batch.updated[index] is not None:
                    self._dispatch.will_published(message.will_id)
            self.is_busy = bool(self._queued.names)

    async def publish(self, batch: Publications, client: str) -> None:
        """Publish a client's messages in order, and note the failures in ``batch``."""
        retained = {name: each for name, each in zip(batch.names, batch.messages, strict=True) if each.retain}
        self._retaining |= retained
        written = trio.Event()
        try:
            if self.is_busy:  # the client's own will may be among those
                await self._queued_done.wait()
            self._writing |= dict.fromkeys(retained, written)
            if batch.packets or batch.released:
                await self._publish_once(batch, client)
            elif retained or not await self._publish_window(batch, client):
                await self._publish(batch, client)
        finally:
            written.set()
            for name, message in retained.items():
                if self._writing.get(name) is written:
                    del self._writing[name]
                if self._retaining.get(name) is message:
                    del self._retaining[name]

    async def _publish_once(self, batch: Publications, client: str) -> None:
        # The client's previous connection may still be writing the messages that this one repeats.
        async with self._turns.setdefault(client, trio.Lock()):
            await self._publish(batch, client)
            try:
                await self.ids.release(batch.released)
            except StoreError as error:
                batch.store_error = MqttError(ReasonCode.UNSPECIFIED_ERROR, str(error))

    async def _publish_window(self, batch: Publications, client: str) -> bool:
        """Publish plain messages of QoS 1 together if they have the same readers, and return whether it did."""
        names, messages = batch.names, batch.messages
        if len(names) < 2 or batch.updated or batch.store_error is not None or client in self._order.gossiped:
            return False
        if any(each.qos != 1 or each.properties or each.expires_at_s or each.will_id for each in messages):
            return False
        (name, message), *others = dict(zip(names, messages, strict=True)).items()
        audience = await self._audience(name, message)
        for each in others:
            if not audience.readers or audience.is_provisional or await self._audience(*each) != audience:
                return False
        headers = native_headers(MqttMessage(b"", b"", 1), client, self._clock())
        window = ClientWindow(self._topics.parts, audience, headers, self._ttl_s, self)
        if self.plain.is_busy or not window.try_append(names, [each.payload for each in messages]):
            return False
        self._order.note(client, window)
        batch.logged = len(names)
        try:
            await window.stored()
        except Dep2pError as error:
            self._failed(batch, list(range(len(names))), error)
        return True

    async def _publish(self, batch: Publications, client: str) -> None:
        names, messages, now = batch.names, batch.messages, self._clock()
        plain = {
            qos: native_headers(MqttMessage(b"", b"", qos), client, now) for qos in {each.qos for each in messages}
        }
        headers = [
            native_headers(each, client, now)
            if each.properties or each.expires_at_s or each.will_id
            else plain[each.qos]
            for each in messages
        ]
        start, audiences, unflushed = 0, dict[str, Audience](), list[int]()
        appended: dict[int, TopicEntry] = {}
        follows: bool | None = None
        unwanted = await self._unwanted(batch)
        for index, message in enumerate(messages):
            is_kept = message.qos or message.will_id
            if follows is None and not is_kept:
                follows = self._order.must_follow(client, partial(self._pubsub.peers, names[index]))
            if not (is_kept or follows or message.retain or names[index] in unwanted):
                continue
            name, audience = names[index], None
            is_value = message.retain and not is_kept and self._may_log_value(name, message)
            if is_kept or follows or is_value:
                audience = audiences[name] = audiences.get(name) or await self._audience(name, message)
                if not is_kept:
                    audience = self._reachable_of(audience)
                if is_value or (is_kept and message.retain) or index in batch.updated:
                    headers[index] = self._headers_with_sites(message, client, audience, batch.updated.get(index, []))
            if audience is None or audience.is_empty:
                audience = _ONLY_HERE if name in unwanted else None
            if audience is None and not message.retain:
                continue
            if start < index or self.plain.is_busy:
                await self._publish_plainly(batch, headers, slice(start, index), client)
                await self.plain.flush()
            if client in self._order.gossiped and audience is not None:
                headers[index] = self._after_gossip(headers[index], client, audience)
            start, send = index + 1, partial(self._send, batch, index, audience, appended)
            try:
                await (self._retain(name, message, headers[index], send) if message.retain else send(headers[index]))
                unflushed += [index] if message.qos and message.retain else []
            except (Dep2pError, ValueError) as error:
                self._failed(batch, [index], error)
            if index in appended:
                self._order.note(client, appended[index] if is_kept else appended.pop(index))
                follows = follows or None
            else:
                self._note_gossip(client, [message])
        await self._publish_plainly(batch, headers, slice(start, len(names)), client)
        await self._wait_for_disk(batch, appended, unflushed)
        await self._publish_refused_values(batch, appended, client)

    async def _publish_refused_values(self, batch: Publications, appended: dict[int, TopicEntry], client: str) -> None:
        """A message that the log failed to commit may be its topic's value already. Subscribers must agree with it."""
        if batch.store_error is not None and batch.can_refuse and batch.acks:
            refused = {each.result.id: index for index, each in appended.items() if each.error is not None}
            names = {batch.names[index] for index in refused.values()}
            ids = {each.id for name in names for each in self._values.current(name, with_removals=True)}
            await self._publish_without_disk(batch, [index for each, index in refused.items() if each in ids], client)

    async def _publish_without_disk(self, batch: Publications, indexes: list[int], client: str) -> None:
        again = Publications()
        again.names += [batch.names[index] for index in indexes]
        again.messages += [replace(batch.messages[index], qos=0, will_id=0) for index in indexes]
        await self._publish(again, client)

    def _may_log_value(self, name: str, message: MqttMessage) -> bool:
        """Whether a retained message of QoS 0 can reach the sites that are up by the log, and be their value too."""
        sites = [each for each in self._dispatch.table.route(message.topic).sites if self._is_reachable(each.peer)]
        if not sites:
            return False
        is_short = all(self._has_short_backlog(each.peer) for each in sites)
        return is_short and self._topics.touch.knows(name)  # the client must not wait for a hub

    def _has_short_backlog(self, peer: PeerId) -> bool:
        return all(map(lt, self.backlog_of(peer), _VALUES_BACKLOG_MAX))

    def _keeping_hubs(self, message: MqttMessage) -> list[PeerId]:
        """Return this leaf's hub, if it can take a value that its clients do not read from the upload for others."""
        hub, route = self._sites.get(self._federation.directory.hub), self._dispatch.table.route(message.topic)
        if hub is None or hub in route.sites or self._dispatch.realm.seals(route.name):
            return []
        return [hub.peer] if self._is_reachable(hub.peer) and self._has_short_backlog(hub.peer) else []

    def _note_gossip(self, client: str, messages: list[MqttMessage]) -> None:
        seqnos: dict[PeerId, int] = {}
        for topic in dict.fromkeys([each.topic for each in reversed(messages) if not each.qos]) if self._sites else ():
            route = self._dispatch.table.route(topic)
            if peers := [each.peer for each in route.sites if each.peer not in seqnos and each.is_up]:
                seqnos |= dict.fromkeys(peers, self._pubsub.published.last_of(route.name))
        if seqnos:
            self._order.note_gossip(client, seqnos)

    def _after_gossip(self, headers: MessageHeaders, client: str, audience: Audience) -> MessageHeaders:
        seqnos = self._order.take_predecessors(client, audience.readers)
        return with_predecessors(headers, seqnos) if seqnos else headers

    def _headers_with_sites(
        self, message: MqttMessage, client: str, audience: Audience, updated: list[PeerId] | None
    ) -> MessageHeaders:
        tags = b""
        if message.retain and updated is not None:
            sites = [each.peer for each in self._dispatch.table.route(message.topic).sites]
            if not (message.qos or message.will_id):  # it waits for no site that is away
                sites = [peer for peer in sites if peer in audience.readers]
            sites += [hub for hub in self._keeping_hubs(message) if hub in audience.readers]
            tags = site_tags(self._own, sites, is_open=audience.is_provisional)
        served = self._federation.holders_of(message) if updated is None else updated
        headers = native_headers(message, client, self._clock(), tags, served)
        lost = self._federation.lost_site_of(message.will_id) if updated is None else None
        return headers if lost is None else in_place_of(headers, lost)

    async def _wait_for_disk(self, batch: Publications, appended: dict[int, TopicEntry], unflushed: list[int]) -> None:
        batch.logged = len(appended)
        for index, entry in appended.items():
            try:
                await entry.stored()
                if entry.notes:
                    self.ids.note_stored(entry)
            except Dep2pError as error:
                self._failed(batch, [index], error)
        try:
            if unflushed:
                await self._values.flush()
        except Dep2pError as error:
            self._failed(batch, unflushed, error)

    def _failed(self, batch: Publications, indexes: list[int], error: Exception) -> None:
        is_full = isinstance(error, QueueFullError | DeliveryQueueFullError)
        reason = ReasonCode.QUOTA_EXCEEDED if is_full else ReasonCode.UNSPECIFIED_ERROR
        self._counts["publishes_failed"] += len(indexes)
        batch.failures |= dict.fromkeys(indexes, MqttError(reason, str(error)))
        if isinstance(error, _NOT_KEPT) and (batch.messages[indexes[0]].qos or batch.messages[indexes[0]].will_id):
            batch.store_error = batch.failures[indexes[0]]

    def _declining(self, name: str, message: MqttMessage) -> list[PeerId]:
        """Return the sites that have no reader for a message, whatever they subscribe to in pub/sub."""
        return [
            site.peer
            for site in self._sites.values()
            if (others := site.record.interest.others) is not None
            and site not in self._dispatch.table.route(message.topic).sites
            and not any(matches(each, name) for each in others)
        ]

    async def _unwanted(self, batch: Publications) -> set[str]:
        """Return the names that gossip would carry only to such sites."""
        found: set[str] = set()
        if any(site.record.interest.others is not None for site in self._sites.values()):
            for name, message in dict(zip(batch.names, batch.messages, strict=True)).items():
                if not self._dispatch.table.route(message.topic).sites and self._declining(name, message):
                    audience = await self._audience(name, message)
                    if not (audience.is_provisional or audience.capturing or audience.groups) and {
                        *audience.readers,
                        *audience.present,
                    } <= {self._own}:
                        found.add(name)
        return found

    async def _audience(self, name: str, message: MqttMessage) -> Audience:
        await self._topics.prepare_for_client(name)
        return self._audience_now(name, message)

    def _audience_now(self, name: str, message: MqttMessage) -> Audience:
        realm, declining = self._dispatch.realm, self._declining(name, message)

        def is_left_out(peer: PeerId) -> bool:
            return peer in declining or not realm.allows(peer, RightKind.SUBSCRIBE, name)

        sites = [each.peer for each in self._dispatch.table.route(message.topic).sites]
        if sites and message.retain:
            sites += self._keeping_hubs(message)
        audience = self._topics.audience_of_client(name, self._ttl_s, sites, is_left_out)
        return replace(audience, present=[peer for peer in audience.present if peer not in declining])

    def _reachable_of(self, audience: Audience) -> Audience:
        """Return the readers of a message of QoS 0. A capture takes it as a plain publish."""
        readers = [peer for peer in audience.readers if self._is_reachable(peer) or peer in audience.present]
        return replace(audience, readers=readers, capturing=[], is_provisional=False)

    def backlog_of(self, peer: PeerId) -> tuple[int, int]:
        """Return the number and the bytes of the clients' messages that wait in the log for a member."""
        lanes = [each for each in self._log.lanes_of(peer) if each.lane in CLIENT_LANES]
        return sum(each.backlog for each in lanes), sum(each.size_bytes + each.tail.size_bytes for each in lanes)

    async def _publish_plainly(
        self, batch: Publications, headers: list[MessageHeaders], part: slice, client: str
    ) -> None:
        if bodies := [each.payload for each in batch.messages[part]]:
            may_linger = all(each.qos for each in batch.messages[part])
            failed = await self.plain.publish((batch.names[part], bodies, headers[part]), may_linger=may_linger)
            for index, error in failed.items():
                self._failed(batch, [part.start + index], error)
            self._note_gossip(client, batch.messages[part])

    async def _send(
        self,
        batch: Publications,
        index: int,
        audience: Audience | None,
        appended: dict[int, TopicEntry],
        headers: MessageHeaders,
    ) -> None:
        """Append one message to the log if it has readers there, or else publish it. Raises as a publish does."""
        name, message, packet = batch.names[index], batch.messages[index], batch.packets.get(index)
        if audience is None:
            with self.plain.patience.for_bodies([message.payload]):
                await self._pubsub.publish(name, message.payload, on_no_peers="ok", origin=self, headers=headers)
            return
        if packet is not None and self.ids.has(packet, message):
            if not message.retain:
                return
            audience = _ONLY_HERE  # its value may still be missing
        if batch.store_error is not None:  # the client repeats both, and this one must not overtake the other
            raise StoreError(str(batch.store_error))
        ttl_s = (
            self._ttl_s
            if message.expires_at_s is None
            else min(self._ttl_s, max(1.0, message.expires_at_s - self._clock()))
        )
        entry = await self._topics.entry_of_client(audience, name, message.payload, headers, ttl_s)
        entry.origin = self
        if audience is not _ONLY_HERE and (message.qos or message.will_id):
            entry.readdress = partial(self._audience_now, name, message)
        if message.qos:
            entry.refusals = batch.log_refusals
        elif not message.will_id:
            entry.is_expendable, entry.ttl_s = True, min(ttl_s, FOLLOWER_TTL_S)
        if packet is not None:
            self.ids.add(packet, message, entry)
        await self._log.append(entry)
        appended[index] = entry

    async def _retain(
        self,
        name: str,
        message: MqttMessage,
        headers: MessageHeaders,
        send: Callable[[MessageHeaders], Awaitable[None]],
    ) -> None:
        if message.will_id and self._retaining.get(name) is not message:
            return  # its client is back, and has set a newer value
        expiry_s = expiry_s_of(message, self._clock())
        try:
            await self._values.publish_locally(name, message.payload, headers, expiry_s, send)
        except QueueFullError:  # raised before the live message, which subscribers still need
            await send(headers)
            raise
        finally:
            if self._retaining.get(name) is message:
                del self._retaining[name]
