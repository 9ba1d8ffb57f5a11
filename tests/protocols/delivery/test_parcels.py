"""The pure parts of store and forward."""

from hypothesis import given
from hypothesis import strategies as st

from dep2p.protocols.delivery.outcome_codes import SUCCESS, handler_failure
from dep2p.protocols.delivery.outcomes import RunOutcomes, decode_outcomes
from dep2p.protocols.delivery.parcels import CURSOR_BYTES_MAX, SIGNATURE_BYTES, shared_runs


@given(
    st.lists(
        st.tuples(st.sampled_from([b"x", b"y"]), st.integers(1, 12), st.sampled_from([SUCCESS, handler_failure("no")]))
    )
)
def test_a_cursor_has_exactly_the_first_outcome_of_each_message(added):
    outcomes, expected = RunOutcomes(), {}
    for run, number, reason in added:
        outcomes.add(run, number, reason)
        expected.setdefault((run, number), reason)
    read = decode_outcomes(outcomes.cursor())
    assert all(read.of(run, each) == expected.get((run, each)) for run in (b"x", b"y") for each in range(14))


def test_a_forgotten_message_is_never_taken_for_new_or_for_handled():
    outcomes = RunOutcomes(settled=100)
    for number in range(1, 5_001):
        outcomes.add(number.to_bytes(8), number, SUCCESS)
    outcomes.trim()
    assert len(outcomes.cursor()) <= CURSOR_BYTES_MAX - SIGNATURE_BYTES
    assert outcomes.of((1).to_bytes(8), 1) is None
    assert outcomes.may_be_stale((1).to_bytes(8), 1)
    assert outcomes.may_be_stale(b"restored", 2) and outcomes.may_be_stale(b"restored", 6_000)
    outcomes.note_current(b"restored", 2)
    assert not outcomes.may_be_stale(b"restored", 3)


@given(st.lists(st.sets(st.integers(0, 20)), min_size=1, max_size=4))
def test_each_message_is_in_one_parcel_and_each_lane_stays_in_order(wanted):
    pages = {lane: [(each, bytes([each]), 9_000) for each in sorted(some)] for lane, some in enumerate(wanted)}
    got, total = {lane: [] for lane in pages}, 0
    for starts, count in shared_runs(pages):
        [part] = {tuple(pages[lane][start : start + count]) for lane, start in starts.items()}
        assert part[-1][0] - part[0][0] == count - 1
        total += count
        for lane in starts:
            got[lane] += part
    assert (got, total) == (pages, len(set().union(*wanted)))
