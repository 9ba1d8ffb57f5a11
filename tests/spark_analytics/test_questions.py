"""Selections, the story of a message, snapshots, and what a report says of its own limits."""

import json
import re
from datetime import datetime
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from prometheus_client.parser import text_string_to_metric_families

from dep2p.spark_analytics.api import InputError, SelectionError, TraceSelection, analyze, pipeline, why
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.ingest.sample import write_sample
from dep2p.traces import schema
from tests.spark_analytics.app_trace import START_US, write_node
from tests.spark_analytics.edited import Files, read_files, write_files

MESSAGE = "bWVzc2FnZS0x"


@pytest.fixture
def chain(tmp_path: Path) -> Files:
    """alpha → beta → gamma → delta, 10 ms a hop; twenty messages, two a second from second 1 on."""
    write_sample(tmp_path / ".sample")
    return read_files(tmp_path / ".sample")


def events_of(files: Files, **fields: object) -> list[dict[str, Any]]:
    return [event for events in files.values() for event in events if fields.items() <= event.items()]


@pytest.mark.long_except("since 2 s, until 4.005 s-(5, 15, 15, 2.0)")
@pytest.mark.parametrize(
    ("selection", "expected"),
    [
        (TraceSelection(topics=["other"]), (1, 3, 3, 2.0)),
        (TraceSelection(topics=["news"], nodes=["del"]), (19, 19, 19, 3.0)),
        (TraceSelection(topics=["news"], peers=["beta"]), (19, 19, 0, 2.0)),
        (TraceSelection(since=2, until=4.005), (5, 15, 15, 2.0)),
        (TraceSelection(since=-11), (4, 12, 12, 2.0)),
        (TraceSelection(until=datetime(2020, 1, 1, 0, 0, 1, 1)), (1, 3, 3, 2.0)),
    ],
    ids=str,
)
def test_a_selection_counts_its_part(chain: Files, selection: TraceSelection, expected: object, tmp_path: Path) -> None:
    for event in events_of(chain, msg=MESSAGE, topic="news"):
        event["topic"] = "other"
    report = analyze(write_files(tmp_path, chain), selection=selection)
    (topic,) = report.figures["topics"]
    assert (topic["messages"], topic["deliveries"], topic["expected"], topic["hops_mean"]) == expected
    assert f"only {selection}" in report.html()


def test_a_question_about_nothing_says_what_there_is(chain: Files, tmp_path: Path) -> None:
    write_files(tmp_path, chain)
    for selection, words in (
        (TraceSelection(topics=["x"]), "no topics.*news"),
        (TraceSelection(nodes=["ta"]), "2 nodes.*beta, delta"),
        (TraceSelection(since=99), "20.0 s"),
    ):
        with pytest.raises(SelectionError, match=words):
            analyze(tmp_path, selection=selection)
    with pytest.raises(InputError, match="no message eA=="):
        why("eA==", tmp_path)


def test_why_names_the_late_hop_and_the_reasons_of_losses(chain: Files, tmp_path: Path) -> None:
    (gamma,), (delta,) = (events_of(chain, msg=MESSAGE, kind="deliver", node=node) for node in ("gamma", "delta"))
    delta["t"] += 400_000
    story = why(MESSAGE, write_files(tmp_path, chain))
    assert [(hop.node, hop.depth, hop.late[:6]) for hop in story.tree] == [
        ("alpha", 0, ""),
        ("beta", 1, ""),
        ("gamma", 2, ""),
        ("delta", 3, "410 ms"),
    ]
    gamma |= {"kind": "reject", "reason": "validation failed"}
    delta["msg"] = "other"
    story = why(MESSAGE, write_files(tmp_path, chain))
    assert [(loss.node, loss.reason) for loss in story.lost] == [("delta", "upstream"), ("gamma", "rejected")]


def test_the_mesh_of_a_restarted_node_does_not_differ_by_the_links_of_its_earlier_run(chain, tmp_path):
    folder = write_files(tmp_path, chain)
    for start_us, peer in ((START_US, "first"), (START_US + 6 * 10**6, "second")):
        meshes = [schema.MeshEvent(1, "busy", 0, start_us + second * 10**6, "t", [peer]) for second in range(1, 5)]
        write_node(folder, "busy", [schema.GraftEvent(1, "busy", 0, start_us, peer, "t"), *meshes])
    assert "mesh-differs" not in {item.kind for item in analyze(tmp_path).findings}


