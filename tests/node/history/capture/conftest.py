import pytest

from dep2p.node.history.capture.index.log_copy import LogCopy


@pytest.fixture(autouse=True)
def _copies_keep_their_invariants(monkeypatch):
    tick = LogCopy.tick

    async def checked_tick(copy):
        copy.check_invariants()
        await tick(copy)

    monkeypatch.setattr(LogCopy, "tick", checked_tick)
