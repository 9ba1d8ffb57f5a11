"""A package named dep2p on an index is unrelated, so no text may tell pip to fetch one."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
BY_NAME = re.compile(r"""((pipx?|uv tool) install|(uv|poetry) add) ['"]?dep2p\b(?!(-client)?(\[[\w,]+\])? @ )""")


def test_no_error_help_or_page_installs_dep2p_by_its_name():
    folders = ("dep2p", "cli", "spark_analytics", "examples", "docs")
    files = [each for folder in folders for ending in ("py", "md") for each in (ROOT / folder).rglob(f"*.{ending}")]
    assert files and not [each for each in (*files, ROOT / "README.md") if BY_NAME.search(each.read_text("utf-8"))]
