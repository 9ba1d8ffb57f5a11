"""How hard the fast tests search. `make search` runs them again with `DEP2P_TEST_SEED`, and then in full."""

import os

IS_FULL_RUN = "DEP2P_TEST_SEED" in os.environ


def examples(in_full):
    """Return the number of examples that Hypothesis tries in this run."""
    return in_full if IS_FULL_RUN else max(5, in_full // 4)
