"""What `test_failover.py` shares with other tests."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p.testing import open_nodes
from tests.daemon.mqtt.logins_setup import password_line
from tests.daemon.mqtt.world import Site


@asynccontextmanager
async def open_pair(network=None, tokens=None, *, is_mutual=True):
    async with open_nodes(2, network=network) as nodes:
        both = tuple(each.peer_id for each in nodes)
        async with (
            Site(nodes[0], tokens, failover_sites=both * is_mutual).running() as one,
            Site(nodes[1], tokens, failover_sites=both).running() as other,
        ):
            await trio.sleep(5)
            yield one, other


@pytest.fixture
def users(tmp_path):
    (tmp_path / "passwords").write_text(password_line("ha") + password_line("plug"))
    return {"password_file": str(tmp_path / "passwords"), "allow_anonymous": True}
