"""What programs do out of habit, tried on every opening in virtual time."""

import logging

import pytest
import trio

from dep2p.base.mistake_warnings import warn_once
from dep2p.testing import run_seeded
from tests.kinds.openings.virtual_world import virtual_world
from tests.seeding import seed_of


@pytest.fixture(params=["node", "embedded", pytest.param("blocking", marks=pytest.mark.threads)])
def opening(request):
    return request.param


@pytest.fixture
def play(opening, request):
    """Run an async function that takes a `VirtualWorld`."""

    async def run(scenario):
        async with virtual_world(opening) as world:
            with trio.fail_after(1_000):
                return await scenario(world)

    return lambda scenario: run_seeded(lambda: run(scenario), seed=seed_of(request.node.name))


@pytest.fixture
def warned(caplog):
    """Return the warnings of this test that contain some words."""
    warn_once.cache_clear()
    return lambda words: [text for _, level, text in caplog.record_tuples if level == logging.WARNING and words in text]