def test_all_that_nodes_record_is_reported(chain: Files, tmp_path: Path) -> None:
    events: list[schema.TraceEvent] = [
        schema.GraftEvent(1, "busy", 0, START_US, peer, "t") for peer in ("stays", "gone")
    ]
    for second in range(1, 10):
        depths = [schema.Depth("grows", 50 * second), schema.Depth("steady", 400)]
        events.append(schema.DepthsEvent(1, "busy", 0, START_US + second * 10**6, depths))
        events.append(
            schema.MeshEvent(1, "busy", 0, START_US + second * 10**6, "t", ["stays", "gone"][: 1 + (second < 4)])
        )
    write_node(write_files(tmp_path, chain), "busy", events)
    report = analyze(tmp_path)
    figures, said = report.figures, [(item.kind, item.evidence) for item in report.findings if item.subject == "busy"]
    assert said == [("backlog", {"name": "grows", "items": 450}), ("mesh-differs", {"snapshots": 6})]
    ends = report.tables["mesh_sessions"].set_index("peer")["end"] - START_US
    assert (ends["gone"], ends["stays"]) == (4_000_000, 9_000_000), "snapshots stand in for the PRUNE that is missing"
    assert {"peer": "beta", "readings": 2, "p50_ms": 1.0, "p99_ms": 1.0} in figures["round_trips"]
    assert figures["notifies"] == [{"name": "ping", "side": "out", "outcome": "ok", "notifies": 1, "bytes": 4}]
    assert figures["topics"][0]["validation_ms"] == {"n": 60, "p50": 0.25, "p90": 0.25, "p99": 0.25, "max": 0.25}
    assert set(report.tables["latency_steps"]["p50_us"]) == {19_968}
    page = report.html()
    assert all(f">{word}<" in page for word in ("Backlog", "Round trips", "Validation", "Notifies", "node busy"))
    assert set(re.findall(r"href=#([\w-]+)", page)) <= set(re.findall(r" id=([\w-]+)", page))


def test_a_report_says_what_it_did_not_read_and_cannot_know(chain: Files, tmp_path: Path) -> None:
    for event in events_of(chain, kind="send_rpc"):
        event |= {"message_bytes": 0, "control_bytes": 5}  # as in an import
    (alpha, events), (beta, others), *_ = chain.items()
    report = analyze(write_files(tmp_path, {alpha: events, f".{beta}": others}))
    read, rpcs = report.figures["input"], report.figures["rpcs"]
    assert (read["files"], read["files_left_out"], read["untraced_peers"]) == (1, 1, 1)
    assert {item.kind for item in report.findings} == {"delivery-unknown", "unfinished"}
    assert rpcs is not None and rpcs["control_overhead"] is None and "messages have no sizes" in report.html()


def test_names_of_topics_stay_data_in_exports(chain: Files, tmp_path: Path) -> None:
    name = '=1+1"} 5\n\\<img>'
    for event in events_of(chain, topic="news"):
        event["topic"] = name
    analyze(write_files(tmp_path, chain)).write(out := tmp_path / "out", csv=True)
    assert set(pd.read_csv(out / "tables/hops.csv")["topic"]) == {"'" + name}
    families = {one.name: one.samples for one in text_string_to_metric_families((out / "metrics.prom").read_text())}
    (sample,) = families["dep2p_trace_latency_max_seconds"]
    assert (sample.labels, sample.value) == ({"topic": name}, 0.03) and "<img" not in (out / "report.html").read_text()


@pytest.mark.long
def test_the_notebook_runs(spark: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cells = json.loads((Path(__file__).parents[2] / "docs/howto/traces.ipynb").read_text())["cells"]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dep2p.spark_analytics.dataframes.open_session", lambda: spark)
    names: dict[str, Any] = {}
    for cell in cells:
        if cell["cell_type"] == "code":
            exec("".join(cell["source"]), names)
    assert {loss.reason for loss in names["story"].lost} & {"partition", "link-closed"}
    (parted,) = (item for item in names["report"].findings if item.kind == "partition")
    spread = names["report"].tables["spread"]
    assert (
        parted.evidence["lost"] == (spread["eligible"] - spread["reached"]).sum() == names["missed"]["count"].sum() > 0
    )
    assert list(names["averages"]["avg(celsius)"]) == [21.75, 22.25, 22.75]
    assert names["before"].findings == [] and names["before"]._repr_html_().startswith("<iframe")


def test_a_tilde_means_the_home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home, work = tmp_path / "home", tmp_path / "work"
    write_sample(home / "traces")
    work.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(work)
    analyze("~/traces", silver="~/silver").write("~/report")
    pipeline("~/traces", engine=LocalEngine(), out="~/table", once=True)
    assert why(MESSAGE, "~/silver").message == MESSAGE
    assert {each.name for each in home.iterdir()} >= {"report", "silver", "table"}
    assert not list(work.iterdir())
