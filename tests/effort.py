"""How hard the fast tests search. `make test-long` runs them again with `DEP2P_TEST_SEED`, and then in full."""

import os


def examples(in_full):
    """Return the number of examples that Hypothesis tries in this run."""
    return in_full if "DEP2P_TEST_SEED" in os.environ else max(5, in_full // 4)
