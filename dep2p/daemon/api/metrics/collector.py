"""Prometheus metrics. They are read from the node's own counters at each scrape, so they cost nothing in between."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

import dep2p
from dep2p.control.monitor import HealthRow
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.hub_health import relay_use, served_certificates
from dep2p.daemon.api.metrics.catalog import counter, gauge
from dep2p.daemon.api.metrics.health import health_metrics
from dep2p.daemon.api.metrics.mqtt import mqtt_metrics
from dep2p.daemon.api.metrics.nsq import nsq_metrics
from dep2p.daemon.api.metrics.queues import queue_metrics
from dep2p.daemon.api.metrics.readers import reader_metrics
from dep2p.errors import NotInRealmError

CONTENT_TYPE: Final = CONTENT_TYPE_LATEST
_PARTS: Final = (
    "host",
    "realm",
    "messaging",
    "public_pubsub",
    "pubsub",
    "delivery",
    "sessions",
    "queues",
    "clocks",
    "trace",
    "traces",
    "quota",
)
_VALUES: Final = (
    "host_connections",
    "host_connections_unproven",
    "host_inbound_pending",
    "host_loop_delay_max_ms",
    "host_memory_bytes",
    "host_memory_bytes_circuits",
    "host_memory_bytes_largest_address_block",
    "host_memory_bytes_largest_peer",
    "host_memory_bytes_unproven",
    "host_memory_bytes_windows",
    "host_peers_known",
    "host_relay_circuits_held",
    "host_relay_circuits_held_members",
    "host_relay_reservations_held",
    "host_relay_reservations_held_members",
    "host_relay_reserved_held",
    "host_streams_unproven",
)
"""The node's counters that can also decrease."""


def render(control: Control, members: Iterable[HealthRow] = ()) -> bytes:
    """Return the text of one scrape."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_NodeCollector(control, members))
    ProcessCollector(registry=registry)
    return generate_latest(registry)


class _NodeCollector(Collector):
    def __init__(self, control: Control, members: Iterable[HealthRow]) -> None:
        self._members = members
        self._control = control

    def collect(self) -> Iterable[Metric]:
        yield from self._process()
        yield from self._network()
        yield from self._outbox()
        yield from self._realms()
        yield from health_metrics(self._control.findings, self._members)
        yield from self._topics()
        yield from queue_metrics(self._control)
        yield from reader_metrics(self._control)
        yield from mqtt_metrics(self._control)
        yield from nsq_metrics(self._control)
        counts = self._control.node.counters()
        yield from self._hub(counts)
        yield from self._counted(counts)
        yield from self._api()

    def _process(self) -> Iterator[Metric]:
        info = gauge("dep2p_build_info")
        info.add_metric([dep2p.__version__], 1)
        yield info
        identity = gauge("dep2p_node_info")
        identity.add_metric([self._control.node.peer_id], 1)
        yield identity
        uptime = self._control.node.stats().get("uptime_s", 0.0)
        yield gauge("dep2p_uptime_seconds", float(str(uptime)))
        running = self._control.lifecycle.state == "running"
        yield gauge("dep2p_ready", float(running))

    def _network(self) -> Iterator[Metric]:
        connections = self._control.node.host.connections()
        family = gauge("dep2p_connections")
        for direction in ("inbound", "outbound"):
            family.add_metric([direction], sum(1 for each in connections if each.direction == direction))
        yield family
        yield gauge("dep2p_peers", len(dict.fromkeys(each.peer for each in connections)))
        direct = {each.peer for each in connections if each.circuit is None}
        paths = gauge("dep2p_peer_paths")
        paths.add_metric(["direct"], len(direct))
        paths.add_metric(["relayed"], len({each.peer for each in connections} - direct))
        yield paths

    def _outbox(self) -> Iterator[Metric]:
        family = gauge("dep2p_outbox_messages")
        for realm in self._control.node.realms():
            waiting = failed = 0
            with suppress(NotInRealmError):  # one realm's error must not fail the scrape
                stats = self._control.node.delivery(realm.realm_id).stats()
                waiting, failed = stats.waiting_items, stats.lost_items
            family.add_metric([realm.name, "waiting"], waiting)
            family.add_metric([realm.name, "failed"], failed)
        yield family

    def _realms(self) -> Iterator[Metric]:
        realms = self._control.node.realms()
        yield gauge("dep2p_realms", len(realms))
        family = gauge("dep2p_realm_members")
        for realm in realms:
            family.add_metric([realm.name, "up"], realm.members_up)
            family.add_metric([realm.name, "other"], realm.members_known - realm.members_up)
        yield family
        family = gauge("dep2p_realm_certificate_expiry_timestamp_seconds")
        for realm in realms:
            family.add_metric([realm.name], self._control.node.membership(realm.realm_id).certificate_end_s)
        yield family

    def _topics(self) -> Iterator[Metric]:
        topics = self._control.node.topics()
        yield gauge("dep2p_topics", len(topics))
        for name in ("peers", "mesh", "subscriptions", "buffered_items"):
            family = gauge(f"dep2p_topic_{name}")
            for topic in topics:
                family.add_metric([topic.realm or "", topic.topic], getattr(topic, name))
            yield family

    def _hub(self, counts: Mapping[str, int]) -> Iterator[Metric]:
        family = gauge("dep2p_tls_certificate_expiry_timestamp_seconds")
        for listener, dates in served_certificates(self._control).items():
            family.add_metric([listener], dates.not_after_s)
        yield family
        family = gauge("dep2p_relay_usage_ratio")
        for resource, (held, most) in relay_use(counts, self._control.config.limits).items():
            family.add_metric([resource], held / most)
        yield family
        refused = sum(count for name, count in counts.items() if name.startswith("realm_enrolments_refused_"))
        yield counter("dep2p_enrolments_refused_total", refused)

    def _counted(self, counts: Mapping[str, int]) -> Iterator[Metric]:
        family = counter("dep2p_node_events_total")
        values = gauge("dep2p_node_values")
        for name, count in sorted(counts.items()):
            part = next((part for part in _PARTS if name.startswith(f"{part}_")), "node")
            (values if name in _VALUES else family).add_metric([part, name.removeprefix(f"{part}_")], count)
        yield family
        yield values

    def _api(self) -> Iterator[Metric]:
        control = self._control
        requests = counter("dep2p_control_requests_total")
        for (method, route, status), count in sorted(control.requests.items()):
            requests.add_metric([method, route, str(status)], count)
        yield requests
        counted = counter("dep2p_control_events_total")
        for event, count in sorted(control.counts.items()):
            counted.add_metric([event], count)
        yield counted
        yield gauge("dep2p_control_connections", control.connections())
        yield counter("dep2p_control_refused_total", control.refused())
        yield gauge("dep2p_control_streams", len(control.streams))
        yield gauge("dep2p_control_in_flight", control.lifecycle.in_flight)
        yield gauge("dep2p_control_notifies_unconfirmed", control.notifies.unconfirmed_count)
        yield gauge("dep2p_control_replies_pending", control.replies.pending_count)
        subscriptions = gauge("dep2p_control_subscriptions")
        open_now = control.subscriptions.by_kind()
        for kind in ("events", "notifies", "replies", "streams", "topics", "deliveries", "sessions", "queues"):
            subscriptions.add_metric([kind], open_now.get(kind, 0))
        yield subscriptions
        yield counter("dep2p_log_lines_dropped_total", control.log_lines_dropped())
