"""Runs a test's coroutine under each event loop that an embedded node supports."""

import anyio
import pytest
import trio

from dep2p.embedded import guest
from dep2p.embedded.node_task import NodeTask


@pytest.fixture(params=["asyncio", "asyncio-plain-guest", "trio"])
def run(request, monkeypatch):
    if request.param == "asyncio-plain-guest":
        monkeypatch.setattr(guest._Scheduler, "of", lambda _tick: None)
    if request.param == "asyncio-link":  # by default, its requests and answers pass no link
        monkeypatch.setattr(NodeTask, "direct_calls", lambda _node, _guest: None)

    def run(main):
        async def bounded():
            with anyio.fail_after(60):
                await main()

        anyio.run(bounded, backend=request.param.partition("-")[0])
        assert not trio.lowlevel.in_trio_run()

    return run
