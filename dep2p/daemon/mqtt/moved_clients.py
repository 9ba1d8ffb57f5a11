"""Undoes the retained will that a client has left behind at another site, while it is connected to this one."""

from dep2p.gossipsub.headers import OwnHeader
from dep2p.history.retained.service import RetainedValues
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.packets import Will


class MovedClients:
    """A will names no client, so a client counts as the same if its will has the same topic and payload."""

    def __init__(self, values: RetainedValues, broker: MqttBroker) -> None:
        self._values = values
        self._broker = broker
        self._changed: set[str] = set()
        self._settled: set[str] = set()
        """Names wait one round, so that every site has delivered the will before it is undone."""

    def note(self, name: str) -> None:
        """Note a retained value that another site may have changed."""
        self._changed.add(name)

    def restore_statuses(self, now: float) -> None:
        """Call it every few seconds."""
        if self._settled:
            self._broker.restore_statuses(self._is_value, now)
        self._settled, self._changed = self._changed, set()

    def _is_value(self, name: str, will: Will) -> bool:
        return name in self._settled and any(
            OwnHeader.MQTT_WILL in each.headers.own and each.body == will.message.payload
            for each in self._values.current(name)
        )
