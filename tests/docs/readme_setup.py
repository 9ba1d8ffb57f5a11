"""The README's text and commands."""

import re
from pathlib import Path

README = (Path(__file__).resolve().parents[2] / "README.md").read_text()


def commands_in(text: str) -> list[str]:
    return re.findall(r"(?:^|&& |& )(dep2p .*?)(?= +[&#])", text, re.MULTILINE)
