"""The report on traces of real go-libp2p nodes counts what their programs received.

The traces are a recording of four nodes with go-libp2p-pubsub v0.17.0, since neither p2pd nor kubo has a tracer.
Nodes 1 to 3 subscribe. Nodes 0 to 2 publish in turn, and the validator of each refuses one of its own messages.
``programs.json`` has what the programs counted.
"""

import json
from pathlib import Path

import pytest

from dep2p.spark_analytics.api import analyze
from dep2p.traces.libp2p import import_files

pytestmark = pytest.mark.interop

RECORDING = Path(__file__).parents[1] / "kinds" / "interop" / "go" / "traces"


def test_the_report_counts_what_the_programs_received(tmp_path):
    programs = json.loads((RECORDING / "programs.json").read_text())
    imported = import_files(sorted(RECORDING.glob("node-*")), tmp_path)
    assert (imported.nodes, imported.skipped) == (4, 0)
    report = analyze(tmp_path)
    (topic,) = report.figures["topics"]
    received = sum(programs["received_from_others"].values())
    assert (topic["expected"], topic["reliability"]) == (received, 1)
    assert f"All {received} deliveries that were due arrived." in report.html()
    assert not [each for each in report.findings if each.kind.startswith("lossy")]
    assert sum(each.evidence["dropped"] for each in report.findings if each.kind == "discarded") == programs["refused"]
