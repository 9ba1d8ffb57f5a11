"""What `test_monitor.py` shares with other tests."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest

from dep2p import Node
from dep2p.config.loader import load_config
from dep2p.daemon.api.context import Control, open_control
from dep2p.daemon.api.monitor import service
from dep2p.testing import open_nodes


@pytest.fixture(autouse=True)
def reading_costs_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The monitor's rests follow the machine's speed, which no test may."""
    monkeypatch.setattr(service, "thread_time", lambda: 0.0)

    async def plenty(_path: object) -> int:
        return 10**12

    monkeypatch.setattr(service, "free_bytes", plenty)


@asynccontextmanager
async def watched() -> AsyncGenerator[tuple[Node, Node, Control]]:
    async with (
        open_nodes(2) as (ann, bob),
        open_control(ann, load_config(flags={"node.data_dir": "/unused"})) as control,
    ):
        ann.queues.of()  # loads their modules: the virtual clock would not wait for the monitor's thread
        yield ann, bob, control
