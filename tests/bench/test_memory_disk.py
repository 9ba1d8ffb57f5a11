"""Simulations keep their files in memory only where there is room."""

from types import SimpleNamespace

import pytest

from bench.harness.virtual_time import run_in_folder
from dep2p.testing.virtual_time import VirtualClocks


@pytest.mark.parametrize(("free_bytes", "is_used"), [(64 << 20, False), (4 << 30, True)])
def test_a_simulation_uses_the_memory_disk_only_if_that_has_room(tmp_path, monkeypatch, free_bytes, is_used):
    async def parent_of(folder):
        return folder.parent

    monkeypatch.setattr("bench.harness.memory_disk._MEMORY_DISK", str(tmp_path))
    monkeypatch.setattr("shutil.disk_usage", lambda _path: SimpleNamespace(free=free_bytes))
    assert (run_in_folder(parent_of, 0, VirtualClocks()) == tmp_path) == is_used
