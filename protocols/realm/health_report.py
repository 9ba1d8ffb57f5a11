"""A daemon's report of its health, which it announces in its member record (docs/spec/realm.md §4.6). Pure.

The record already is signed, reaches every full member, and is remembered while its owner is away, so reports need no
protocol or store of their own. A report has only numbers and words of a fixed alphabet, because the decoder accepts
nothing else: no member can put text of its own on an operator's screen.
"""

import re
from typing import Final

from msgspec import Struct

from dep2p.protocols.realm.statement import GROUP_TOPIC_BYTES_MAX

_HEAD: Final = re.compile(r"([0-9A-Za-z.+-]{1,32}) ([0-9]{1,12}) ([0-9]{1,15}) ([0-9]{1,12})(?: |$)")
_CODE: Final = re.compile(r"(!?)([a-z_]{1,32})(?::([a-z0-9_*]{1,80}))?")
_CHANGE_FACTOR: Final = 2
"""A backlog is news when its size or age has changed by this factor, so one that grows for a week costs few reports."""


class FindingCode(Struct, frozen=True, order=True):
    """A finding of `dep2p check`, without its text."""

    kind: str
    cause: str = ""
    is_critical: bool = False

    @property
    def word(self) -> str:
        """The code as a report spells it."""
        mark = "!" if self.is_critical else ""
        return f"{mark}{self.kind}:{self.cause}" if self.cause else f"{mark}{self.kind}"


class HealthReport(Struct, frozen=True, kw_only=True):
    """The state of one member at one time."""

    version: str
    time_s: int
    """Unix seconds, by the member's clock."""
    backlog: int = 0
    backlog_age_s: int = 0
    findings: tuple[FindingCode, ...] = ()

    def is_news_after(self, last: "HealthReport") -> bool:
        """Whether this report is worth a new record."""
        return (
            self.findings != last.findings
            or _differ(self.backlog, last.backlog)
            or _differ(self.backlog_age_s, last.backlog_age_s)
        )


def _differ(first: int, second: int) -> bool:
    return first != second and max(first, second) >= _CHANGE_FACTOR * min(first, second)


def encode_report(report: HealthReport) -> str:
    """Return the announced name. If it is too long, it loses the causes first, and then the last warnings."""
    head = f"{report.version} {report.time_s} {report.backlog} {report.backlog_age_s}"
    codes = sorted(report.findings, key=lambda each: not each.is_critical)
    text = " ".join([head, *(each.word for each in codes)])
    if len(text) > GROUP_TOPIC_BYTES_MAX:
        text = " ".join([head, *dict.fromkeys(FindingCode(each.kind, "", each.is_critical).word for each in codes)])
    while len(text) > GROUP_TOPIC_BYTES_MAX:
        text = text.rpartition(" ")[0]
    return text


def decode_report(text: str) -> HealthReport | None:
    """Return the report in an announced name, or None. Words that are no codes are left for later releases."""
    head = _HEAD.match(text)
    if head is None:
        return None
    codes = map(_CODE.fullmatch, dict.fromkeys(text[head.end() :].split(" ")))
    return HealthReport(
        version=head[1],
        time_s=int(head[2]),
        backlog=int(head[3]),
        backlog_age_s=int(head[4]),
        findings=tuple(FindingCode(each[2], each[3] or "", bool(each[1])) for each in codes if each),
    )
