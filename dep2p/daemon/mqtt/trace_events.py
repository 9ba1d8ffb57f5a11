"""The subscriptions of MQTT clients, and the messages dropped for them, as events of the node's trace."""

from collections.abc import Mapping
from typing import Final

from dep2p.base.topic_patterns import includes
from dep2p.protocols.mqtt.backlog import BrokerSpace
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.routing import Reader, RoutingTable, SharedGroup
from dep2p.protocols.mqtt.site import MqttSite
from dep2p.pubsub.subscription import Subscription
from dep2p.pubsub.trace_sink import IndirectReader, ReaderTrace, RouterTrace
from dep2p.traces.schema import MQTT_CLIENT

_ID_CHARS_MAX: Final = 80


class TracedClients:
    """The clients of one broker."""

    def __init__(
        self, trace: RouterTrace, table: RoutingTable, space: BrokerSpace, feed: Mapping[str, Subscription]
    ) -> None:
        self._feed = feed
        self._trace = trace
        self._table = table
        self._space = space
        table.on_reader, space.on_dropped = self.changed, self.dropped

    def passing_on(self, message_id: bytes) -> None:
        """Name the pub/sub message that the sessions get next. Messages that come another way have no id."""
        self._space.traced_id = b"" if self._trace.log is None else message_id

    def changed(self, name: str, reader: Reader, is_open: bool) -> None:
        """Record that a client or a shared subscription has begun or ceased to read a native name or pattern."""
        if not is_open:
            self._trace.close_reader((name, reader))
        elif isinstance(reader, SharedGroup):
            label = f"{MQTT_CLIENT}s of {reader.text[:_ID_CHARS_MAX]}"
            self._trace.open_reader((name, reader), IndirectReader(name, label, "mqtt"))
        elif isinstance(reader, tuple) and not reader[0].record.is_site_only:
            self._trace.open_reader((name, reader), IndirectReader(name, _label(reader[0].client_id), "mqtt"))
        if self._trace.log is not None and not isinstance(reader, MqttSite):
            self._review_feed(name, is_open)

    def _review_feed(self, name: str, is_open: bool) -> None:
        """The broker's subscription stays for some seconds after its last client, but is no reader then."""
        if is_open:
            for pattern, each in self._feed.items():
                if each.trace is None and includes(pattern, name):
                    self._trace.watch(pattern, [each])
        elif name in self._feed and not self._table.may_have_clients(name, includes):
            self._trace.unwatch(self._feed[name])

    def dropped(self, client_id: str, message_id: bytes, topic: bytes, reason: str) -> None:
        """Record a message that a client will not get."""
        if (log := self._trace.log) is not None:
            try:
                name = self._table.route(topic).name
            except MqttError:  # a retained value may have a longer name than MQTT clients can use
                return
            ReaderTrace(log, self._trace.realm, name, _label(client_id)).discarded(message_id, name, reason)


def _label(client_id: str) -> str:
    return f"{MQTT_CLIENT} {client_id[:_ID_CHARS_MAX]}"
