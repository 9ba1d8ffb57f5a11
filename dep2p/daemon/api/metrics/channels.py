"""Metrics of each channel of the durable queues, and of their schedules."""

from collections.abc import Iterator, Mapping
from typing import Final

from prometheus_client.core import Metric

from dep2p.daemon.api.metrics.catalog import counter, gauge, histogram
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.flow.meter import BOUNDS_US, STEPS

_CHANNELS_MAX: Final = 500
"""Channels with metrics of their own: each has some 30 series, and a scrape runs on the event loop."""
_BUCKETS: Final = range(2 * STEPS, 28 * STEPS, 2 * STEPS)
"""The meter's buckets that serve as the histogram's upper bounds: 1 ms, 4 ms, 16 ms, up to 4.7 hours."""
_GAUGES: Final = ("ready", "deferred", "in_flight", "lag", "dead_letters", "oldest_seconds", "consumers", "paused")
_COUNTS: Final = ("delivered", "redelivered", "finished", "requeued", "timed_out", "dead")


def channel_metrics(engine: QueueEngine, realm_names: Mapping[str, str]) -> Iterator[Metric]:
    """Yield the families of one scrape. A controller has no messages: the nodes of its shards report them."""
    queues = [each for each in engine.registry.queues.values() if each.is_loaded and not each.locations]
    channels = [channel for queue in queues if queue.move.is_here for channel in queue.channels.values()]
    gauges = [gauge(f"dep2p_channel_{name}") for name in _GAUGES]
    counts = [counter(f"dep2p_channel_{name}_total") for name in _COUNTS]
    latency = histogram("dep2p_channel_latency_seconds")
    for channel in channels[:_CHANNELS_MAX]:
        queue, stats = channel.queue, engine.figures.of(channel)
        labels = (realm_names.get(queue.namespace, queue.namespace), queue.name, channel.name)
        messages = (stats.ready, stats.deferred, stats.in_flight, stats.lag, stats.dead)
        values = (*messages, stats.oldest_s, len(channel.consumers), channel.is_paused or queue.is_paused)
        for family, value in zip(gauges, values, strict=True):
            family.add_metric(labels, float(value))
        for total, name in zip(counts, _COUNTS, strict=True):
            total.add_metric(labels, channel.counts[name])
        latency.add_metric(labels, _buckets(channel), channel.meter.sum_us / 1e6)
    yield from (*gauges, *counts, latency)
    yield gauge("dep2p_channels_left_out", max(0, len(channels) - _CHANNELS_MAX))
    yield from _schedules(engine, realm_names)


def _buckets(channel: Channel) -> list[tuple[str, float]]:
    total = channel.meter.total()
    up_to = [(str(BOUNDS_US[last] / 1e6), sum(n for each, n in total.items() if each <= last)) for last in _BUCKETS]
    return [*up_to, ("+Inf", total.total())]


def _schedules(engine: QueueEngine, realm_names: Mapping[str, str]) -> Iterator[Metric]:
    runs, late = counter("dep2p_queue_schedule_runs_total"), gauge("dep2p_queue_schedule_late_seconds")
    now_s = engine.wall_us() / 1e6
    for queue in [each for each in engine.registry.queues.values() if each.schedules][:_CHANNELS_MAX]:
        labels = (realm_names.get(queue.namespace, queue.namespace), queue.name)
        runs.add_metric((*labels, "published"), queue.counts["schedule_runs"])
        runs.add_metric((*labels, "missed"), queue.counts["schedule_runs_missed"])
        late.add_metric(labels, max(0.0, *(now_s - (each.next_s or now_s) for each in queue.schedules.values())))
    yield from (runs, late)
