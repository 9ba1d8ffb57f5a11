"""The subscriptions of MQTT clients, and the messages dropped for them, as events of the node's trace."""

from collections.abc import Mapping
from itertools import islice
from typing import Final, NamedTuple

from cachetools import FIFOCache

from dep2p.base.topic_patterns import includes, matches
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.trace_sink import IndirectReader, ReaderTrace, RouterTrace
from dep2p.protocols.mqtt.backlog import BacklogEntry, BrokerSpace
from dep2p.protocols.mqtt.dispatch import MqttDispatch
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.routing import Reader, RoutingTable, SharedGroup
from dep2p.protocols.mqtt.session import MqttSession
from dep2p.protocols.mqtt.site import MqttSite
from dep2p.protocols.mqtt.topics import parse_filter
from dep2p.traces.schema import MQTT_CLIENT, HoldEvent
from dep2p.traces.schema import SCHEMA_VERSION as V

_ID_CHARS_MAX: Final = 80
_JOBS_MAX: Final = 65_536
_MOVED_MAX: Final = 64


class _MovedClient(NamedTuple):
    names: list[str]
    moved_s: float


class TracedClients:
    """The clients of one broker."""

    def __init__(
        self, trace: RouterTrace, table: RoutingTable, space: BrokerSpace, subscribed: Mapping[str, Subscription]
    ) -> None:
        self._subscribed = subscribed
        self._trace = trace
        self._table = table
        self._space = space
        self._job_messages: FIFOCache[int, bytes] = FIFOCache(_JOBS_MAX)
        """The id in pub/sub of the last jobs."""
        trace.share_of = self._share_of
        self._readers: dict[tuple[str, Reader], None] = {}
        self.moved: FIFOCache[str, _MovedClient] = FIFOCache(_MOVED_MAX)

    def set_traced_id(self, message_id: bytes) -> None:
        """Name the pub/sub message that the sessions get next. Messages that come another way have no id."""
        self._space.traced_id = b"" if self._trace.log is None else message_id

    def changed(self, name: str, reader: Reader, is_open: bool) -> None:
        """Record that a client or a shared subscription has begun or ceased to read a native name or pattern."""
        if not is_open:
            self._readers.pop((name, reader), None)
            self._trace.close_reader((name, reader))
        elif isinstance(reader, SharedGroup):
            self._readers[name, reader] = None
            self._trace.open_reader((name, reader), IndirectReader(name, _share_label(reader.text), "mqtt"))
        elif isinstance(reader, tuple) and not reader[0].record.is_site_only:
            self._readers[name, reader] = None
            self.moved.pop(reader[0].client_id, None)
            self._trace.open_reader((name, reader), IndirectReader(name, _label(reader[0].client_id), "mqtt"))
        if self._trace.log is not None and not isinstance(reader, MqttSite):
            self._review_feed(name, is_open)
            self._review_shares()

    def _share_of(self, pattern: str, subscription: Subscription) -> str | None:
        """Return the shared subscription that is the only reader behind one of the broker's subscriptions."""
        if self._subscribed.get(pattern) is not subscription or not self._table.groups:
            return None
        readers = list(islice((reader for name, reader in self._readers if includes(pattern, name)), 2))
        return readers[0].text if len(readers) == 1 and isinstance(readers[0], SharedGroup) else None

    def _review_shares(self) -> None:
        for pattern, each in self._subscribed.items():
            if each.trace is not None and each.trace.group != self._share_of(pattern, each):
                self._trace.unwatch(each)
                self._trace.watch(pattern, [each])

    def client_moved(self, session: MqttSession, at_s: float) -> None:
        """Note a session that ends because its client has connected to another site at this time."""
        if self._trace.log is not None:
            filters = [each for each in map(parse_filter, session.record.filters) if not each.is_shared]
            self.moved[session.client_id] = _MovedClient([name for each in filters for name in each.names], at_s)

    def arrived(self, message_id: bytes, topic: str, published_s: float) -> None:
        """Record the loss of a message that was still on its way here when its client moved."""
        for client_id, client in self.moved.items():
            was_due = published_s < client.moved_s and any(matches(name, topic) for name in client.names)
            if was_due and (log := self._trace.log) is not None:
                reader = ReaderTrace(log, self._trace.realm, topic, _label(client_id))
                reader.discarded(message_id, topic, "session ended")

    def _review_feed(self, name: str, is_open: bool) -> None:
        """The broker's subscription stays for some seconds after its last client, but is no reader then."""
        if is_open:
            for pattern, each in self._subscribed.items():
                if each.trace is None and includes(pattern, name):
                    self._trace.watch(pattern, [each])
        elif name in self._subscribed and not self._table.may_have_clients(name, includes):
            self._trace.unwatch(self._subscribed[name])

    def dropped(self, client_id: str, message_id: bytes, topic: bytes, reason: str) -> None:
        """Record a message that a client will not get."""
        self._discarded(_label(client_id), message_id, topic, reason)

    def job_taken(self, job: MqttMessage, message_id: bytes) -> None:
        """Record a job that falls to this site."""
        if message_id and (log := self._trace.log) is not None:
            self._job_messages[job.job_id] = message_id
            name = self._table.route(job.topic).name
            ReaderTrace(log, self._trace.realm, name, MQTT_CLIENT).took_job(message_id, name)

    def job_dropped(self, entry: BacklogEntry, reason: str) -> None:
        """Record a job that no worker will get."""
        message_id = self._job_messages.get(entry.message.job_id, b"")
        self._discarded(_share_label(entry.share), message_id, entry.message.topic, reason)

    def _discarded(self, label: str, message_id: bytes, topic: bytes, reason: str) -> None:
        if (log := self._trace.log) is not None:
            try:
                name = self._table.route(topic).name
            except MqttError:  # a retained value may have a longer name than MQTT clients can use
                return
            ReaderTrace(log, self._trace.realm, name, label).discarded(message_id, name, reason)


def trace_jobs(
    trace: RouterTrace, dispatch: MqttDispatch, message: MqttMessage, message_id: bytes, *, has_taken: bool = False
) -> None:
    """Record the sites that share a message. Between sites its job has no id, so no event will follow."""
    if (log := trace.log) is None or not log.is_sampled(message_id):
        return
    route = dispatch.table.route(message.topic)
    for group in route.groups:
        peers = [site.peer for site in dispatch.sites_of(group, message) if message.qos or site.is_up or group.sessions]
        for peer in peers + [dispatch.realm.own] * bool(group.sessions and not has_taken):
            log.put(HoldEvent(V, log.node, 0, log.t_us(), message_id, route.name, "shared", peer, realm=trace.realm))


def _share_label(text: str) -> str:
    return f"{MQTT_CLIENT}s of {text[:_ID_CHARS_MAX]}"


def _label(client_id: str) -> str:
    return f"{MQTT_CLIENT} {client_id[:_ID_CHARS_MAX]}"
