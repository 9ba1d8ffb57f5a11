"""One event may be wrong in any field: each figure moves by no more than that event's share.

To keep this short, a trace has many wrong events at once, each in a round of its own: one for each field of each kind.
"""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from dep2p.spark_analytics.api import analyze
from dep2p.spark_analytics.compare import readings
from dep2p.spark_analytics.ingest import decode
from dep2p.traces.schema import KINDS
from tests.spark_analytics.app_trace import START_US
from tests.spark_analytics.edited import Files, write_files

FIELDS = {kind: ["kind", *(field.name for field in msgspec.structs.fields(struct))] for kind, struct in KINDS.items()}
PLACES = [(kind, name) for kind, names in FIELDS.items() for name in names]
ROUNDS = len(PLACES)
_ITEM = {"peer": "a", "name": "n", **dict.fromkeys(("score", "rtt_us", "items", "count"), 2**62)}
WRONG = [None, 2**62, -1, 0, START_US + 86_400_000_000, "odd", 1e308, [None, _ITEM]]
_BEGIN = "node_start realm add_peer join reader graft mesh clock scores rtts depths".split()
_END = "dropped prune leave remove_peer node_stop".split()
_MIDDLE = {
    "a": "publish deliver_local discard send_rpc drop_rpc request notify delivery:created delivery:acknowledged "
    "session:sent hold:held",
    "b": "recv_rpc deliver duplicate reject stream queue:published queue:handed_out queue:finished delivery:received "
    "session:received hold:captured",
}


def _round(number: int) -> list[dict[str, Any]]:
    """Two nodes do everything once, within five seconds."""
    events: list[dict[str, Any]] = []
    for node, peer in ("ab", "ba"):
        values: dict[str, Any] = {"v": 1, "node": node, "peer": peer, "peers": [peer], "msg": f"m{number}"}
        values |= dict.fromkeys(
            "size validation_us duration_us message_bytes control_bytes bytes_in error_us".split(), 100
        )
        values |= dict.fromkeys("topic session name namespace queue channel key reason".split(), "n")
        values |= {"outcome": "ok", "attempt": 1, "count": 1, "epoch": 1, "offset_us": 0, "position": number + 1}
        values |= {"scores": [{"peer": "a", "score": 1.0}], "rtts": [{"peer": "a", "rtt_us": 900}]}
        values |= {
            "depths": [{"name": "n", "items": 3}],
            "ihave": [{"count": 1}],
            "iwant": ["x"],
            "idontwant": [f"m{number}"],
        }
        words = [*_BEGIN, *_MIDDLE[node].split(), *_END]
        for place, word in enumerate(words):
            kind, _, state = word.partition(":")
            t = START_US + 3_000_000 + number * 5_000_000 + place * 1_000 + 4_000_000 * (kind in _END)
            values |= {
                "kind": kind,
                "state": state,
                "side": "in" if node == "a" else "out",
                "t": t,
                "seq": number * len(words) + place,
            }
            events.append({name: values[name] for name in FIELDS[kind] if name in values})
    return events


def _files(*wrong: object) -> Files:
    files: Files = {}
    for number, (kind, name) in enumerate(PLACES):
        events = _round(number)
        for event in events:
            files.setdefault(f"{event['node']}-1-0.ndjson.zst", []).append(event)
        for value in wrong:
            [event for event in events if event["kind"] == kind][-1][name] = f"odd{number}" if value == "odd" else value
    return files


def _figures(place: Path, files: Files) -> dict[str, float]:
    report = analyze(write_files(place, files))
    assert "<svg" in report.html()
    # A wrong name makes rows of its own; the input's account and the findings are there to change.
    mine = [one for one in readings(report.figures) if dict(one.labels).get("namespace", "n") == "n"]
    return {one.path: one.value for one in mine if not one.path.startswith(("input", "findings", "missing_events"))}


@pytest.fixture(scope="module")
def truth(tmp_path_factory: pytest.TempPathFactory) -> dict[str, float]:
    found = _figures(tmp_path_factory.mktemp("right"), _files())
    assert len(found) > 110 and found["topics/n/reliability"] == 1
    return found


@pytest.mark.long_except("None")
@pytest.mark.parametrize("value", WRONG, ids=lambda value: str(value)[:20])
def test_any_field_of_any_kind_may_be_wrong(truth: dict[str, float], value: object, tmp_path: Path) -> None:
    found = _figures(tmp_path, _files(value))
    assert [found[name] for name in ("seconds", "nodes", "runs", "clocks_corrected")] == [truth["seconds"], 2, 2, 0]
    # A figure rests on up to four kinds of events, each of which is wrong in about five fields that it reads.
    spoiled = 20
    # An extreme is the value of one event, and so is the 99th percentile when one in twenty is wrong.
    extremes = ("max", "p99", "worst_message", "degree_lowest", "degree_highest")
    moved = {
        path: (right, found.get(path))
        for path, right in truth.items()
        if not path.endswith(extremes)
        and found.get(path) != pytest.approx(right, rel=spoiled / ROUNDS, abs=0 if right else spoiled)
    }
    assert not moved
    assert max(found.values()) <= max(truth.values())


@pytest.mark.long_except("-1")
@pytest.mark.parametrize("place", [0, 1, 40, -2, -1])
def test_a_wrong_time_is_named_at_any_place_of_a_file(place: int, tmp_path: Path) -> None:
    for number, t in enumerate((5, START_US + 86_400_000_000)):
        events = [event for number in range(4) for event in _round(number) if event["node"] == "a"]
        events[place]["t"] = t
        report = analyze(write_files(tmp_path / str(number), {"a-1-0.ndjson.zst": events}))
        assert report.figures["seconds"] == pytest.approx(19.02, abs=0.01)
        assert [item.evidence for item in report.findings if item.kind == "outlier"] == [{"rows": 1, "example": str(t)}]


def test_doubled_events_count_once(truth: dict[str, float], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decode, "_READ_BYTES", 100_000)
    monkeypatch.setattr(decode.lines, "__defaults__", (100_000, decode.LINE_BYTES_MAX))
    (a, of_a), (b, of_b) = _files().items()
    assert _figures(tmp_path, {a: of_a * 2, b: [event for event in of_b for _ in range(2)]}) == truth
