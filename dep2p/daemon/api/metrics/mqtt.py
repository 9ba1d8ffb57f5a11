"""Metrics of MQTT clients. Clients choose their ids, so only a bounded lag has them as labels."""

from collections.abc import Iterator

from prometheus_client.core import Metric

from dep2p.daemon.api.context import Control
from dep2p.daemon.api.metrics.catalog import counter, gauge


def mqtt_metrics(control: Control) -> Iterator[Metric]:
    """Yield the families of one scrape."""
    status = None if control.mqtt is None else control.mqtt.status()
    yield gauge("dep2p_mqtt_connections", status.connections if status else 0)
    yield gauge("dep2p_mqtt_sessions", status.sessions if status else 0)
    backlog, events = gauge("dep2p_mqtt_backlog_messages"), counter("dep2p_mqtt_events_total")
    backlog.add_metric(["clients"], status.backlog if status else 0)
    backlog.add_metric(["sites"], status.sites_backlog if status else 0)
    counts = {"messages_published": 0} | ({} if control.mqtt is None else dict(control.mqtt.counts))
    for event, count in sorted(counts.items()):
        events.add_metric([event], count)
    yield from (backlog, events)
