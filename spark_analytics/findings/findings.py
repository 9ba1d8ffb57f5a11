"""All findings of an analysis, the worst first."""

from typing import Final

from dep2p.spark_analytics.findings.apps import count_lost_publishes, of_apps
from dep2p.spark_analytics.findings.attacks import of_attacks
from dep2p.spark_analytics.findings.backlogs import with_backlogs
from dep2p.spark_analytics.findings.causes import without_effects
from dep2p.spark_analytics.findings.dropped_events import with_dropped_events
from dep2p.spark_analytics.findings.links import ends_of, of_links
from dep2p.spark_analytics.findings.loss_periods import with_loss_periods
from dep2p.spark_analytics.findings.model import Finding, capped
from dep2p.spark_analytics.findings.outages import with_outages
from dep2p.spark_analytics.findings.pubsub import of_pubsub
from dep2p.spark_analytics.findings.row_bound import of_row_bound
from dep2p.spark_analytics.findings.trace import of_several_runs, of_trace
from dep2p.spark_analytics.findings.unacknowledged import of_unacknowledged
from dep2p.spark_analytics.findings.work import of_work
from dep2p.spark_analytics.findings.workers import of_hung_workers
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.figures import Figures

_ORDER: Final = {"bad": 0, "look": 1, "note": 2}
_SYMPTOMS: Final = ("partition", "loss-period", "undelivered", "lost-messages")
"""The kinds that count losses whatever caused them."""
_CAUSES: Final = ("killed", "crash-loop", "restarted", "silent", "cut-off", "down", "stalled", "clock")
"""The kinds that say what happened to a machine. They precede others that have cost as much."""
_LOSSES: Final = {"slow-subscriber": "dropped", "discarded": "dropped", "dead-letters": "dead", "rejecting": "missing"}
"""The evidence that counts a kind's losses, where that is not ``lost``."""


def findings(found: Analysis, figures: Figures) -> list[Finding]:
    """Findings about an analysis: sentences with their evidence."""
    links = of_links(found)
    others = [
        *of_pubsub(found, figures),
        *of_apps(found, figures),
        *of_unacknowledged(found),
        *links,
        *capped(of_hung_workers(found), "workers"),
        *of_work(found, ends_of(links)),
        *of_trace(found, figures),
    ]
    others = with_backlogs(found, figures, others)
    others = without_effects(found, with_loss_periods(found, others))
    others = _by_losses(with_outages(found, others), figures, count_lost_publishes(found))
    # Mixed runs and cut tables come first, since they put all other findings in doubt.
    listed = [*of_several_runs(found), *of_row_bound(found), *of_attacks(found), *with_dropped_events(found, others)]
    return sorted(listed, key=lambda item: _ORDER[item.level])


def _by_losses(items: list[Finding], figures: Figures, lost_publishes: int) -> list[Finding]:
    """Sort by losses, and then by delays. A symptom ranks only by the losses that no named cause explains."""
    missing = sum(topic["missing_deliveries"] for topic in figures["topics"])
    total = missing + sum(_lost(each) - lost_publishes for each in items if each.kind == "lost-messages")
    explained = sum(_lost(each) for each in items if each.kind not in (*_SYMPTOMS, "dead-letters"))
    unexplained = max(0, total - explained)
    parted = sum(_lost(each) for each in items if each.kind == "partition")

    def rank(item: Finding) -> tuple[int, int, bool]:
        if item.kind not in _SYMPTOMS:
            affected = _lost(item) + _count(item, "delayed") + _count(item, "waiting")
            return _lost(item), affected, item.kind in _CAUSES
        return min(_lost(item), unexplained if item.kind == "partition" else max(0, unexplained - parted)), 0, False

    return sorted(items, key=rank, reverse=True)


def _lost(item: Finding) -> int:
    return _count(item, _LOSSES.get(item.kind, "lost"))


def _count(item: Finding, name: str) -> int:
    value = item.evidence.get(name)
    return value if isinstance(value, int) else 0
