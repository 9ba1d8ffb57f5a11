"""Metrics of NSQ clients."""

from collections.abc import Iterator
from typing import Final

from prometheus_client.core import Metric

from dep2p.daemon.api.context import Control
from dep2p.daemon.api.metrics.catalog import counter, gauge

_ALWAYS: Final = ("published", "delivered", "finished", "requeued", "touched")
_VALUES: Final = (
    "memory_bytes",
    "memory_bytes_largest_connection",
    "publishes_pending",
    "publishes_pending_largest_connection",
)


def nsq_metrics(control: Control) -> Iterator[Metric]:
    """Yield the families of one scrape."""
    server = control.nsq
    yield gauge("dep2p_nsq_connections", 0 if server is None else len(server.connections))
    yield gauge("dep2p_nsq_consumers", 0 if server is None else server.consumer_count)
    events, values = counter("dep2p_nsq_events_total"), gauge("dep2p_nsq_values")
    counts = dict.fromkeys(_ALWAYS, 0) | (dict(server.counts) if server is not None else {})
    for event, count in sorted(counts.items()):
        events.add_metric([event], count)
    held = dict.fromkeys(_VALUES, 0) if server is None else server.values()
    for name, value in held.items():
        values.add_metric([name], value)
    yield from (events, values)
