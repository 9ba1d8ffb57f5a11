"""Which fast tests `make test` leaves to `make test-all`."""

from tests.slow import ROOT, core_files, is_slow, listed, slow_functions


def test_the_dearest_functions_are_listed_but_never_the_core_or_a_whole_folder():
    durations_s = {
        "tests/a/test_a.py::test_cheap[1]": 1,
        "tests/a/test_a.py::test_cheap[2]": 1,
        "tests/a/test_a.py::test_dear[x/y]": 55,
        "tests/a/test_core.py::test_dear": 60,
        "tests/b/test_b.py::test_cheapest_of_its_folder": 70,
        "tests/b/test_b.py::test_dear": 80,
    }
    found = slow_functions(durations_s, {"tests/a/test_core.py"})
    assert found == ["tests/a/test_a.py::test_dear", "tests/b/test_b.py::test_dear"]


def test_each_case_of_a_listed_function_is_slow_and_a_new_function_is_not():
    function = min(listed())
    assert is_slow(function) and is_slow(f"{function}[case]")
    assert not is_slow(f"{function}_and_more")


def test_the_list_names_no_test_of_the_core():
    core = core_files()
    assert len(core) >= 8 and all((ROOT / each).exists() for each in core)
    assert not {each for each in listed() if each.partition("::")[0] in core}, "run `make slow-list`"
