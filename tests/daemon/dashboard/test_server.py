"""When the dashboard listens, and where."""

import socket
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import trio

from dep2p.config.loader import load_config
from dep2p.daemon.asgi import HttpResponse
from dep2p.daemon.bounds import ControlBounds
from dep2p.daemon.dashboard.logins import DashboardLogins
from dep2p.daemon.dashboard.server import DashboardServer
from dep2p.daemon.http.server import HttpServer
from dep2p.daemon.problems import Problem

pytestmark = pytest.mark.real


@asynccontextmanager
async def dashboard(folder: Path, listen: str = "auto") -> AsyncGenerator[tuple[DashboardServer, trio.Nursery]]:
    config = load_config(flags={"node.data_dir": str(folder), "dashboard.listen": listen, "control.socket": "/unused"})
    async with trio.open_nursery() as nursery:
        yield (
            DashboardServer(
                config, "ann", HttpResponse(b"", "text/plain"), HttpServer(ControlBounds()), nursery, Counter()
            ),
            nursery,
        )
        nursery.cancel_scope.cancel()


async def test_nothing_listens_until_a_link_is_asked_for(tmp_path: Path) -> None:
    async with dashboard(tmp_path) as (server, nursery):
        await server.start()
        assert not nursery.child_tasks
        links = [await server.link(read_only=False) for _ in range(2)]
        assert len(nursery.child_tasks) == 1 and links[0].url != links[1].url


async def test_logins_end_when_another_program_has_taken_their_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        before = DashboardLogins(tmp_path / "dashboard.json", 3_600)
        before.port = other.getsockname()[1]
        await before.redeem(before.new_link(read_only=False))
        async with dashboard(tmp_path) as (server, _):
            await server.start()
            assert urlsplit((await server.link(read_only=False)).url).port != before.port
            assert await server.close() == 0
        async with dashboard(tmp_path, f"127.0.0.1:{before.port}") as (server, _):
            with pytest.raises(Problem, match="for the dashboard"):
                await server.start()
