"""Undoes the retained will that a client has left behind at another site, while it is connected to this one."""

from dep2p.gossipsub.headers import OwnHeader
from dep2p.node.history.retained.service import RetainedValues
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
        self._unstored: dict[str, bytes] = {}
        """The payloads that the sites have given to their sessions for a lost site, which may never be stored."""

    def note(self, name: str) -> None:
        """Note a retained value that another site may have changed."""
        self._changed.add(name)

    def note_delivered(self, name: str, payload: bytes) -> None:
        """Note a retained message that sessions get although it is not the stored value, as a lost site's will."""
        self._changed.add(name)
        self._unstored[name] = payload

    def note_own(self, name: str) -> None:
        """Note a new value of this site. It follows what the sessions have got."""
        self._unstored.pop(name, None)

    def restore_statuses(self, now: float) -> None:
        """Call it every few seconds."""
        if self._settled:
            self._broker.restore_statuses(self._has_replaced_status, now)
        for name in self._settled - self._changed:
            self._unstored.pop(name, None)
        self._settled, self._changed = self._changed, set()

    def _has_replaced_status(self, name: str, will: Will) -> bool:
        if name not in self._settled:
            return False
        return self._unstored.get(name) == will.message.payload or any(
            OwnHeader.MQTT_WILL in each.headers.own and each.body == will.message.payload
            for each in self._values.current(name)
        )
