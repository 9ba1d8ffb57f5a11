import pytest

from tests.calls.files.world import opened_world


@pytest.fixture(params=["node", "client"])
def opened(request, tmp_path):
    """Opens a world of nodes, or of clients."""
    return lambda **options: opened_world(tmp_path, request.param, **options)
