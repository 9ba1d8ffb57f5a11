"""`make search` ends with its time, and says how to repeat and pin each breach."""

import re
import subprocess
from unittest.mock import Mock

import pytest

from tests.pytest_runs import run_pytest, write_tests
from tests.search.__main__ import main

BREACHES = """
@pytest.mark.parametrize("case", ["a b"])
def test_seeded(case):
    assert os.environ["DEP2P_TEST_SEED"] != "17"

def test_with_a_plan(record_property):
    record_property("pin", "save the plan")
    assert False
"""
USING_UP_THE_TIME = """
import time

def test_first():
    time.monotonic = lambda real=time.monotonic: real() + 1000

def test_second():
    pass
"""


def search(folder, *words, seed=17):
    return run_pytest(folder, "-p", "tests.search.deadline", "--search-seconds=999", *words, DEP2P_TEST_SEED=str(seed))


@pytest.mark.real
def test_each_breach_comes_with_its_command_and_the_way_to_pin_it(tmp_path):
    write_tests(tmp_path, BREACHES)
    done, _ = search(tmp_path, "-n", "1")
    assert done.returncode == 1
    assert "repeat: DEP2P_TEST_SEED=17 .venv/bin/python -m pytest 'test_some.py::test_seeded[a b]'" in done.stdout
    assert re.search(r"BREACH \S+test_with_a_plan\n  repeat: .*\n  pin: save the plan", done.stdout)


@pytest.mark.real
@pytest.mark.parametrize("workers", ["0", "1"])
def test_no_test_starts_after_the_time(tmp_path, workers):
    write_tests(tmp_path, USING_UP_THE_TIME)
    done, names = search(tmp_path, "-n", workers)
    assert (done.returncode, names) == (0, ["first"])


@pytest.mark.real
def test_another_seed_begins_with_other_files(tmp_path):
    for name in "abcdef":
        write_tests(tmp_path, f"def test_{name}(): pass", f"test_{name}.py")
    first, second = (search(tmp_path, seed=seed)[1] for seed in (1, 2))
    assert first != second and sorted(first) == sorted(second) == [*"abcdef"]


def test_a_breach_fails_the_search_and_the_later_parts_get_the_time_that_is_left(monkeypatch, capsys):
    monkeypatch.setattr("tests.search.__main__.time", Mock(monotonic=lambda: 0, time=lambda: 17))
    monkeypatch.setattr(subprocess, "run", Mock(side_effect=[Mock(returncode=1), Mock(returncode=0)]))
    assert main(["seeds", "fuzz", "--minutes", "4"]) == 1
    assert capsys.readouterr().out.splitlines() == [
        "search: seed 17",
        "search: seeds, for 180 s",
        "search: fuzz, for 240 s",
        "search: seed 17 has found a breach in: seeds",
    ]
