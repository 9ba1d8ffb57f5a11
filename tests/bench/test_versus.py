"""Two commits side by side."""

import shutil

import msgspec
import pytest

from bench.harness import servers
from bench.harness.report import Result, Sample
from bench.versus import print_part, side_by_side

_ROWS = {
    "log": ["log/captured/64", "log/captured/1", "log/accepted/64", "log/accepted/1", "log/mqtt-captured"],
    "subscribers": ["log/subscriber/64", "log/subscriber/ten"],
    "fleet": ["log/fleet/64"],
    "quiet": ["log/quiet-topics"],
    "single": ["queue/single"],
    "answer": ["log/answer"],
    "mqtt": ["mqtt/sites/qos1"],
    "hub": ["hub/replay", "hub/copy"],
}


def test_the_rounds_of_all_runs_are_pooled_and_the_peer_is_left_out():
    def run(*values):
        return Result("log/captured/64", "msg/s", "JetStream", [*map(Sample, values)], [Sample(99)])

    (result,) = side_by_side("main", [run(1, 6), run(7)], [run(3, 4), run(5)])
    assert (result.peer, result.value, result.ratio) == ("main", 6, 1.5)


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(400)
@pytest.mark.parametrize("part", _ROWS)
def test_a_part_measures_no_other_product(part, monkeypatch, capsys):
    if shutil.which("mosquitto_pub") is None:
        pytest.skip(str(servers.missing("mosquitto-clients")))
    monkeypatch.delattr(servers.Server, "start")
    print_part(part, "tiny")
    results = msgspec.json.decode(capsys.readouterr().out, type=list[Result])
    assert [each.name for each in results] == _ROWS[part]
    assert all(sample.p50_ms > 0 for each in results if each.name.endswith("/1") for sample in each.ours)
    assert all(each.value > 0 and not each.theirs for each in results)
