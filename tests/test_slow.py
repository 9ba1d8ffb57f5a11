"""Which fast tests `make test` leaves to `make test-all`."""

from tests.slow import ROOT, core_files, is_slow, listed, pytest_ignore_collect, slow_names


def test_the_core_and_each_folder_stay_whatever_they_cost():
    durations_s = {
        "tests/a/test_a.py::test_cheapest[1]": 1,
        "tests/a/test_a.py::test_cheapest[2]": 1,
        "tests/a/test_a.py::test_dear[x/y]": 55,
        "tests/a/test_core.py::test_dear": 60,
        "tests/b/test_b.py::test_cheapest_of_its_folder": 70,
        "tests/b/test_c.py::test_dear": 80,
    }
    files = {each.partition("::")[0] for each in durations_s} | {"tests/a/test_only_real.py"}
    found = slow_names(durations_s, files, {"tests/a/test_core.py"}, budget_s=1)
    assert found == ["tests/a/test_a.py::test_dear", "tests/a/test_only_real.py", "tests/b/test_c.py"]


def test_a_larger_suite_gets_no_more_time():
    def kept_of(count):
        durations_s = {f"tests/test_{each}.py::test_{case}": 0.05 for each in range(count) for case in range(17)}
        files = {each.partition("::")[0] for each in durations_s}
        return count - len(slow_names(durations_s, files, set(), budget_s=10.5))

    assert (kept_of(5), kept_of(20), kept_of(40)) == (5, 10, 10)


def test_each_case_of_a_listed_function_is_slow_and_a_new_function_is_not():
    function = min(each for each in listed() if "::" in each)
    assert is_slow(function) and is_slow(f"{function}[case]")
    assert not is_slow(f"{function}_and_more")


def test_a_listed_file_is_not_imported_and_a_new_file_is():
    file = min(each for each in listed() if "::" not in each)
    assert pytest_ignore_collect(ROOT / file)
    assert pytest_ignore_collect(ROOT / "tests/test_new.py") is None


def test_the_list_names_no_test_of_the_core():
    core = core_files()
    assert len(core) >= 8 and all((ROOT / each).exists() for each in core)
    assert not {each for each in listed() if each.partition("::")[0] in core}, "run `make slow-list`"
