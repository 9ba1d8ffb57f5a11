"""Members report their health in their records, and any full member shows it."""

import logging
from types import SimpleNamespace
from typing import get_args

import pytest
import trio

import dep2p
from dep2p.control.monitor import AttentionKind, MonitorQuery
from dep2p.daemon.api.metrics.collector import render
from dep2p.daemon.api.monitor import member_health, own_health, service
from dep2p.daemon.api.monitor.drop_counters import SHOWN
from dep2p.daemon.api.monitor.member_health import KIND_TEXTS, health_rows
from dep2p.daemon.logs import MemberNames
from dep2p.protocols.realm.announcements import HEALTH_KIND
from dep2p.protocols.realm.health_report import FindingCode, HealthReport, decode_report, encode_report
from dep2p.testing import open_nodes
from tests.daemon.api.member_health_setup import disks, reporting
from tests.node.pubsub.hub_changes_setup import open_site

__all__ = ["disks"]

READING_S = 35


def row_of(member, viewer):
    return next(row for row in health_rows(viewer) if row.peer == member.peer_id)


def record_of(member, viewer):
    return viewer.membership().member(member.peer_id)


async def test_a_finding_of_a_leaf_reaches_every_full_member_and_ends_with_its_cause(autojump_clock, disks):
    async with open_site() as site:
        hub = await site.add(relay=True)
        desk, leaf = await site.add(hub), await site.add(hub, leaf=True)
        async with reporting(leaf, "leaf") as at_leaf, reporting(desk, "desk") as at_desk:
            await trio.sleep(READING_S)
            assert (row_of(leaf, desk).health, row_of(leaf, desk).version) == ("ok", dep2p.__version__)
            assert b"_findings{" not in render(at_desk, health_rows(desk))
            events = []
            desk.membership().subscribe(events.append)
            disks["leaf"] = 0
            await trio.sleep(READING_S)
            view = await service.NodeMonitor(at_desk).view(MonitorQuery(table="health"))
            assert [row.health for row in view.table.rows] == ["fail", "no report"]
            assert view.members_with_findings == 1 and not view.attention
            assert b'dep2p_member_findings{cause="",kind="disk"' in render(at_desk, health_rows(desk))
            assert b'dep2p_findings{cause="",kind="disk",severity="critical"} 1' in render(at_leaf)
            disks.clear()
            await trio.sleep(READING_S)
            assert row_of(leaf, desk).health == "ok"
            assert not events, "programs that watch the members are not told of reports"


async def test_a_growing_backlog_costs_few_records_and_an_unchanged_state_none(autojump_clock, disks):
    disks["site"] = 0
    async with open_nodes(2) as (hub, site), reporting(site, "site"):
        await trio.sleep(READING_S)
        reports = {record_of(site, hub).statement.groups}
        await trio.sleep(300)
        assert {record_of(site, hub).statement.groups} == reports
        for _ in range(40):
            await site.delivery().send(hub.peer_id, "salaries", b"", ttl_s=1_300)  # the first is about to expire
            await trio.sleep(30)
            reports.add(record_of(site, hub).statement.groups)
        row = row_of(site, hub)
        assert 20 <= row.backlog <= 40 and row.backlog_age_s >= 580 and len(reports) <= 8
        assert "delays" in [each.kind for each in row.attention]
        assert "salaries" not in repr(record_of(site, hub))


async def test_a_healthy_sleeping_leaf_and_its_hub_add_nothing_to_their_records(autojump_clock, disks):
    async with open_site() as site:
        hub = await site.add(relay=True)
        leaf = await site.add(hub, leaf=True, intermittent=True)
        async with reporting(leaf, "leaf", intermittent=True), reporting(hub, "hub"):
            await trio.sleep(READING_S)
            assert HEALTH_KIND not in repr([record_of(leaf, hub).statement, record_of(hub, leaf).statement])
            disks["leaf"] = 0
            await trio.sleep(READING_S)
            assert row_of(leaf, hub).health == "fail"


