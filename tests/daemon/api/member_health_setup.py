"""What `test_member_health.py` shares with other tests."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from dep2p.config.loader import load_config
from dep2p.daemon.api.context import open_control
from dep2p.daemon.api.monitor import own_health, service
from dep2p.daemon.controlled_node import watch_health


@pytest.fixture(autouse=True)
def disks(monkeypatch):
    """The free bytes of each data directory."""
    free = {}

    async def free_bytes(path):
        return free.get(path.name, 10**12)

    monkeypatch.setattr(service, "thread_time", lambda: 0.0)
    monkeypatch.setattr(service, "free_bytes", free_bytes)
    monkeypatch.setattr(own_health, "time", SimpleNamespace(time=trio.current_time))
    return free


@asynccontextmanager
async def reporting(node, name, **settings):
    flags = {"node.data_dir": f"/unused/{name}", **{f"node.{key}": value for key, value in settings.items()}}
    async with open_control(node, load_config(flags=flags)) as control:
        control.nursery.start_soon(watch_health, control)
        yield control
