"""A plugin of pytest with which `make test-long` runs three of the long cases of each test function.

``--rotation N`` chooses them, and N + 1 chooses the next three. A case that is marked `pinned` always runs.
"""

from collections import defaultdict
from random import Random

import pytest

_CASES = 3


def pytest_addoption(parser):
    parser.addoption("--rotation", type=int, default=0, metavar="N", help="the seed that chooses a matrix's cases")


def chosen_cases(test_ids, rotation):
    """Neighbours in a matrix differ in one parameter only, so the cases take their turns in a fixed random order."""
    turns = sorted(test_ids, key=lambda each: Random(each).random())
    return {turns[(rotation * _CASES + each) % len(turns)] for each in range(_CASES)}


@pytest.hookimpl(tryfirst=True)  # so that neither `-m` nor `--passed` changes the choice
def pytest_collection_modifyitems(config, items):
    matrices = defaultdict(set)
    for item in items:
        if item.get_closest_marker("long") and not item.get_closest_marker("pinned"):
            matrices[item.nodeid.partition("[")[0]].add(item.nodeid)
    rotation = config.getoption("rotation")
    resting = {each for cases in matrices.values() for each in cases - chosen_cases(cases, rotation)}
    config.hook.pytest_deselected(items=[each for each in items if each.nodeid in resting])
    items[:] = [each for each in items if each.nodeid not in resting]
