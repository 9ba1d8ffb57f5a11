"""Publishes the messages of MQTT clients in the realm, and sets their retained values."""

from collections import Counter
from collections.abc import Callable, Container
from functools import partial
from typing import Final

import trio

from dep2p.daemon.mqtt.headers import expiry_s_of, mqtt_message, native_headers, site_tags
from dep2p.daemon.mqtt.plain_publishes import PlainPublishes
from dep2p.errors import DeliveryQueueFullError, Dep2pError, QueueFullError, StoreError, StreamClosedError
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.gossipsub.patterns import matches
from dep2p.gossipsub.topic_types import Acknowledgement
from dep2p.node.joined_realm import Joined
from dep2p.protocols.mqtt.conversation import Publications
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode
from dep2p.types import PeerId

_CAPTURED_TTL_S: Final = 30 * 86_400.0
"""How long an acknowledged message waits for a capturing member: as long as the outbox allows."""
_NOT_KEPT: Final = (StoreError, DeliveryQueueFullError, StreamClosedError)


class RealmPublisher:
    """The origin of all publishes of MQTT clients."""

    def __init__(
        self, joined: Joined, sites: Container[PeerId], counts: Counter[str], clock: Callable[[], float]
    ) -> None:
        self._pubsub = joined.pubsub
        self._delivery = joined.services.delivery
        self._delivery.widen_for_devices()
        self._values = joined.services.retained
        self._captures = joined.services.captures
        self.plain: PlainPublishes = PlainPublishes(joined.pubsub, self, counts)
        self._own = joined.membership.rights.own
        self._sites = sites
        self._is_expected_back = joined.membership.is_expected_back
        self._counts = counts
        self._clock = clock
        self._retaining: dict[str, MqttMessage] = {}
        """Retained messages that sessions have got, and that are not among the values yet."""
        self._queued = Publications()
        self._has_queued = trio.Event()
        self.is_busy: bool = False
        """Whether `publish_soon` has work left."""

    def retained(self, pattern: str) -> list[tuple[str, MqttMessage]]:
        """Return the retained messages that match, with their native names."""
        found = {
            each.topic: mqtt_message(each.topic, each.body, each.headers, each.received_at_s)
            for each in self._values.current(pattern)
        }
        found |= {name: message for name, message in self._retaining.items() if matches(pattern, name)}
        return [(name, message) for name, message in found.items() if message.payload]

    def publish_soon(self, name: str, message: MqttMessage, sites: list[PeerId] | None) -> None:
        """Have `run` publish a message."""
        if message.retain and sites is not None:
            self._queued.sites[len(self._queued.names)] = sites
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
            await self._publish(batch, "")
            self.is_busy = bool(self._queued.names)

    async def publish(self, batch: Publications, client: str) -> None:
        """Publish a client's messages in order, and note the failures in ``batch``."""
        retained = {name: each for name, each in zip(batch.names, batch.messages, strict=True) if each.retain}
        self._retaining |= retained
        try:
            await self._publish(batch, client)
        finally:
            for name, message in retained.items():
                if self._retaining.get(name) is message:
                    del self._retaining[name]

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
        for index, sites in batch.sites.items():
            headers[index] = native_headers(messages[index], client, now, site_tags(self._own, sites))
        start, critical, unflushed = 0, dict[str, list[PeerId]](), list[int]()
        for index, message in enumerate(messages):
            name = names[index]
            if message.qos and name not in critical:
                critical[name] = self._critical_peers(name)
            if not (message.retain or (message.qos and critical[name])):
                continue
            await self._publish_plainly(batch, headers, slice(start, index))
            await self.plain.flush()
            start = index + 1
            try:
                if message.retain:
                    await self._retain(name, message, headers[index])
                    unflushed += [index] if message.qos else []
                else:
                    await self._send(name, message, critical[name], headers[index])
            except (Dep2pError, ValueError) as error:
                self._failed(batch, [index], error)
        await self._publish_plainly(batch, headers, slice(start, len(names)))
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
        if isinstance(error, _NOT_KEPT) and batch.messages[indexes[0]].qos:
            batch.store_error = batch.failures[indexes[0]]

    def _critical_peers(self, name: str) -> list[PeerId]:
        """Return the members that need a reliable publish: those that capture the topic, or read it and are no site."""
        readers = [*self._pubsub.peers(name), *filter(self._is_expected_back, self._pubsub.absent_subscribers(name))]
        return [*self._captures.of_topic(name)[0], *(peer for peer in readers if peer not in self._sites)]

    async def _publish_plainly(self, batch: Publications, headers: list[MessageHeaders], part: slice) -> None:
        if bodies := [each.payload for each in batch.messages[part]]:
            may_linger = all(each.qos for each in batch.messages[part])
            failed = await self.plain.publish((batch.names[part], bodies, headers[part]), may_linger=may_linger)
            for index, error in failed.items():
                self._failed(batch, [part.start + index], error)

    async def _send(self, name: str, message: MqttMessage, peers: list[PeerId], headers: MessageHeaders) -> None:
        """Publish one message, reliably if it has critical peers. Raises DeliveryQueueFullError."""
        capturing = self._captures.of_topic(name)[0] if peers else []
        full = [peer for peer in peers if self._delivery.has_used_share(peer, name, len(message.payload))]
        if capturing and all(peer in full for peer in capturing):
            raise DeliveryQueueFullError(f"the outbox is full: start a member that captures {name!r}")
        if full:  # an absent subscriber or spare copy must not stop devices
            self._counts["messages_dropped_outbox_full"] += 1
            peers = [peer for peer in peers if peer not in full]
        if not peers:
            await self._pubsub.publish(name, message.payload, on_no_peers="ok", origin=self, headers=headers)
            return
        assert self._pubsub.reliable is not None
        by = Acknowledgement(peers, ttl_s=_CAPTURED_TTL_S if capturing else None)
        published = await self._pubsub.reliable.publish(name, message.payload, by, False, origin=self, headers=headers)
        self._pubsub.message_handled(published.result.id)  # by the local sessions, if this node is critical

    async def _retain(self, name: str, message: MqttMessage, headers: MessageHeaders) -> None:
        if message.will_id and self._retaining.get(name) is not message:
            return  # its client is back, and has set a newer value
        peers = self._captures.of_topic(name)[0] if message.qos else []  # other readers can fetch the value
        expiry_s, send = expiry_s_of(message, self._clock()), partial(self._send, name, message, peers)
        try:
            await self._values.publish_locally(name, message.payload, headers, expiry_s, send)
        except QueueFullError:  # raised before the live message, which subscribers still need
            await send(headers)
            raise
        finally:
            if self._retaining.get(name) is message:
                del self._retaining[name]
