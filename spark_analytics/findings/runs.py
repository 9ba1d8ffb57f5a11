"""Findings about runs that have ended. A node gets one for its orderly restarts, and one for its crashes."""

import itertools
from typing import Any, Final, NamedTuple

from dep2p.spark_analytics.durations import duration_text
from dep2p.spark_analytics.findings.model import Finding, clock_time
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.traces.schema import HEARTBEAT_S

SILENT_S: Final = 10.0
CRASHES: Final = ("killed", "crash-loop")
_LOOP_CRASHES: Final = 3
_LOOP_US: Final = 3_600_000_000
"""So many crashes within this time are a loop."""


class _Restart(NamedTuple):
    t: int
    down_s: float

    @property
    def back_t(self) -> int:
        return self.t + round(self.down_s * 1e6)


def of_runs(found: Analysis) -> list[Finding]:
    """Find runs that ended. A trace that only ends early is behind: its files come later than those of others.

    The findings are not capped, because `with_outages` has yet to add the costs by which they rank.
    """
    ended: list[Finding | None] = []
    behind: dict[str, float] = {}
    runs = found.tables["runs"].sort_values(["node", "first_t"])
    for node, group in itertools.groupby(runs.itertuples(), lambda row: row.node):
        own, stops, crashes, final = list(group), list[_Restart](), list[_Restart](), None
        for run, later in itertools.pairwise(own):
            if found.selects(node, run.last_t, later.first_t):
                (stops if run.stopped else crashes).append(
                    _Restart(int(run.last_t), (later.first_t - run.last_t) / 1e6)
                )
        run = own[-1]
        early_s = (found.last_t - run.last_t) / 1e6
        is_early = early_s > _quiet_s(found, node, is_idle=run.is_idle, is_gone=run.is_gone)
        if is_early and not run.stopped and found.selects(node, run.last_t, found.last_t):
            if _is_behind(found, node, int(run.last_t), run.linked_t, is_gone=run.is_gone):
                behind[node] = early_s
            else:
                final = run
        ended += [_restarted(found, node, stops), _crashed(found, node, crashes, final)]
    return [*filter(None, ended), *_behind(found, behind)]


def _when(restarts: list[_Restart]) -> tuple[str, dict[str, object]]:
    down_s = max(each.down_s for each in restarts)
    text = f"at {clock_time(restarts[0].t)}, and was back {duration_text(down_s)} later"
    if len(restarts) > 1:
        text = (
            f"{len(restarts):,} times from {clock_time(restarts[0].t)} to {clock_time(restarts[-1].t)}, and was back "
            f"within {duration_text(down_s)}"
        )
    return text, {"down_s": down_s, "times": len(restarts)}


def _restarted(found: Analysis, node: str, stops: list[_Restart]) -> Finding | None:
    if not stops:
        return None
    when, evidence = _when(stops)
    text = f"{found.label(node)} stopped {when}"
    return Finding("note", "restarted", text, node, stops[0].t, evidence, stops[-1].back_t)


def _crashed(found: Analysis, node: str, crashes: list[_Restart], final: Any) -> Finding | None:
    """``final``: the node's last run, if that has crashed too."""
    times, texts, evidence = [each.t for each in crashes], list[str](), dict[str, object]()
    if final is not None:
        times.append(int(final.last_t))
    is_loop = any(last - first <= _LOOP_US for first, last in zip(times, times[_LOOP_CRASHES - 1 :], strict=False))
    if crashes:
        when, evidence = _when(crashes)
        texts.append(f"{found.label(node)} {'is in a crash loop: it ' * is_loop}was killed or crashed {when}")
    if final is not None:
        seen = f"; its peers lost it at {clock_time(final.linked_t)}" if final.is_gone else ""
        texts.append(
            f"the trace of {found.label(node)} ends without a clean shutdown at {clock_time(final.last_t)}, "
            f"{duration_text((found.last_t - final.last_t) / 1e6)} before the others{seen}: it was killed, crashed or "
            "cut off, or its last file is missing"
        )
        evidence["last_t"] = times[-1]
    if not times:
        return None
    is_due_again = is_loop and found.last_t - times[-1] <= 2 * (times[-1] - times[-2])
    until_t = None if final is not None or is_due_again else crashes[-1].back_t
    return Finding("bad", CRASHES[is_loop], "; ".join(texts), node, times[0], evidence, until_t)


def _quiet_s(found: Analysis, node: str, *, is_idle: bool, is_gone: bool) -> float:
    """Return how long before the others the trace of a healthy node may end."""
    awaits_heartbeat = is_idle and (not is_gone or found.is_live or node in found.growing)
    return SILENT_S + HEARTBEAT_S * awaits_heartbeat


def _is_behind(found: Analysis, node: str, last_t: int, linked_t: int, *, is_gone: bool) -> bool:
    """Whether a node whose trace ends early, without a stop, may well be running."""
    expects_more = found.is_live or node in found.growing
    if is_gone:  # if it has just stopped in order, the file that says so is on its way
        return expects_more and found.last_t - linked_t <= SILENT_S * 1e6
    return expects_more or linked_t - last_t > SILENT_S * 1e6


def _behind(found: Analysis, behind_s: dict[str, float]) -> list[Finding]:
    if not behind_s:
        return []
    worst = max(behind_s, key=behind_s.__getitem__)
    text = (
        f"the traces of {len(behind_s):,} nodes are behind the others, that of {found.label(worst)} by "
        f"{duration_text(behind_s[worst])}; each node is judged only as far as its trace goes"
    )
    return [Finding("note", "behind", text, worst, evidence={"nodes": len(behind_s), "behind_s": behind_s[worst]})]
