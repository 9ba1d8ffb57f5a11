"""Runs the rules of `dep2p check` without a viewer, for the metrics and for the node's report to its realms.

An unchanged state sends nothing: a report stays in the member record until the next one is news.
"""

import logging
from collections.abc import Sequence
from typing import Final

import trio

import dep2p
from dep2p.base.seams import time
from dep2p.control.monitor import Attention
from dep2p.control.replies import OutboxMessage
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.monitor.service import NodeMonitor
from dep2p.daemon.api.whole_outbox import oldest_of_bridges
from dep2p.node.delivery.types import OutboxItem
from dep2p.node.realm.membership import Membership
from dep2p.node.wiring.joined_realm import Joined
from dep2p.protocols.realm.announcements import HEALTH_KIND
from dep2p.protocols.realm.health_report import FindingCode, HealthReport, encode_report
from dep2p.types import RealmId

_logger = logging.getLogger("dep2p.daemon.monitor")

_IN_TRANSIT_S: Final = 60.0
"""A reader has a backlog only once its oldest message has waited this long. Else all traffic would be news."""
_ABOUT_OTHERS: Final = ("members_down", "cut_off")
"""Each viewer sees these itself. If they were reported, one member's absence would change the records of all."""
_CLOCK_STEP_S: Final = 600.0
_UNREADABLE: Final = Attention(
    kind="problem", level="warn", text="The daemon cannot read its own health", todo="Read its log.", table="log"
)


class HealthReporter:
    """Takes the readings of one daemon."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._monitor = NodeMonitor(control)
        self._reports: dict[RealmId, HealthReport] = {}
        self._clock_offset_s = 0.0

    async def take_reading(self) -> None:
        """Update `Control.findings`, and the report in each realm."""
        try:
            findings = await self._monitor.findings()
        except Exception:  # the last report must not pass for a current one
            self._show((*(each for each in self._control.findings if each is not _UNREADABLE), _UNREADABLE))
            raise
        self._show(findings)

    def _show(self, findings: tuple[Attention, ...]) -> None:
        control = self._control
        control.findings = findings
        offset_s = time.time() - trio.current_time()
        if abs(offset_s - self._clock_offset_s) > _CLOCK_STEP_S:  # the reports have the time of a wrong clock
            self._clock_offset_s, self._reports = offset_s, {}
        if control.config.node.report_health:
            codes = self._codes(control.findings)
            realms = control.node.joined_realms(None)
            self._reports = {each.realm.realm_id: self._report(each, codes) for each in realms}

    def _codes(self, findings: Sequence[Attention]) -> tuple[FindingCode, ...]:
        left_out: tuple[str, ...] = _ABOUT_OTHERS
        if self._control.config.node.intermittent:
            left_out += ("loop_blocked",)  # a machine that was suspended may look like one that stalled
        codes = {FindingCode(each.kind, each.cause, each.level == "fail") for each in findings}
        return tuple(code for code in sorted(codes) if code.kind not in left_out)

    def _report(self, joined: Joined, codes: tuple[FindingCode, ...]) -> HealthReport:
        bridges = oldest_of_bridges(self._control, joined.realm.realm_id)
        oldest: list[OutboxItem | OutboxMessage] = [*joined.services.delivery.oldest(), *bridges]
        behind = [each for each in oldest if each.age_s >= _IN_TRANSIT_S]
        report = HealthReport(
            version=dep2p.__version__,
            time_s=int(time.time()),
            backlog=sum(each.backlog for each in behind),
            backlog_age_s=int(max((each.age_s for each in behind), default=0)),
            findings=codes,
        )
        last = self._reports.get(joined.realm.realm_id)
        if last is not None and not report.is_news_after(last):
            report = last
        is_silent = not codes and self._record_travels_at_each_wake(joined.membership)
        left_out = joined.membership.announce(HEALTH_KIND, [] if is_silent else [encode_report(report)])
        if left_out and report is not last:
            _logger.warning(
                "members get no health report: services, groups and captures fill this node's member record",
                extra={"realm": joined.realm.name},
            )
        return report

    def _record_travels_at_each_wake(self, membership: Membership) -> bool:
        """A sleeping leaf and its hubs exchange their records whenever it connects, often over a metered link."""
        topology = membership.topology
        if topology.is_leaf:
            return self._control.config.node.intermittent
        if topology.kind_of(self._control.node.peer_id) != "hub":
            return False
        return topology.has_intermittent_leaf()
