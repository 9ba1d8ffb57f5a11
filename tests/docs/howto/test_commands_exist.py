"""A test runs the commands of each how-to, and those in its sentences exist with their options."""

import functools
import re

import pytest

from dep2p.cli.tree import root_command
from tests.docs.howto.pages import HOWTO, commands_of

PAGES = sorted(path.stem for path in HOWTO.glob("*.md"))
TESTS = HOWTO.parents[1] / "tests"
RUN_OTHERWISE = {
    "blocking-programs": "docs/howto/test_django.py",
    "equal-peers": "examples/test_real_notes.py",
    "many-sites": "docs/howto/test_many_sites.py",
    "mqtt": "docs/howto/test_mqtt.py",
    "spark": "spark/test_connector.py",
}
tree = functools.cache(root_command)


def test_each_page_with_commands_has_a_reader() -> None:
    tests = "".join(
        (TESTS / name).read_text() for name in ("docs/howto/test_walks.py", "spark_analytics/test_howtos.py")
    )
    read = {*re.findall(r'HowtoReader\(\s*"([\w-]+)"', tests), *RUN_OTHERWISE}
    assert {page for page in PAGES if commands_of(page)} == read


@pytest.mark.parametrize("page", PAGES)
def test_the_commands_and_options_that_a_page_names_exist(page: str) -> None:
    for line in [*commands_of(page), *re.findall(r"`dep2p ([^`]+)`", (HOWTO / f"{page}.md").read_text())]:
        command = tree()
        for word in re.sub(r"^--(socket|context|data-dir) \S+", "", line).split():
            if not (hasattr(command, "commands") and re.fullmatch("[a-z][a-z-]*", word)):
                break
            command = command.get_command(None, word)
            assert command is not None, line
        options = {name for each in (*tree().params, *command.params) for name in (*each.opts, *each.secondary_opts)}
        assert set(re.findall(r"(?<!\S)--[a-z-]+", re.sub("'.*?'", "", line))) <= {*options, "--help"}, line
