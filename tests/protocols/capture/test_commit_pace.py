"""A quiet capture commits at once, and a busy one shares its commits."""

import pytest

from dep2p.protocols.capture.commit_pace import TICK_S, CommitPace


def commit_times(arrivals_s):
    """Play a recorder whose messages each have another author."""
    pace, pending, times_s = CommitPace(), list(enumerate(arrivals_s)), []
    while pending:
        times_s.append(now_s := max(pending[0][1], pace.next_s))
        pace.committed([b"%d" % number for number, at_s in pending if at_s <= now_s], now_s)
        pending = [each for each in pending if each[1] > now_s]
    return times_s


def test_an_event_passes_through_four_members_without_a_wait():
    steps_s = [start_s + 0.006 * step for start_s in (10, 11) for step in range(4)]
    assert commit_times(steps_s) == steps_s


def test_a_burst_takes_at_most_three_more_commits():
    arrivals_s = [10 + 0.001 * each for each in range(40)]
    assert commit_times(arrivals_s) == pytest.approx([10, 10.001, 10.002, 10.003, 10.053])


def test_a_shared_commit_ends_the_haste():
    assert commit_times([10, 10.001, 10.001, 10.002]) == pytest.approx([10, 10.001, 10.051])


@pytest.mark.parametrize("per_s", [30, 50, 1_000])
def test_a_steady_stream_shares_one_commit_in_each_tick(per_s):
    arrivals_s = [10 + each / per_s for each in range(3 * per_s)]
    assert len(commit_times(arrivals_s)) <= 3 / TICK_S + 5
