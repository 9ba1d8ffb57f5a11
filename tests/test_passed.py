"""`.ci/run` and a resumed `make test-long` repeat no test that has passed, and leave out no other."""

import pytest

from tests.pytest_runs import run_pytest, write_tests

pytestmark = pytest.mark.real

OVERLAPPING = """
def test_first():
    pass

def test_program():
    if not pathlib.Path("program").exists():
        pytest.skip("the program is missing")

def test_slow():
    pass
"""
STOPPED = """
@pytest.fixture
def leak():
    yield
    assert pathlib.Path("fixed").exists()

def test_first():
    pass

def test_unfixed():
    pytest.xfail("a known limit")

def test_failing():
    assert pathlib.Path("fixed").exists()

def test_leaking(leak):
    pass

def test_killed():
    if not pathlib.Path("fixed").exists():
        os.kill(os.getpid(), 9)
"""


def run(folder, *words):
    (folder / "passed").touch()
    done, names = run_pytest(folder, "-p", "tests.passed", "--passed=passed", *words)
    return done.returncode, sorted(names)


@pytest.mark.parametrize("workers", ["0", "2"])
def test_the_second_command_runs_what_the_first_has_left_out_or_skipped(tmp_path, workers):
    write_tests(tmp_path, OVERLAPPING)
    assert run(tmp_path, "-n", workers, "-k", "not slow") == (0, ["first", "program"])
    (tmp_path / "program").touch()
    assert run(tmp_path, "-n", workers) == (0, ["program", "slow"])
    assert run(tmp_path, "-n", workers) == (0, [])


def test_a_killed_run_resumes_with_what_has_not_passed(tmp_path):
    write_tests(tmp_path, STOPPED)
    assert run(tmp_path)[0] == -9
    (tmp_path / "fixed").touch()
    assert run(tmp_path) == (0, ["failing", "killed", "leaking"])


def test_a_first_run_without_tests_fails(tmp_path):
    assert run(tmp_path) == (pytest.ExitCode.NO_TESTS_COLLECTED, [])
