"""The benchmark of a fleet's bytes, at small sizes."""

import gc

import pytest

from bench.leaves import leaf_costs


@pytest.mark.long
def test_a_leaf_pays_the_same_in_a_larger_fleet_and_the_realm_pays_linearly():
    small, large = leaf_costs(6), leaf_costs(24)
    assert gc.get_freeze_count(), "the collected tests stay frozen, or a later collection stalls some test for seconds"
    assert large["entries of a leaf"] == small["entries of a leaf"]
    for work in ("join", "removal", "day", "idle minute"):
        assert large[f"{work}: bytes of a leaf"] <= 1.2 * small[f"{work}: bytes of a leaf"]
        assert large[f"{work}: bytes in the realm"] <= 5 * small[f"{work}: bytes in the realm"]
