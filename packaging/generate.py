"""Writes every generated file of the checkout: the reference pages, and the types of the blocking client."""

import sys
from pathlib import Path

from generators import api_reference, commands, metrics, routes, settings, sync_stub

REFERENCE = Path(__file__).resolve().parents[1] / "docs" / "reference"


def main() -> None:
    python = REFERENCE / "python"
    texts = {python / name: text for name, text in api_reference.reference(python).items()} | {
        REFERENCE / "cli.md": commands.reference(),
        REFERENCE / "config.md": settings.reference_markdown(),
        REFERENCE / "metrics.md": metrics.reference_markdown(),
        REFERENCE / "routes.md": routes.reference_markdown(),
        sync_stub.STUB: sync_stub.stub(),
    }
    for path, text in texts.items():
        path.write_text(text, "utf-8")
    if undecided := sorted(api_reference.apparent_members() - api_reference.listed_members()):
        sys.exit(f"Left out of the reference: {', '.join(undecided)}. Decide on each in {api_reference.MEMBER_LIST}.")


if __name__ == "__main__":
    main()
