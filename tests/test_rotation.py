"""Which long cases `make test-long` runs."""

from collections import Counter

import pytest

from tests.pytest_runs import run_pytest, write_tests
from tests.rotation import chosen_cases

TESTS = """
@pytest.mark.long
@pytest.mark.parametrize("case", range(20))
def test_matrix(case):
    pass

@pytest.mark.long
@pytest.mark.pinned
@pytest.mark.parametrize("case", range(5))
def test_plan(case):
    pass

@pytest.mark.long
def test_soak():
    pass

def test_fast():
    pass
"""


def test_following_seeds_give_each_case_its_turn():
    cases = {f"test_matrix[{each}]" for each in range(20)}
    turns = [chosen_cases(cases, rotation) for rotation in range(100, 107)]
    assert {len(each) for each in turns} == {3} and set().union(*turns) == cases


@pytest.mark.real
def test_the_gate_has_three_cases_of_a_matrix_and_all_pinned_ones_and_a_resumed_run_draws_no_others(tmp_path):
    write_tests(tmp_path, TESTS)
    (tmp_path / "passed").touch()
    words = ["-p", "tests.passed", "--passed=passed", "-p", "tests.rotation", "--rotation=7", "-m", "long"]
    _, names = run_pytest(tmp_path, *words)
    assert Counter(each.partition("[")[0] for each in names) == {"matrix": 3, "plan": 5, "soak": 1}
    done, names = run_pytest(tmp_path, *words)
    assert (done.returncode, names) == (0, [])
