"""The lag of durable names, of members and of MQTT sessions. Channels and Spark jobs are among the queues' metrics."""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from heapq import nlargest
from typing import Final

from prometheus_client.core import Metric

from dep2p.daemon.api.context import Control
from dep2p.daemon.api.metrics.catalog import gauge
from dep2p.errors import NotInRealmError

_READERS_MAX: Final = 500
"""Of each kind, only so many get series: those that are furthest behind."""


def reader_metrics(control: Control) -> Iterator[Metric]:
    """Yield the families of one scrape."""
    yield from _durable_names(control)
    yield _members(control)
    yield _sessions(control)


def _durable_names(control: Control) -> Iterator[Metric]:
    lag, oldest = gauge("dep2p_durable_lag"), gauge("dep2p_durable_oldest_seconds")
    partial = gauge("dep2p_durable_lag_partial")
    for realm in control.node.realms():
        with suppress(NotInRealmError):  # one realm's error must not fail the scrape
            lags = control.node.services(realm.realm_id).captures.durable_lags()
            for each in nlargest(_READERS_MAX, lags, key=lambda each: each.oldest_s):
                labels = [realm.name, each.queue, each.info.name, each.info.id]
                lag.add_metric(labels, each.info.lag)
                oldest.add_metric(labels, each.oldest_s)
                partial.add_metric(labels, each.info.is_lag_partial)
    yield from (lag, oldest, partial)


def _members(control: Control) -> Metric:
    backlogs: Counter[tuple[str, str]] = Counter()
    for realm in control.node.realms():
        with suppress(NotInRealmError):
            for each in control.node.delivery(realm.realm_id).oldest():
                backlogs[realm.name, each.peer] += each.backlog
    family = gauge("dep2p_outbox_lag")
    for labels, backlog in backlogs.most_common(_READERS_MAX):
        family.add_metric(labels, backlog)
    return family


def _sessions(control: Control) -> Metric:
    backlogs: Counter[str] = Counter()
    for each in () if control.mqtt is None else control.mqtt.clients():
        if each.persistent and each.backlog:
            backlogs[each.client_id] += each.backlog
    family = gauge("dep2p_mqtt_session_lag")
    for client_id, backlog in backlogs.most_common(_READERS_MAX):
        family.add_metric([client_id], backlog)
    return family
