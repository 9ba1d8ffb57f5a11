"""Two commits side by side."""

from bench.harness.report import Result, Sample
from bench.versus import side_by_side


def test_the_rounds_of_all_runs_are_pooled_and_the_peer_is_left_out():
    def run(*values):
        return Result("log/captured/64", "msg/s", "JetStream", [*map(Sample, values)], [Sample(99)])

    (result,) = side_by_side("main", [run(1, 6), run(7)], [run(3, 4), run(5)])
    assert (result.peer, result.value, result.ratio) == ("main", 6, 1.5)
