"""Undoes the retained wills that other sites published for this site's clients during an outage."""

from contextlib import suppress

from dep2p.daemon.mqtt.headers import mqtt_topic
from dep2p.daemon.mqtt.publisher import RealmPublisher
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.node.history.retained.service import RetainedValues
from dep2p.node.history.retained.site_tags import is_in_place_of
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError


class FalseWills:
    """Puts back the value that such a will has replaced here, or removes the will if there was none."""

    def __init__(self, values: RetainedValues, broker: MqttBroker, publisher: RealmPublisher) -> None:
        self._values = values
        self._broker = broker
        self._dispatch = broker.dispatch
        self._publisher = publisher
        self._replaced: dict[str, MqttMessage] = {}

    def note(self, name: str, headers: MessageHeaders) -> None:
        """Look at a value of another member, before it is stored."""
        if is_in_place_of(headers, self._dispatch.realm.own):
            removal = MqttMessage(mqtt_topic(name), b"", 1, retain=True)
            self._replaced.setdefault(name, dict(self._publisher.retained(name)).get(name, removal))

    def undo(self, now: float) -> None:
        """Undo the wills that are still the values of their topics."""
        replaced, self._replaced = self._replaced, {}
        for name, before in replaced.items():
            for value in () if self._publisher.is_retaining(name) else self._values.current(name):
                is_true = value.body == before.payload or self._broker.has_withheld_will(name, value.body)
                if is_in_place_of(value.headers, self._dispatch.realm.own) and not is_true:
                    with suppress(MqttError):  # no client of this site can have used that topic
                        self._dispatch.publish_for_client(before, now)
