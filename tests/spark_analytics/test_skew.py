"""No key brings one reducer all its events, no node brings the driver all its pauses, and no figure changes by that."""

from collections import Counter
from pathlib import Path
from random import Random

import msgspec
import pandas as pd
import pytest

from dep2p.spark_analytics.api import analyze
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.kernels import skew, survey
from dep2p.spark_analytics.kernels.measure import reduce_partition
from dep2p.spark_analytics.kernels.partials import Tables
from dep2p.spark_analytics.kernels.scope import PassScope
from dep2p.spark_analytics.metrics import analysis
from dep2p.traces import schema
from tests.spark_analytics.app_trace import START_US
from tests.spark_analytics.edited import write_files

EVENTS = 3_000


@pytest.fixture
def most(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """The most rows of each table that a reducer got."""
    sizes = Counter[str]()

    def counted(scope: PassScope, rows: Tables) -> Tables:
        for name, table in rows.items():
            sizes[name] = max(sizes[name], len(table))
        return reduce_partition(scope, rows)

    monkeypatch.setattr(analysis, "reduce_partition", counted)
    return sizes


def _write(place: Path, events: list[schema.TraceEvent], files: int) -> Path:
    named: dict[str, list[dict[str, object]]] = {}
    for node in {event.node for event in events}:
        mine = sorted((event for event in events if event.node == node), key=lambda event: event.t)
        for seq, event in enumerate(mine):
            name = f"{node}-1-{seq * files // len(mine):06}.ndjson.zst"
            named.setdefault(name, []).append(msgspec.to_builtins(event) | {"seq": seq})
    return write_files(place, named)


@pytest.mark.long
def test_a_busy_link_order_key_and_session_are_shared_out(
    tmp_path: Path, most: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, positions = Random(1), list(range(EVENTS))
    for _ in range(40):  # some come late by many ranges
        at = rng.randrange(EVENTS)
        positions.insert(at + rng.randrange(500), positions.pop(at))
    positions[9], positions[2_000] = 1 << 40, 2_200  # an outlier, and one that comes early and again
    events: list[schema.TraceEvent] = [
        schema.SessionTraceEvent(1, node, 0, START_US, "s", peer, side, "opened", epoch=7)
        for node, peer, side in (("a", "b", "in"), ("b", "a", "out"))
    ]
    for number, position in enumerate(positions, 1):
        t, msg = START_US + 1_000 * number, b"%d" % position
        events += [
            schema.DeliveryEvent(1, "a", 0, t, msg, "b", "received", position=position),
            schema.QueueEvent(1, "a", 0, t, "", "q", "handed_out", msg, "c", position=position, key="k"),
            schema.SessionTraceEvent(1, "a", 0, t, "s", "b", "in", "sent", position=3 * number, count=3),
            schema.SessionTraceEvent(1, "b", 0, t + 99, "s", "a", "out", "received", position=2 * number, count=2),
        ]
    traces, engine = _write(tmp_path / "traces", events, 3), LocalEngine(split_bytes=1, partitions=8)
    whole, before = analyze(traces, engine=engine).tables, most.copy()
    assert 200 < whole["arrival"]["reordered"].sum() < 300 and whole["push_latency"]["pushes"].sum() == 2 * EVENTS
    most.clear()
    monkeypatch.setattr(skew, "RANGE_EVENTS", 64)
    for name, table in analyze(traces, engine=engine).tables.items():
        pd.testing.assert_frame_equal(table, whole[name], obj=name)
    assert all(most[name] < before[name] / 2 for name in ("arrived_rows", "keyed_rows", "push_rows"))


def test_a_replayed_message_is_counted_but_not_shuffled(tmp_path: Path, most: Counter[str]) -> None:
    events: list[schema.TraceEvent] = [schema.SendRpcEvent(1, "a", 0, START_US + EVENTS - 1, "b", iwant=[b"m"])]
    events += [schema.DuplicateEvent(1, "a", 0, START_US + number, b"m", "t", "b") for number in range(EVENTS)]
    tables = analyze(_write(tmp_path / "traces", events, 1)).tables
    assert most["copy_rows"] == skew.REPEATS_MAX
    assert tables["copies"]["duplicates"].sum() == EVENTS and tables["promises"]["broken"].tolist() == [0]


def test_of_many_files_of_a_node_the_longest_pauses_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses_s = Random(1).sample(range(1, 101), 100)
    times = [START_US + sum(pauses_s[: number + 1]) * 1_000_000 for number in range(100)]
    traces = _write(tmp_path / "traces", [schema.RttsEvent(1, "a", 0, t, []) for t in times], 10)
    whole = analyze(traces).tables
    monkeypatch.setattr(survey, "NODE_JUMPS_MAX", 5)
    longest = sorted({*pauses_s} - {*pauses_s[::10]})[-5:]
    for engine in (LocalEngine(), LocalEngine(split_bytes=1)):
        few = analyze(traces, engine=engine).tables
        assert {*(few["pauses"]["end"] - few["pauses"]["begin"]) // 1_000_000} == {*longest, *pauses_s[10::10]}
        pd.testing.assert_frame_equal(few["runs"], whole["runs"])
