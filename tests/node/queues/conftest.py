"""Fixtures of the tests of queues."""

import pytest

from dep2p.storage import wall_clock


class MachineClock:
    """Stands in for the module `time`: it follows the virtual clock, also over a restart, and can be set wrong."""

    START_S = 1_800_000_000

    def __init__(self, virtual):
        self._virtual = virtual
        self.wrong_by_s = 0

    def time(self):
        return self.START_S + self._virtual.current_time() + self.wrong_by_s


@pytest.fixture
def machine_clock(autojump_clock, monkeypatch):
    clock = MachineClock(autojump_clock)
    monkeypatch.setattr(wall_clock, "time", clock)
    monkeypatch.setattr(wall_clock, "boot_s", autojump_clock.current_time)
    return clock
