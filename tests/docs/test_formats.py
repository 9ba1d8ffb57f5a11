"""The manual's table of stored formats agrees with the one in the code."""

from pathlib import Path

from dep2p.base.files.formats import FORMATS, TRACES
from dep2p.traces.schema import SCHEMA_VERSION

PAGE = Path(__file__).parents[2] / "docs/spec/formats.md"


def rows():
    for each in FORMATS:
        history = ", ".join(f"{version} in {release}" for release, version in each.written_by.items())
        yield f"| {each.name} | {history} | {each.oldest_reader} |"


def test_the_page_lists_each_format_with_its_versions():
    table = PAGE.read_text().partition("Oldest reader |\n|---|---|---|\n")[2].partition("\n\n")[0]
    assert table.splitlines() == list(rows())


def test_traces_have_the_version_of_the_table():
    assert TRACES.version == SCHEMA_VERSION
