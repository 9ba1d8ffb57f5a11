import pytest
import trio

from dep2p.protocols.realm import own_record
from dep2p.protocols.realm.member_record import SKEW_MS


@pytest.fixture
def life_s(monkeypatch):
    """Let records live two minutes instead of a day, which takes seconds to simulate. Gives how long they count."""
    monkeypatch.setattr(own_record, "LIFE_MS", 120_000)
    return (120_000 + SKEW_MS) / 1000


@pytest.fixture
def disk_takes_virtual_time(monkeypatch):
    """Each write takes 50 ms of virtual time, so other tasks run during it."""

    async def run_sync(function, *arguments, **_options):
        await trio.sleep(0.05)
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
