"""Each fuzz target runs for DEP2P_FUZZ_S seconds, 0.3 by default. Its name and `DEP2P_TEST_SEED` decide its rounds."""

import os
import random
import time
from collections.abc import Callable, Iterator

import pytest

from tests.seeding import seed_of

FuzzRounds = Callable[[], Iterator[random.Random]]


@pytest.fixture
def fuzz_rounds(request: pytest.FixtureRequest) -> Iterator[FuzzRounds]:
    """Random sources, one a round, until the time is over. A failure's report names the seed of its round."""
    seconds = float(os.environ.get("DEP2P_FUZZ_S", "0.3"))
    seed = seed_of(request.node.nodeid)

    def rounds() -> Iterator[random.Random]:
        nonlocal seed
        end_s, least = time.monotonic() + seconds, seed + 20  # a busy machine gets some rounds, too
        while time.monotonic() < end_s or seed < least:
            seed += 1
            yield random.Random(seed)

    yield rounds
    print(f"the last round was random.Random({seed})")
