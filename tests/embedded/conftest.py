"""Runs a test's coroutine under each event loop that an embedded node supports."""

import anyio
import pytest
import trio

from dep2p.embedded import guest


@pytest.fixture(params=["asyncio", "asyncio-plain-guest", "trio"])
def run(request, monkeypatch):
    if request.param == "asyncio-plain-guest":
        monkeypatch.setattr(guest._Scheduler, "of", lambda _tick: None)

    def run(main):
        async def bounded():
            with anyio.fail_after(60):
                await main()

        anyio.run(bounded, backend=request.param.partition("-")[0])
        assert not trio.lowlevel.in_trio_run()

    return run
