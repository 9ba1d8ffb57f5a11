"""Writes a manual page in roff for each command: ``python packaging/manual_pages.py DIR``."""

import gzip
import sys
from pathlib import Path

from dep2p import __version__
from dep2p.cli.framework.manual import sections, walk
from dep2p.cli.tree import root_command


def escaped(text: str) -> str:
    """Return one line that roff prints as it is; a dash or quote stays one that a shell understands."""
    return "\\&" + text.translate(str.maketrans({"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", "\n": " "}))


def write_pages(folder: Path) -> None:
    """Write ``dep2p.1.gz``, ``dep2p-queue-put.1.gz`` and so on."""
    folder.mkdir(parents=True, exist_ok=True)
    for path, command in walk(root_command()):
        name = "-".join(["dep2p", *path])
        (_, (title,)), *rest = sections(list(path), command)
        lines = [
            f'.TH {name.upper()} 1 "" "dep2p {__version__}"',
            ".nh",
            ".ad l",
            ".SH NAME",
            f"{name} \\- {escaped(title.partition(' - ')[2])}",
        ]
        for heading, paragraphs in rest:
            lines.append(f".SH {heading}")
            for paragraph in paragraphs:
                if paragraph.startswith("  "):
                    term, _, text = paragraph.strip().partition("\n" if "\n" in paragraph else " ")
                    lines += [".TP", f"\\fB{escaped(term)}\\fR", escaped(text.strip())]
                else:
                    lines += [".PP", escaped(paragraph)]
        (folder / f"{name}.1.gz").write_bytes(gzip.compress("\n".join([*lines, ""]).encode(), mtime=0))


if __name__ == "__main__":
    write_pages(Path(sys.argv[1]))
