"""What `test_guides.py` shares with other tests."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HOWTO = ROOT / "docs/howto"
GUIDES = ("services", "embedding", "testing-an-app", "blocking-programs", "typed-payloads")
WITH_FRAGMENTS = ("README", "services", "embedding")
"""Their other blocks run in test_readme.py and howto/test_fragments.py."""


def is_program(page: str, block: str) -> bool:
    """A block that begins with the name of a file is part of the project that howto/test_django.py runs."""
    return ".run(main" in block if page in WITH_FRAGMENTS else not block.startswith("# shop/")


PROGRAMS = {
    f"{page.stem}-{number}": block
    for page in (ROOT / "README.md", *(HOWTO / f"{name}.md" for name in GUIDES))
    for number, block in enumerate(re.findall(r"```python\n(.*?)```", page.read_text("utf-8"), re.DOTALL), 1)
    if is_program(page.stem, block)
}
