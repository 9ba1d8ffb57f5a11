"""Gives subscribed clients the retained values and removals that they have missed, as during a partition."""

from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Final

import trio
from msgspec import Struct
from msgspec.structs import replace

from dep2p.daemon.mqtt.headers import (
    comes_by_link,
    is_in_place_of,
    is_in_update,
    leaves_out,
    mqtt_message,
    mqtt_topic,
    will_id_of,
)
from dep2p.delivery.service import TTL_MAX_S
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.gossipsub.topic_types import TopicMessage
from dep2p.node.joined_realm import Joined
from dep2p.protocols.mqtt.dispatch import MqttDispatch
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.routing import TopicRoute
from dep2p.protocols.mqtt.session import MqttSession
from dep2p.pubsub.capture.last_values import stamp_of
from dep2p.types import PeerId

_WAIT_S: Final = 2.0
"""A value may overtake its live message by this much."""
_LAG_S: Final = 30.0
"""A live message may overtake its value by this much."""
_LIVE_MAX: Final = 4_096
_TOPICS_MAX: Final = 65_536
_ASK_S: Final = 10.0


class _Awaited(Struct, frozen=True):
    """A value that a keeper has brought before its author's log did."""

    author: PeerId
    message_id: bytes
    payload_hash: int
    route: TopicRoute
    will_headers: MessageHeaders | None = None
    """Set for a lost site's will that no log brings, because its author expects this site to have a copy."""


