from contextlib import asynccontextmanager

import pytest

from tests.calls.files.world import opened_world


@pytest.fixture(params=["node", "client"])
def opened(request, tmp_path):
    """Opens a world of nodes, or of clients."""
    return lambda **options: opened_world(tmp_path, request.param, **options)


@pytest.fixture
def nodes(tmp_path):
    """Opens a world of nodes on a fast network, for what does not depend on the way to the node."""

    @asynccontextmanager
    async def opened(**options):
        async with opened_world(tmp_path, "node", **options) as world:
            world.network.bytes_per_s = 50_000_000
            yield world

    return opened
