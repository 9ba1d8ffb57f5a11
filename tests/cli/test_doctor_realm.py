"""The judgement of `dep2p doctor --realm`, and the daemon's answer to it."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from dep2p.cli.commands.doctor.members import RealmSurvey, matrix_text, realm_findings
from dep2p.control.monitor import Attention, HealthRow
from dep2p.control.vitals import VITALS_NAME, DaemonVitals, decode_vitals
from dep2p.daemon.vitals import serve_vitals
from dep2p.errors import Dep2pError, NoHandlerError, ProtocolError
from dep2p.protocols.netcheck.advice import advise
from dep2p.protocols.netcheck.report import ClockReading, MemberPath, NetworkReport, NetworkSummary, RealmPaths
from dep2p.testing import open_nodes
from dep2p.types import PeerId, RealmId

ANN, BOB = PeerId("aaaa"), PeerId("bbbb")


def survey(bobs: DaemonVitals | Dep2pError | None) -> RealmSurvey:
    bob = MemberPath(peer=BOB, state="up", path="none" if bobs is None else "relayed", clock_ahead_ms=12.0)
    paths = RealmPaths(realm="team", realm_id=RealmId("00"), members=(bob,))
    report = NetworkReport(
        peer_id=ANN,
        listen=(),
        network=NetworkSummary(),
        ipv6=False,
        udp="unknown",
        realms=(paths,),
        clock=ClockReading(members=0),
        advice=(),
        took_s=0,
    )
    return RealmSurvey(report, {ANN: DaemonVitals(version="1"), **({} if bobs is None else {BOB: bobs})}, {BOB: "bob"})


@pytest.mark.parametrize(
    ("bobs", "state", "text"),
    [
        (DaemonVitals(version="1", descriptors=10, descriptors_max=100), "ok", "store works"),
        (DaemonVitals(version="2\nok"), "warn", "1 at this node; 2\\"),
        (DaemonVitals(version="1", store_works=False), "fail", "store is failing"),
        (DaemonVitals(version="1", free_bytes=0), "fail", "0 B free"),
        (DaemonVitals(version="1", descriptors=90, descriptors_max=100), "warn", "90 of 100"),
        (DaemonVitals(version="1", lacks=(ANN,)), "warn", "no record of this node"),
        (DaemonVitals(version="1", epoch=3, ledger="ab"), "warn", "epoch 3 there"),
        (NoHandlerError("none"), "ok", "not checked"),
        (ProtocolError("nonsense"), "warn", "nonsense"),
        (None, "fail", "not reached"),
    ],
)
def test_each_fault_of_a_member_is_a_finding_with_a_next_step(
    bobs: DaemonVitals | Dep2pError | None, state: str, text: str
) -> None:
    *others, found = realm_findings(survey(bobs))
    assert all(each.state == "ok" for each in others)
    assert found.state == state and text in found.text and bool(found.todo) == (state != "ok")


def test_a_sleeping_intermittent_member_is_no_fault() -> None:
    down = survey(None)
    report = replace(down.report, advice=advise(down.report))
    assert any("unreachable" in each.text for each in report.advice)
    found = list(realm_findings(RealmSurvey(report, down.vitals, down.names, frozenset([BOB]))))
    assert [each.state for each in found if "intermittent" in each.text] == ["ok"]
    assert not any(each.state == "fail" or "unreachable" in each.text for each in found)


def test_a_leaf_needs_neither_the_whole_ledger_nor_all_records() -> None:
    asked = survey(DaemonVitals(version="1", ledger="ab", lacks=("cat",)))
    found = realm_findings(RealmSurvey(asked.report, asked.vitals, asked.names, leaves=frozenset([BOB])))
    assert {each.state for each in found} == {"ok"}


def test_the_last_report_of_a_member_that_does_not_answer_is_shown() -> None:
    down, disk = survey(None), Attention(kind="disk", level="fail", text="Full", todo="", table="health")
    row = HealthRow(
        key="", peer=BOB, peer_name="", realm="", health="down", version="2", report_age_s=40, attention=(disk,)
    )
    texts = [each.text for each in realm_findings(RealmSurvey(down.report, down.vitals, down.names, health=[row]))]
    assert "Full (dep2p 2, reported 40s ago)" in texts and "1 at this node; 2 at bob …bbbb" in texts


def test_the_matrix_keeps_unknown_apart_from_not_reached() -> None:
    rows = [" ".join(line.split()) for line in matrix_text(survey(None)).splitlines()]
    assert rows[1:3] == ["1 this node - x", "2 bob …bbbb ? - +12 ms"]


async def test_a_daemon_names_the_peers_that_it_lacks(tmp_path: Path) -> None:
    async with open_nodes(2) as (ann, bob):
        serve_vitals(bob, tmp_path)
        vitals = decode_vitals(await ann.request(bob.peer_id, VITALS_NAME, f"{ann.peer_id} {bob.peer_id} zoe".encode()))
    assert vitals.lacks == ("zoe",) and vitals.store_works and vitals.free_bytes and vitals.descriptors
    for hostile in (b"[" * 9_000, b'{"version": "\xff"}', b'{"version": "1", "free_bytes": -1}'):
        with pytest.raises(ProtocolError):
            decode_vitals(hostile)
