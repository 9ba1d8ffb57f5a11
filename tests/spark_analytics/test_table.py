"""The table's date partitions and its retention. No JVM."""

import shutil
from pathlib import Path

import pyarrow as pa
import pyarrow.dataset as dataset
import pytest

from dep2p.spark_analytics.engines import compact
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.job import ReportOptions, report_of
from dep2p.spark_analytics.request import InputError
from dep2p.spark_analytics.table import retention
from dep2p.spark_analytics.table.retention import expire
from tests.spark_analytics.app_trace import START_US
from tests.spark_analytics.days_trace import DAY_US, as_of_0_2_0, write_days
from tests.spark_analytics.edited import read_files, write_files


def _table(tmp_path, days=6, **options):
    LocalEngine().compact([str(write_days(tmp_path / "traces", days, **options))], str(tmp_path / "table"))
    return str(tmp_path / "table")


def _report(table):
    return report_of(LocalEngine(), table, ReportOptions(), [])


def _dates(table):
    return sorted(path.name[5:] for path in Path(table).glob("part=messages/date=*"))


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return _report(_table(tmp_path_factory.mktemp("whole"))).figures


def test_each_event_is_in_the_directory_of_its_date(tmp_path):
    rows = dataset.dataset(_table(tmp_path), partitioning="hive").to_table(columns=["t", "date"])
    assert rows["date"].to_pylist() == [str(at.date()) for at in rows["t"].cast(pa.timestamp("us")).to_pylist()]
    assert len(set(rows["date"].to_pylist())) == 6


def test_more_dates_than_open_files_change_no_figure(whole, tmp_path, monkeypatch):
    monkeypatch.setattr(compact, "OPEN_FILES_MAX", 2)
    monkeypatch.setattr(compact, "GROUP_ROWS", 1)
    assert _report(_table(tmp_path)).figures == whole
    assert whole["topics"][0]["expected"] == 22


def test_silver_of_0_2_0_gives_the_same_report_and_expires(whole, tmp_path):
    table = _table(tmp_path)
    as_of_0_2_0(Path(table))
    assert _report(table).figures == whole
    assert expire(table, 2) == [], "its files also hold recent events"
    shutil.move(table, tmp_path / "both/batch=0")
    later = write_days(tmp_path / "later", 1, first_day=20)
    LocalEngine().compact([str(later)], str(tmp_path / "both/batch=1"))
    assert expire(str(tmp_path / "both"), 2) == ["2020-01-06"]
    assert not any((tmp_path / "both/batch=0").iterdir())


def test_retention_removes_old_dates_and_keeps_names_and_subscriptions(tmp_path):
    table = _table(tmp_path)
    assert expire(table, 3) == ["2020-01-01", "2020-01-02"]
    assert expire(table, 3) == []
    assert expire(table, 1) == ["2020-01-03", "2020-01-04"]
    assert _dates(table) == ["2020-01-05", "2020-01-06"]
    assert len(list(Path(table).glob("part=kept/*/*"))) == 1
    report = _report(table)
    (topic,) = report.figures["topics"]
    assert (topic["realm"], topic["expected"], topic["missing_deliveries"]) == ("red", 6, 2)
    assert sorted(report.analysis.names.values()) == ["ann", "bob", "cat"]
    assert report.figures["missing_events"] == 0, "expired events are no gap"


def test_a_leave_that_arrives_late_ends_a_kept_subscription(tmp_path):
    ((name, events),) = (file for file in read_files(write_days(tmp_path / "made", 6)).items() if "node-c" in file[0])
    events[5] = {**events[2], "kind": "leave", "seq": events[5]["seq"], "t": events[5]["t"]}
    batches = [read_files(tmp_path / "made") | {name: events[:5], name.replace("-000000", "-000002"): events[6:]}]
    batches.append({name.replace("-000000", "-000001"): events[5:6]})
    for number, files in enumerate(batches):
        LocalEngine().compact([str(write_files(tmp_path / f"in{number}", files))], f"{tmp_path}/table/batch={number}")
        assert expire(str(tmp_path / "table"), 1)
    kept = dataset.dataset(list(map(str, tmp_path.glob("table/*/part=kept/*/*.kept")))).to_table().to_pylist()
    assert sorted(row["node"] for row in kept if row["kind"] == "join") == ["node-a", "node-b"]


def test_a_wrong_clock_removes_nothing_early(tmp_path):
    assert expire(_table(tmp_path / "a"), 5, now_s=4e9) == [], "this machine is ahead"
    ahead = _table(tmp_path / "b", cat_ahead_us=400 * DAY_US)
    assert expire(ahead, 5, now_s=(START_US + 5 * DAY_US) / 1e6) == [], "a node is ahead"
    behind = _table(tmp_path / "c", cat_ahead_us=-400 * DAY_US)
    assert expire(behind, 5) == [], "a node is behind"
    assert "2020-01-01" in expire(behind, 2)
    assert {"node-c"} <= set(_report(behind).tables["copies"]["node"])


def test_a_crash_during_retention_leaves_a_table_that_the_next_run_finishes(tmp_path, monkeypatch):
    clean, table = _table(tmp_path / "clean"), _table(tmp_path)
    expire(clean, 2)
    with monkeypatch.context() as patch:
        patch.setattr(retention, "_remove", lambda old, staying: Path(old[0]).unlink() or 1 / 0)
        with pytest.raises(ZeroDivisionError):
            expire(table, 2)
    expire(table, 2)
    assert _report(table).figures == _report(clean).figures


def test_retention_refuses_what_is_no_table(tmp_path):
    with pytest.raises(InputError, match="holds trace files, not a table"):
        expire(str(write_days(tmp_path, 1)), 1)
    with pytest.raises(ValueError, match="1 or more"):
        expire(_table(tmp_path), 0)
