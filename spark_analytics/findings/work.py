"""Findings about work that fails or is slow. Each is about what is at fault: a server, a caller or a whole service."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.durations import us_text
from dep2p.spark_analytics.findings.model import Finding, capped, clock_time, period_text
from dep2p.spark_analytics.findings.runs import SILENT_S
from dep2p.spark_analytics.kernels.work import OK
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.counted_work import ANSWERS, REFUSALS, counted_work
from dep2p.spark_analytics.metrics.troubles import FailingStretch, failing_stretch, slow_stretches, timed_steps

_CALLS: Final = ("request", "stream", "file")
_NOUNS: Final = {"request": "requests", "stream": "streams", "file": "file transfers", "job": "attempts"}
_ERRORS: Final = {
    **dict.fromkeys(("timeout", "timed_out"), "a timeout"),
    **dict.fromkeys(("handler_failed", "requeued"), "an error of the handler"),
    "rate_limited": "an exceeded rate limit",
    "expired": "an expiry before any worker began",
    "no_handler": "a missing handler",
    "unserved": "no member that takes it",
    "PeerNotFoundError": "no connection",
}


def of_work(found: Analysis, on_slow_links: set[str]) -> list[Finding]:
    """Judge each member and name. A caller cannot tell the time of the work from that on a slow link."""
    rows, traced = found.tables["work"], found.selected_nodes or found.tables["runs"]["node"]
    if not len(rows):  # pandas takes its time even over empty tables
        return []
    is_job, is_out = rows["kind"] == "job", rows["side"] == "out"
    name = rows["topic"].fillna(rows["name"]).where(~is_job, rows["queue"] + "/" + rows["channel"])
    rows = rows.assign(name=name, peer=rows["peer"].fillna(""), broker=rows["node"].where(is_job, ""))
    # Only a caller sees every failure, and only a server the time without the network.
    failing = _failing(found, rows[is_out | ~rows["node"].isin(traced) | (rows["kind"] == "notify")])
    is_served = (rows["kind"] == "request") & rows["peer"].isin(traced)
    is_timed = (is_out != is_served) & ~(is_out & rows["peer"].isin(on_slow_links)) & (rows["peer"] != "")
    timed = rows[is_timed & (rows["outcome"] == OK) & (rows["kind"] != "notify")]
    return [*capped(_joined(failing), "failing members"), *capped([*_slow(found, timed)], "slow members")]


def _failing(found: Analysis, rows: pd.DataFrame) -> Iterator[Finding]:
    rows = counted_work(found, rows, SILENT_S)
    service = ["kind", "namespace", "broker", "name"]
    for (*_, name), calls in rows[rows.groupby(service)["failed"].transform("sum") > 2].groupby(service):
        failures = calls[calls["failed"] > 0]
        for end, blamed in failures.groupby(_ends_at_fault(calls, failures)):
            for subject, own in blamed.groupby(end):
                series = pd.concat([own, calls[(calls[end] == subject) & (calls["failed"] == 0)]])
                if own["failed"].sum() > 2 and (stretch := failing_stretch(series, found.last_t)):
                    during = own[own["last_t"].between(stretch.first_t, stretch.last_t)]
                    yield _failing_finding(found, end, name if end == "name" else subject, during, stretch)


def _ends_at_fault(calls: pd.DataFrame, failures: pd.DataFrame) -> pd.Series:
    """Return the column that names the cause of each failure of one service: ``peer``, ``node`` or ``name``."""
    is_callers, is_shared = pd.Series(False, failures.index), failures["peer"] == ""
    if calls["kind"].iloc[0] in _CALLS:
        for _, own in failures[~failures["outcome"].isin(ANSWERS)].groupby("peer"):
            callers, among = _worst(calls[calls["peer"] == own["peer"].iloc[0]], own, "node")
            is_callers[own.index] = own["node"].isin(callers) & (len(callers) == 1 < among)
        refused = failures[failures["outcome"].isin(REFUSALS)]
        callers, among = _worst(calls, refused, "node")
        # A limit that refuses most callers is too tight. After a stalled link, a healthy caller's calls come at once.
        is_shared[refused.index] = _is_most(callers, among) or refused["failed"].sum() < 10
        is_misnamed = (calls["outcome"] == "no_handler").all() and calls["peer"].nunique() > 1
        is_callers = (is_callers | failures.index.isin(refused.index) | is_misnamed) & ~is_shared
    servers, among = _worst(calls, failures[~is_callers & ~is_shared], "peer")
    is_shared |= ~is_callers & _is_most(servers, among)
    return pd.Series(np.select([is_callers, is_shared], ["node", "name"], "peer"), failures.index)


def _worst(calls: pd.DataFrame, failures: pd.DataFrame, end: str) -> tuple[pd.Index, int]:
    """Return the members that fail about as often as the worst one while it does, and how many had work then."""
    if not len(failures):
        return failures.index, 0
    worst = failures[end] == failures.groupby(end)["failed"].sum().idxmax()
    since, until = failures.loc[worst, "first_t"].min(), failures.loc[worst, "last_t"].max()
    failures, calls = (rows[(rows["last_t"] >= since) & (rows["first_t"] <= until)] for rows in (failures, calls))
    failed, came = failures.groupby(end)["failed"].sum(), calls.groupby(end)["calls"].sum()
    shares = (failed / came).fillna(0)
    most = shares[failed.idxmax()]
    is_bad = 3 * shares >= most
    return shares.index[is_bad], int((is_bad | (came * most >= 2)).sum())


def _is_most(members: pd.Index, among: int) -> bool:
    return len(members) > 1 and 2 * len(members) > among


def _failing_finding(found: Analysis, end: str, subject: str, rows: pd.DataFrame, one: FailingStretch) -> Finding:
    kind, name, error = rows["kind"].iloc[0], rows["name"].iloc[0], rows.groupby("outcome")["failed"].sum().idxmax()
    main = rows[rows["outcome"] == error]
    callers, servers = main.groupby("node")["failed"].sum(), main["peer"].unique()
    parts = {
        "name": f"for {name}",
        "error": f"with {_ERRORS.get(error, error)}",
        "peer": f"at {found.label(servers[0]) if len(servers) == 1 else f'{len(servers):,} members'}" * any(servers),
    }
    about = {"name": f"for {subject}", "node": f"from {found.label(subject)}"}
    whose = about.get(end, f"{'to' if kind in _CALLS else 'at'} {found.label(subject)}")
    until_t = None if one.is_current else one.last_t
    text = f"{one.failed:,} of {one.came:,} {_NOUNS.get(kind, 'messages')} {whose} failed "
    text += f"{period_text(one.first_t, until_t)}: {callers.sum():,} "
    text += " ".join(words for each, words in parts.items() if each != end and words)
    if end != "node" and kind != "job":
        text += f", {callers.max():,} of them from {found.label(callers.idxmax())}"
    text += f"; {one.earlier:,} more failed from {clock_time(one.earlier_t)} on" if one.earlier else ""
    is_broken = one.is_current and one.failed > one.came * (0.9 if kind == "job" else 0.5)  # a job may ask to wait
    word = "failing-requests" if kind in _CALLS else "failing-worker"
    if kind == "job" and (end == "name" or is_broken):
        word = "redelivery" if end == "name" else "stuck-reader"
    evidence = {"failed": one.failed, "asked": one.came, "service": name, "error": error, "caller": callers.idxmax()}
    return Finding("bad" if is_broken else "look", word, text, subject, one.first_t, evidence | {"work": kind}, until_t)


def _joined(items: Iterator[Finding]) -> list[Finding]:
    """Make one finding of those that are about one member, with the same error, at overlapping times."""
    result: list[Finding] = []
    for item in sorted(items, key=lambda each: (not each.is_current, -int(str(each.evidence["failed"])))):
        for at, other in enumerate(result):
            is_alike = (other.subject, other.evidence["error"]) == (item.subject, item.evidence["error"])
            if is_alike and other.is_current == item.is_current and other.overlaps(item):
                more = f"; also {item.evidence['failed']:,} for {item.evidence['service']}"
                result[at] = replace(other, text=other.text + more * (other.text.count("; also") < 5))
                break
        else:
            result.append(item)
    return result


def _slow(found: Analysis, rows: pd.DataFrame) -> Iterator[Finding]:
    pool, trips = ["kind", "namespace", "broker", "name", "side", "is_exact"], found.tables["round_trips"]
    steps = timed_steps(rows.assign(is_queued=~rows["kind"].isin(_CALLS) & ~rows["is_exact"]), pool)
    named: set[tuple[str, str]] = set()
    for (kind, _, _, name, side, _), members in steps.groupby(pool):
        trips_us = trips.set_index("peer")["p50_us"] * (side == "out")
        slow = [*slow_stretches(members, kind, trips_us, found.last_t)]
        slowed = pd.Index([each.member for each in slow if each.is_of_past])
        is_shared = _is_most(slowed, members["peer"].nunique())
        for one in sorted(slow, key=lambda each: (not each.is_current, -each.own_us)):
            subject = name if is_shared and one.is_of_past else one.member
            if (subject, name) in named:
                continue
            named.add((subject, name))
            is_in_seconds = 0.995e6 <= one.own_us < 120e6 and one.usual_us >= 0.0995e6  # one unit is easier to compare
            own, usual = (f"{us / 1e6:.1f} s" if is_in_seconds else us_text(us) for us in (one.own_us, one.usual_us))
            what = {"job": "a job of", "file": "a file over"}.get(
                kind, f"a {kind if kind in _CALLS else 'message'} for"
            )
            who = f"{len(slowed):,} members need" if subject == name else f"{found.label(subject)} needs"
            until_t = None if one.is_current else one.last_t
            text = f"{who} {own} for {what} {name}; {'before' if one.is_of_past else 'the others'} {usual}"
            evidence: dict[str, object] = {"typical_ms": round(one.own_us / 1000, 1), "jobs": one.calls}
            evidence["before_ms" if one.is_of_past else "others_ms"] = round(one.usual_us / 1000, 1)
            text, evidence = f"{text} ({period_text(one.first_t, until_t)})", evidence | {"service": name, "work": kind}
            yield Finding("look", "slow-worker", text, subject, one.first_t, evidence, until_t)
