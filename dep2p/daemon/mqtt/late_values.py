"""Gives subscribed clients the retained values and removals that they have missed, as during a partition."""

from typing import Final

import trio
from msgspec.structs import replace

from dep2p.daemon.mqtt.headers import comes_by_link, leaves_out, mqtt_message, mqtt_topic
from dep2p.delivery.service import TTL_MAX_S
from dep2p.node.joined_realm import Joined
from dep2p.protocols.mqtt.dispatch import MqttDispatch
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.routing import TopicRoute
from dep2p.protocols.mqtt.session import MqttSession
from dep2p.pubsub.capture.last_values import stamp_of

_WAIT_S: Final = 2.0
"""A value may overtake its live message by this much."""
_LAG_S: Final = 30.0
"""A live message may overtake its value by this much."""
_LIVE_MAX: Final = 4_096


class LateValues:
    """Watches the node's copy of the retained values."""

    def __init__(self, joined: Joined, dispatch: MqttDispatch) -> None:
        self._joined = joined
        self._dispatch = dispatch
        self._changed: dict[bytes, tuple[float, TopicRoute]] = {}
        """When each value came, and who was subscribed then: later subscribers have it already."""
        self._live: dict[bytes, tuple[float, int, TopicRoute]] = {}
        """When each live message came, the hash of its payload, and who got it."""
        self.resumed: frozenset[MqttSession] = frozenset()
        """The sessions from before this start. They may have got a value that the node has lost and fetches again."""

    def note_live(self, route: TopicRoute, message: MqttMessage) -> None:
        """Note a retained message that no local client has sent."""
        if len(self._live) < _LIVE_MAX or message.topic in self._live:
            self._live[message.topic] = trio.current_time(), hash(message.payload), route

    def note(self, name: str) -> None:
        """Note a value that came from another member."""
        try:
            route = self._dispatch.table.route(topic := mqtt_topic(name))
        except MqttError:
            return
        if route.targets and not route.is_local:
            self._changed[topic] = trio.current_time(), route

    def deliver(self, now: float) -> None:
        """Deliver the values whose live messages have still not come, or came before a client subscribed."""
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
        for value in self._joined.services.retained.current(route.name, with_removals=True):
            if value.sender == self._dispatch.realm.own:
                continue
            message = mqtt_message(value.topic, value.body, value.headers, value.received_at_s)
            has_expired = now - stamp_of(value.headers) / 1e6 > TTL_MAX_S  # its live message has, in its author's log
            if leaves_out(value.headers, value.sender, self._dispatch.realm.own):
                if live is not None:  # that message may be newer, and then its value is about to replace this one
                    return False
                sessions -= {each.session for each in route.targets if each.qos == message.qos == 2} & self.resumed
            elif (
                comes_by_link(value.headers) and (live is not None or not has_expired)
            ) or self._joined.pubsub.has_seen(value.id):
                if live is None or live[1] != hash(value.body):
                    continue
                sessions -= {each.session for each in live[2].targets}
            missed = replace(route, targets=[each for each in route.targets if each.session in sessions])
            if missed.targets:
                self._dispatch.to_sessions(missed, message, None, now)
        return True
