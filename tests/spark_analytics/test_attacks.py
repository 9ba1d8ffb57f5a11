"""Reports name attacks and attackers, and no honest peer. The whole matrix: ``python -m bench.spark.attacks``."""

from pathlib import Path
from typing import Any

import pytest

from bench.spark.attacks import HEALTHY, judge
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.scoring.params import ScoreParams
from dep2p.spark_analytics.api import TraceSelection, analyze
from dep2p.spark_analytics.findings.attacks import COLOCATED_MAX, ROUTER_LIMITS
from dep2p.testing import Scenario, simulate
from dep2p.testing.simulator.attacks import ATTACKS
from dep2p.traces import schema
from tests.spark_analytics.app_trace import START_US, write_node


@pytest.mark.long_except("message-spam")
@pytest.mark.parametrize("attack", ATTACKS)
def test_each_attack_of_the_simulator_is_named(attack: str) -> None:
    counts = judge(attack, 18, 2, sybils_per_node=1)
    assert counts["named"] and not counts["innocent"]
    assert counts["found"] >= 0.9 * counts["sybils"]


@pytest.mark.long_except("churn")
@pytest.mark.parametrize("name", HEALTHY)
def test_faults_and_missing_traces_are_no_attack(name: str) -> None:
    assert not judge(name, 18, 2)["named"]


def test_a_peer_whose_copies_were_declined_is_no_censor() -> None:
    assert not judge("large-messages", 20, 12)["named"]


@pytest.mark.long
def test_twenty_healthy_nodes_have_no_finding(tmp_path: Path) -> None:
    simulate(Scenario(nodes=20), trace_dir=tmp_path)
    assert analyze(tmp_path).findings == []


def test_the_limits_are_those_of_the_router() -> None:
    assert {name: getattr(GossipParams(), name) for name in ROUTER_LIMITS} == ROUTER_LIMITS
    assert ScoreParams().colocation_threshold == COLOCATED_MAX


def test_floods_are_named_above_the_limits_and_not_at_them(tmp_path: Path) -> None:
    allowed: dict[str, tuple[int, dict[str, Any]]] = {
        "graft-flood": (2, {"grafts": ["t"]}),
        "prune-flood": (2, {"prunes": ["t"]}),
        "ihave-flood": (20, {"ihave": [schema.IHaveRef("t", 1)]}),
        "iwant-flood": (20, {"iwant": [b"m"] * 500}),
    }
    events: list[schema.TraceEvent] = []
    for act, (count, parts) in allowed.items():
        for peer, times in ((act, count + 1), (f"no {act}", count)):
            events += [schema.RecvRpcEvent(1, "node", 0, START_US + n, peer, **parts) for n in range(times)]
    write_node(tmp_path, "node", events)
    assert {(item.kind, item.subject) for item in analyze(tmp_path).findings} == {(act, act) for act in allowed}


@pytest.mark.long_except("the link broke")
@pytest.mark.parametrize(
    "excuse", [None, "ids are not traced", "the link broke", "its neighbour lacks them", "it was in the mesh"]
)
def test_a_peer_that_announces_all_publishers_but_one_is_a_censor(tmp_path: Path, excuse: str | None) -> None:
    nodes: dict[str, list[schema.TraceEvent]] = {node: [schema.JoinEvent(1, node, 0, START_US, "t")] for node in "abn"}
    for number in range(60):
        t, msg, author = START_US + (number + 1) * 1_000_000, b"%d" % number, "a" if number % 6 else "b"
        nodes[author].append(schema.PublishEvent(1, author, 0, t, msg, "t"))
        for node in nodes.keys() - {author}:
            if (author, node, excuse) != ("b", "n", "its neighbour lacks them"):
                nodes[node].append(schema.DeliverEvent(1, node, 0, t + 9, msg, "t", author))
        if (author, excuse) == ("b", "it was in the mesh"):  # it got them from n, and sends none back
            nodes["n"].append(schema.GraftEvent(1, "n", 0, t - 9, "censor", "t"))
            nodes["n"].append(schema.PruneEvent(1, "n", 0, t + 1_000_000, "censor", "t"))
        if author == "a" or excuse == "ids are not traced":
            ihave = schema.IHaveRef("t", 1, [msg] if author == "a" else None)
            nodes["n"].append(schema.RecvRpcEvent(1, "n", 0, t + 99, "censor", ihave=[ihave]))
    if excuse == "the link broke":
        nodes["n"].append(schema.RemovePeerEvent(1, "n", 0, START_US + 9_000_000, "censor"))
    for node, events in nodes.items():
        write_node(tmp_path, node, events)
    report = analyze(tmp_path)
    assert ("censor their gossip" in str(report.figures["input"]["unknown"])) == (excuse == "ids are not traced")
    named = report.tables["suspects"][["peer", "act"]].to_numpy().tolist()
    assert named == ([] if excuse else [["censor", "censorship"]])


def test_an_address_with_too_many_peers_is_named_with_its_share_of_the_mesh(tmp_path: Path) -> None:
    events: list[schema.TraceEvent] = []
    for address, count in (("192.0.2.1", COLOCATED_MAX + 1), ("192.0.2.2", COLOCATED_MAX), (None, 23)):
        for peer in (f"{address} {number}" for number in range(count)):
            events.append(schema.AddPeerEvent(1, "node", 0, START_US, peer, address=address))
            events.append(schema.GraftEvent(1, "node", 0, START_US, peer, "t"))
    write_node(tmp_path, "node", events)
    (shared,) = [item for item in analyze(tmp_path).findings if item.kind == "shared-address"]
    assert (shared.subject, shared.evidence) == ("192.0.2.1", {"n": 11, "suspects": 0, "mesh_share": 0.25})
    selected = analyze(tmp_path, selection=TraceSelection(nodes=["node"])).findings
    assert "shared-address" not in {item.kind for item in selected}, "it would count no suspect, since none is sought"


@pytest.mark.long
def test_a_report_has_only_the_selected_addresses_and_only_in_their_table(tmp_path: Path) -> None:
    for number, (node, peer, at_s) in enumerate((("a", "x", 0), ("b", "y", 0), ("c", "x", 9))):
        added = schema.AddPeerEvent(1, node, 0, START_US + at_s * 1_000_000, peer, address=f"192.0.2.{number}")
        write_node(tmp_path / "in", node, [added])
    for selection, numbers in (
        (TraceSelection(nodes=["b"]), "1"),
        (TraceSelection(peers=["x"]), "02"),
        (TraceSelection(since=3, until=5), "01"),
    ):
        addresses = analyze(tmp_path / "in", selection=selection).tables["addresses"]["address"]
        assert addresses.tolist() == [f"192.0.2.{number}" for number in numbers]
    analyze(tmp_path / "in").write(tmp_path / "out", csv=True)
    assert {path.stem for path in (tmp_path / "out").rglob("*.*") if b"192.0.2." in path.read_bytes()} == {"addresses"}
