"""No text costs a regular expression more than its length. While one backtracks, the daemon serves nobody."""

import re
from pathlib import Path

import pytest

from dep2p.base.integrations import pydantic_schemas
from dep2p.base.topic_patterns import matcher
from dep2p.daemon.api.app import all_routes
from dep2p.daemon.dashboard import gate
from dep2p.spark_analytics.metrics.selection import pattern_regex
from tests.regex_costs import costly_input, regexes_in

ROOT = Path(__file__).resolve().parents[1]
SHORT_INPUT = {
    "dep2p/base/text/quantities.py": "a longer text is refused first",
    "dep2p/node/queues/broker/operations/timetable.py": "a cron expression has at most 256 characters",
    "dep2p/traces/files.py": "a file's name",
    "dep2p/config/environment.py": "the name of one of this process's own environment variables",
    "dep2p/base/system/windows.py": "the access list of the user's own folder, as Windows writes it",
    "dep2p/spark/landing/job.py": "a traceback of our own code",
    "dep2p/storage/mysql/schema.py": "our own statements",
    "spark_analytics/runtime/errors.py": "an error of the user's own Spark",
    "cli/commands/send.py": "the own daemon's error about the addresses that it has dialed",
    "spark_analytics/compare.py": "the name of a figure in our own report",
    "spark_analytics/metrics/topics.py": "a topic, whose length is limited",
}
"""The files with an expression that is not linear, each with what it meets. Add none that meets long outside text."""
BUILT_AT_RUN_TIME = {
    "dep2p/base/topic_patterns.py": lambda: [matcher("a.*.*.b.>").__self__],
    "spark_analytics/metrics/topics.py": lambda: [re.compile(pattern_regex("a.*.*.b.>"))],
    "dep2p/daemon/api/routing.py": lambda: [
        each._pattern for each in all_routes() if each.path.count("{") > 1 or each._path_names
    ],
    "dep2p/daemon/dashboard/gate.py": lambda: [gate._OPERATOR],
    "dep2p/base/files/formats.py": lambda: [],  # a fixed prefix, and up to nine digits
    "dep2p/calls/files/folders/exclusions.py": lambda: [],  # the user's own patterns, on the paths of the user's folder
    "cli/framework/plain_values.py": lambda: [],  # up to 15 digits
}


@pytest.mark.parametrize("folder", ["dep2p", "protocols", "gossipsub", "cli", "spark_analytics"])
def test_each_regular_expression_of_the_source_takes_linear_time(folder):
    found = []
    for path in (ROOT / folder).rglob("*.py"):
        name = path.relative_to(ROOT).as_posix()
        for line, regexes, methods in regexes_in(path.read_text()):
            assert regexes or name in BUILT_AT_RUN_TIME, f"{name}:{line}: give an example in BUILT_AT_RUN_TIME"
            if not regexes:
                regexes, methods = BUILT_AT_RUN_TIME[name](), {"fullmatch"}
            for regex in () if name in SHORT_INPUT else regexes:
                if text := costly_input(regex, methods):
                    found.append(f"{name}:{line}: {regex.pattern!r} on {text}")
    assert found == []


def test_the_search_of_a_body_for_base64_takes_linear_time():
    pattern = b'"data":' + pydantic_schemas._FIRST_ITEM + pydantic_schemas._LIKE_BASE64
    assert costly_input(re.compile(pattern), {"search"}) is None


@pytest.mark.parametrize(
    ("code", "is_costly"),
    [
        ('After = Meta(pattern="^([0-9]{1,18}:[0-9]{1,18},?)*$")', True),
        ('_END = r"\\s*$"\ndef strip(text): return re.sub(_END, "", text)', True),
        ('_AT = re.compile("(.*?)(?: at `(.*)`)?")\n_AT.fullmatch(text)', True),
        ('_WORD = re.compile(r"(?:ab)+:")\n_WORD.search(text)', True),
        ('_WORD = re.compile(r"(?:ab)+:")\n_WORD.match(text)', False),
    ],
)
def test_the_check_finds_each_way_to_backtrack(code, is_costly):
    ((_line, (regex,), methods),) = regexes_in(code)
    assert bool(costly_input(regex, methods)) == is_costly