async def test_a_daemon_that_reports_nothing_still_has_its_own_metrics(autojump_clock, disks):
    disks["site"] = 0
    async with open_nodes(2) as (hub, site), reporting(site, "site", report_health=False) as control:
        await trio.sleep(READING_S)
        assert row_of(site, hub).health == "no report" and b"dep2p_findings{" in render(control)


async def test_a_report_gives_way_to_other_announcements_and_the_log_says_so(autojump_clock, caplog):
    async with open_nodes(2) as (_, site), reporting(site, "site"):
        site.membership().announce("$dep2p/zones", [str(number) for number in range(64)])
        await trio.sleep(3 * READING_S)
        assert caplog.text.count("members get no health report") == 1


def test_every_finding_has_a_code_and_a_text():
    assert set(get_args(AttentionKind)) - set(KIND_TEXTS) == {"members_down", "cut_off"}
    assert len({each.cause for each in SHOWN}) == len(SHOWN)
    for each in SHOWN:
        report = HealthReport(version=dep2p.__version__, time_s=1, findings=(FindingCode(each.kind, each.cause),))
        assert decode_report(encode_report(report)) == report


def test_a_report_with_all_findings_fits_and_keeps_the_critical_ones():
    codes = (*(FindingCode(each.kind, each.cause) for each in SHOWN), *map(FindingCode, KIND_TEXTS))
    critical = FindingCode("store", is_critical=True)
    text = encode_report(HealthReport(version="1" * 32, time_s=10**10, backlog=10**9, findings=(*codes, critical)))
    assert len(text) <= 255 and decode_report(text).findings[0] == critical


def test_only_numbers_and_codes_are_read_from_a_report():
    for text in ("", "1 2 3", "<b> 1 2 3", "1 -1 0 0", "1 1 0 0x", f"1 {'9' * 99} 0 0"):
        assert decode_report(text) is None
    assert decode_report("9.0 1 0 0 load=3 <b> novel novel").findings == (FindingCode("novel"),)


def test_a_log_line_about_a_member_gets_its_name():
    north, stranger = dep2p.Identity.generate().peer_id, dep2p.Identity.generate().peer_id
    names = MemberNames({north: "north"}.get)
    lines = [{"peer": north}, {"msg": "lost %s", "args": (north,)}, {"peer": stranger}, {"msg": "%d", "args": ("x",)}]
    records = [logging.makeLogRecord(each) for each in lines]
    assert all(map(names.filter, records))
    assert [getattr(each, "peer_name", None) for each in records] == ["north", "north", None, None]


async def test_a_report_is_dated_again_when_its_members_clock_is_set(autojump_clock, monkeypatch):
    async with open_nodes(2) as (hub, site), reporting(site, "site"):
        await trio.sleep(READING_S)
        right = SimpleNamespace(time=lambda: 1_800_000_000 + trio.current_time())
        for module in (own_health, member_health):
            monkeypatch.setattr(module, "time", right)
        await trio.sleep(READING_S)
        assert row_of(site, hub).report_age_s <= READING_S


async def test_a_daemon_that_cannot_read_its_health_does_not_stay_ok(autojump_clock, monkeypatch):
    def unreadable(_control):
        raise OSError("too many open files")

    async with open_nodes(2) as (hub, site), reporting(site, "site") as control:
        await trio.sleep(READING_S)
        with monkeypatch.context() as fault:
            fault.setattr(service, "store_faults", unreadable)
            await trio.sleep(READING_S)
            assert row_of(site, hub).health == "warn" and b"dep2p_findings{" in render(control)
        await trio.sleep(READING_S)
        assert row_of(site, hub).health == "ok"


@pytest.mark.parametrize("is_removed", [True, False])
async def test_the_findings_of_a_retired_member_end(autojump_clock, disks, is_removed):
    disks["site"] = 0
    async with open_nodes(2) as (hub, site), reporting(site, "site"), reporting(hub, "hub") as at_hub:
        await trio.sleep(READING_S)
        await (hub.governance().remove(site.peer_id) if is_removed else site.leave_realm("test"))
        await trio.sleep(READING_S)
        assert b"dep2p_member_findings{" not in render(at_hub, health_rows(hub))
        assert not (await service.NodeMonitor(at_hub).view(MonitorQuery())).members_with_findings
