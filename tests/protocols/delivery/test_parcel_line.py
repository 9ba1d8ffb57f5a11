"""A mesh may drop, repeat and reorder parcels."""

from hypothesis import given
from hypothesis import strategies as st

from dep2p.protocols.delivery.mesh import ParcelLine


@given(st.lists(st.tuples(st.integers(0, 8), st.integers(0, 8))))
def test_a_parcel_comes_out_once_and_only_after_all_unsettled_ones(arrivals):
    line, taken, settled_max = ParcelLine(), [], 0
    for index, unsettled in arrivals:
        settled = max(0, index - unsettled)
        settled_max = max(settled_max, settled)
        line.pass_until(3 * settled)
        line.put(3 * index + 1, 3, index)
        for each in line.take():
            assert each == max([settled_max, *(one + 1 for one in taken)])
            taken.append(each)
    assert max([settled_max, *(one + 1 for one in taken)]) not in dict(arrivals)
