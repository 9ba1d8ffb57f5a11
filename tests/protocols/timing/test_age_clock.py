"""Stored messages age as time passes, and not as the machine's clock is set."""

from hypothesis import given
from hypothesis import strategies as st

from dep2p.protocols.timing.age_clock import AgeClock

NOW_S, DAY_S = 1_800_000_000, 86_400


def test_members_tell_a_node_with_an_old_date_how_long_it_was_off():
    stamp_s = (first := AgeClock(None, 0, NOW_S)).time_s(0)
    second = AgeClock(first.state, 0, NOW_S - 90 * DAY_S)
    fresh_s = second.time_s(5)
    assert second.observe(10, NOW_S - 90 * DAY_S + 10, NOW_S + DAY_S + 10) == DAY_S
    third = AgeClock(second.state, 0, NOW_S + DAY_S + 70)
    assert (third.age_s(stamp_s, 0), third.age_s(fresh_s, 0)) == (DAY_S + 70, 65)


@given(st.lists(st.tuples(st.integers(0, 2 * NOW_S), st.integers(0, DAY_S), st.integers(0, 2 * NOW_S)), max_size=8))
def test_the_time_never_goes_back_and_no_step_moves_it(runs):
    state, last_s = None, 0
    for started_at_s, length_s, stopped_at_s in runs:
        clock = AgeClock(state, 0, started_at_s)
        assert (began_s := clock.time_s(0)) >= last_s
        clock.observe(length_s, stopped_at_s, None)
        state, last_s = clock.state, clock.time_s(length_s)
        assert last_s == began_s + length_s
