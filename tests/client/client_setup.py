"""What `test_client.py` shares with other tests."""

from collections.abc import Awaitable, Callable, Iterator

import anyio
import pytest

from dep2p.client import Client
from tests.daemon.api.harness import Served, serving

Run = Callable[[Callable[[Client], Awaitable[None]]], None]


@pytest.fixture
def served() -> Iterator[Served]:
    with serving() as started:
        yield started


@pytest.fixture(params=["asyncio", "trio"])
def run(request: pytest.FixtureRequest, served: Served) -> Run:
    """Runs a test's body with a client, in an event loop of each kind."""

    def runner(body: Callable[[Client], Awaitable[None]]) -> None:
        async def main() -> None:
            with anyio.fail_after(20):
                async with Client.open(served.socket) as client:
                    await body(client)

        anyio.run(main, backend=request.param)

    return runner


async def in_api(served: Served, function: Callable[..., object], *args: object) -> None:
    """Call something in the API's thread without blocking this loop."""
    await anyio.to_thread.run_sync(lambda: served.do(function, *args))
