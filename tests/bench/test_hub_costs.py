"""The costs of a hub's long history."""

import re

import pytest

from bench.hub.costs import main, show_costs


@pytest.mark.long
@pytest.mark.real
async def test_each_step_gets_its_cpu_time(tmp_path, capsys):
    await show_costs(tmp_path, 20_000)
    size, *steps = capsys.readouterr().out.splitlines()
    assert size.startswith("20,000 readings in ")
    assert len(steps) == 5 and all(re.search(r": \d+\.\d\d s", each) for each in steps)


@pytest.mark.parametrize(("word", "cause"), [("many", "invalid int value"), ("0", "at least 20000 readings")])
def test_a_wrong_number_of_readings_is_a_usage_error(word, cause, capsys):
    with pytest.raises(SystemExit) as ended:
        main([word])
    assert ended.value.code == 2 and cause in capsys.readouterr().err