class LateValues:
    """Watches the node's copy of the retained values."""

    def __init__(self, joined: Joined, dispatch: MqttDispatch, sites: Collection[PeerId]) -> None:
        self._sites = sites
        self._joined = joined
        self._values = joined.services.retained
        self._dispatch = dispatch
        self._changed: dict[bytes, tuple[float, TopicRoute]] = {}
        """When each value came, and who was subscribed then: later subscribers have it already."""
        self._live: dict[bytes, tuple[float, int, TopicRoute]] = {}
        """When each live message came, the hash of its payload, and who got it."""
        self._last_hashes: dict[bytes, int] = {}
        """The hash of the last live payload of each topic, however old."""
        self._resumed: frozenset[MqttSession] = frozenset()
        """The sessions from before this start. They may have got a value that the node has lost and fetches again."""
        self._inherited: set[str] = set()
        """The names of the values that were owed at the start. The node may have seen their messages, but no broker."""
        self._awaited: dict[str, _Awaited] = {}
        self._is_closed = False

    def start(self, sessions: Iterable[MqttSession]) -> None:
        """Take over the values that came while no broker ran, or that the last one had no time to deliver."""
        self._resumed, self._inherited = frozenset(sessions), set(self._values.owed)
        for name in sorted(self._inherited):
            self.note(name)
            if (route := self._subscribed_route(name)) is not None:
                for value in self._values.current(name, with_removals=True):
                    self._await_log(value, route)
        self._values.is_owed = self._review_value

    def close(self) -> None:
        """Leave the remaining values, and those that come while the node drains, to the next broker."""
        self._is_closed = True
        self._clear_owed()

    def _review_value(self, name: str) -> bool:
        """Note a value that came without its message. Return whether a stored session lacks it, and no log has it."""
        self._inherited.discard(name)
        route = self._subscribed_route(name)
        if route is None or not any(each.qos and each.session.is_stored for each in route.targets):
            return False
        for value in self._values.current(name, with_removals=True):
            if self._was_live(value):
                return False
            if OwnHeader.MQTT_QOS in value.headers.own:
                self._await_log(value, route)
                return leaves_out(value.headers, value.sender, self._dispatch.realm.own)
            return self._is_closed or not self._joined.pubsub.has_seen(value.id)
        return False

    def _await_log(self, value: TopicMessage, route: TopicRoute) -> None:
        headers, own = value.headers, self._dispatch.realm.own
        comes_otherwise = will_id_of(headers) or is_in_update(headers, own) or leaves_out(headers, value.sender, own)
        if value.sender and comes_by_link(headers) and OwnHeader.MQTT_SITES in headers.own and not comes_otherwise:
            self._awaited[value.topic] = _Awaited(value.sender, value.id, hash(value.body), route)

    def _await_will(self, value: TopicMessage, route: TopicRoute) -> None:
        headers, own, payload_hash = value.headers, self._dispatch.realm.own, hash(value.body)
        if OwnHeader.MQTT_LOST_SITE not in headers.own or is_in_place_of(headers, own):
            return
        was_delivered = self._last_hashes.get(mqtt_topic(value.topic)) == payload_hash
        if value.sender and is_in_update(headers, own) and not was_delivered:
            self._awaited[value.topic] = _Awaited(value.sender, value.id, payload_hash, route, headers)

    async def replace_lost(self, has_sent_all: Callable[[PeerId], Awaitable[bool]], clock: Callable[[], float]) -> None:
        """Deliver the values whose messages have left their authors' logs, as after a restore. Runs until cancelled.

        A timeout would let a value overtake the earlier messages of a slow log, so the author is asked.
        A will is due once its site is forgotten: the copy here is gone, and that site cannot undo it any more.
        """
        while True:
            earlier = list(self._awaited.items())
            await trio.sleep(_ASK_S)
            answers = {self._dispatch.realm.own: True}
            for name, each in earlier:
                if self._awaited.get(name) is not each:
                    continue
                if each.will_headers is not None:
                    is_due = not any(is_in_place_of(each.will_headers, peer) for peer in self._sites)
                elif each.author in answers:
                    is_due = answers[each.author]
                else:
                    is_due = answers[each.author] = await has_sent_all(each.author)
                if is_due and self._awaited.get(name) is each:
                    self._replace(name, self._awaited.pop(name), clock())

    def _replace(self, name: str, lost: _Awaited, now: float) -> None:
        for value in self._values.current(name, with_removals=True):
            if value.id == lost.message_id:
                message = mqtt_message(value.topic, value.body, value.headers, value.received_at_s)
                sessions = {each.session for each in lost.route.targets} - self._at_most_once(lost.route, message)
                self._send(message, sessions, now)

    def _at_most_once(self, route: TopicRoute, message: MqttMessage) -> set[MqttSession]:
        """Return the sessions that may have got a message before this start, and must not get it twice."""
        return {each.session for each in route.targets if each.qos == message.qos == 2} & self._resumed

    def _send(self, message: MqttMessage, sessions: set[MqttSession], now: float) -> None:
        route = self._dispatch.table.route(message.topic)
        if targets := [each for each in route.targets if each.session in sessions]:
            self._dispatch.to_sessions(replace(route, targets=targets), message, None, now)

    def _was_live(self, value: TopicMessage) -> bool:
        live = self._live.get(mqtt_topic(value.topic))
        return live is not None and live[1] == hash(value.body)

    def _clear_owed(self) -> None:
        if self._dispatch.space.journal.is_full:  # the deliveries are only in memory
            return
        for name in sorted(self._values.owed):
            topic = mqtt_topic(name)
            values = self._values.current(name, with_removals=True) if topic in self._live else ()
            if topic not in self._changed or any(map(self._was_live, values)):
                self._inherited.discard(name)
                self._values.clear_owed(name)

    def note_live(self, route: TopicRoute, message: MqttMessage) -> None:
        """Note a retained message that no local client has sent."""
        if (awaited := self._awaited.get(route.name)) is not None and awaited.payload_hash == hash(message.payload):
            del self._awaited[route.name]
        if (route.targets and len(self._last_hashes) < _TOPICS_MAX) or message.topic in self._last_hashes:
            self._last_hashes[message.topic] = hash(message.payload)
        if len(self._live) < _LIVE_MAX or message.topic in self._live:
            self._live[message.topic] = trio.current_time(), hash(message.payload), route

    def note(self, name: str) -> None:
        """Note a value that came from another member."""
        if (route := self._subscribed_route(name)) is not None:
            self._changed[mqtt_topic(name)] = trio.current_time(), route
            for value in self._values.current(name, with_removals=True):
                self._await_will(value, route)

    def _subscribed_route(self, name: str) -> TopicRoute | None:
        try:
            route = self._dispatch.table.route(mqtt_topic(name))
        except MqttError:
            return None
        return route if route.targets and not route.is_local else None

    def deliver(self, now: float) -> None:
        """Deliver the values whose live messages have still not come, or came before a client subscribed."""
        self._clear_owed()  # one tick after the deliveries, so that those are committed first
        until_s = trio.current_time() - _WAIT_S
        for topic in [topic for topic, (at_s, _) in self._changed.items() if at_s <= until_s]:
            if self._settle(topic, now):
                del self._changed[topic]
                self._live.pop(topic, None)
        self._live = {topic: live for topic, live in self._live.items() if live[0] > until_s - _LAG_S}

    def _settle(self, topic: bytes, now: float) -> bool:
        """Deliver a value to the sessions that lack it. Returns False if it must wait."""
        sessions = {each.session for each in self._changed[topic][1].targets}
        route, live = self._dispatch.table.route(topic), self._live.get(topic)
        for value in self._values.current(route.name, with_removals=True):
            is_owed = route.name in self._values.owed and OwnHeader.MQTT_QOS not in value.headers.own
            if value.sender == self._dispatch.realm.own and not is_owed:
                continue
            message = mqtt_message(value.topic, value.body, value.headers, value.received_at_s)
            has_expired = now - stamp_of(value.headers) / 1e6 > TTL_MAX_S  # its live message has, in its author's log
            was_seen = route.name not in self._inherited and self._joined.pubsub.has_seen(value.id)
            if leaves_out(value.headers, value.sender, self._dispatch.realm.own):
                if live is not None:  # that message may be newer, and then its value is about to replace this one
                    return False
                sessions -= self._at_most_once(route, message)
            elif was_seen or (comes_by_link(value.headers) and (live is not None or not has_expired)):
                if live is None or live[1] != hash(value.body):
                    continue
                sessions -= {each.session for each in live[2].targets}
            self._send(message, sessions, now)
        return True
