"""CI never skips a test because its tool is missing."""

import pytest

from tests.conftest import pytest_runtest_setup


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail), ("", pytest.skip)])
def test_a_missing_tool_fails_its_test_in_ci_and_skips_it_elsewhere(request, monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    request.node.add_marker(pytest.mark.needs(True, reason="needs Python"))
    request.node.add_marker(pytest.mark.needs(False, reason="needs Wine"))
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match="needs Wine") as ended:
        pytest_runtest_setup(request.node)
    assert ended.type is outcome.Exception
