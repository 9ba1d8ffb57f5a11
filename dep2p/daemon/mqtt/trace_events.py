"""The subscriptions of MQTT clients, and the messages dropped for them, as events of the node's trace."""

from typing import Final

from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.routing import Reader, RoutingTable, SharedGroup
from dep2p.pubsub.trace_sink import IndirectReader, ReaderTrace, RouterTrace
from dep2p.traces.schema import MQTT_CLIENT

_ID_CHARS_MAX: Final = 80


class TracedClients:
    """The clients of one broker."""

    def __init__(self, trace: RouterTrace, table: RoutingTable) -> None:
        self._trace = trace
        self._table = table
        self.message_id = b""
        """The id of the pub/sub message that is being passed on. Messages that come another way have none."""

    def changed(self, name: str, reader: Reader, is_open: bool) -> None:
        """Record that a client or a shared subscription has begun or ceased to read a native name or pattern."""
        if not is_open:
            self._trace.close_reader((name, reader))
        elif isinstance(reader, SharedGroup):
            label = f"{MQTT_CLIENT}s of {reader.text[:_ID_CHARS_MAX]}"
            self._trace.open_reader((name, reader), IndirectReader(name, label, "mqtt"))
        elif isinstance(reader, tuple):
            self._trace.open_reader((name, reader), IndirectReader(name, _label(reader[0].client_id), "mqtt"))

    def dropped(self, client_id: str, message: MqttMessage, reason: str) -> None:
        """Record a message that a client will not get."""
        if (log := self._trace.log) is not None:
            try:
                name = self._table.route(message.topic).name
            except MqttError:  # a retained value may have a longer name than MQTT clients can use
                return
            message_id = b"" if reason == "expired" else self.message_id  # a backlog does not keep the ids
            ReaderTrace(log, self._trace.realm, name, _label(client_id)).discarded(message_id, name, reason)


def _label(client_id: str) -> str:
    return f"{MQTT_CLIENT} {client_id[:_ID_CHARS_MAX]}"
