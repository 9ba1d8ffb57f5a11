"""The costs of a hub's long history."""

import re

import pytest

from bench.hub.costs import show_costs


@pytest.mark.long
@pytest.mark.real
async def test_each_step_gets_its_cpu_time(tmp_path, capsys):
    await show_costs(tmp_path, 20_000)
    size, *steps = capsys.readouterr().out.splitlines()
    assert size.startswith("20,000 readings in ")
    assert len(steps) == 5 and all(re.search(r": \d+\.\d\d s", each) for each in steps)
