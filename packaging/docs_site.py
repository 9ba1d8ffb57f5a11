"""Builds the documents as a site with search, in the archive that `dep2p docs` serves: ``make docs``.

The menu is made from the folders, so that a new page needs no entry. With --strict a broken link or anchor fails.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
ARCHIVE = Path("cli/commands/docs/site.zip")
SECTIONS = {
    "Start": ("README.md", "docs/README.md", "docs/tutorial/*.md", "examples/README.md"),
    "How-to": ("docs/howto/*.md",),
    "Reference": ("docs/reference/*.md",),
    "Python": ("docs/reference/python/*.md",),
    "Design": ("docs/ARCHITECTURE.md", "docs/design/*.md", "docs/glossary.md"),
    "Specification": ("docs/spec/*.md",),
    "Project": ("C*.md", "SECURITY.md"),
}


def stage(pages: Path) -> None:
    """Copy the documents and the files that they link to. A link to a folder leads to its first page."""
    documents = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "examples/README.md"]
    for document in documents:
        text = document.read_text("utf-8")
        for link in set(re.findall(r"\]\(([\w./-]+)[)#]", text)):
            target = (document.parent / link).resolve()
            if target.is_dir() and (inside := sorted(target.glob("*.md"))):
                text = text.replace(f"]({link})", f"]({link.rstrip('/')}/{inside[0].name})")
            elif target.is_file() and target not in documents:
                shutil.copyfile(target, staged(pages, target))
        staged(pages, document).write_text(text, "utf-8")


def staged(pages: Path, source: Path) -> Path:
    """Return the place of a file among the pages, with its folder made."""
    path = pages / source.relative_to(ROOT)
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def menu() -> str:
    """Return the setting ``nav`` as TOML."""
    sections = {
        title: [path.relative_to(ROOT).as_posix() for pattern in patterns for path in sorted(ROOT.glob(pattern))]
        for title, patterns in SECTIONS.items()
    }
    return "".join(f'\n[[project.nav]]\n"{title}" = {json.dumps(paths)}\n' for title, paths in sections.items())


def build(archive: Path, *, strict: bool) -> None:
    """Write the archive; the same documents give the same bytes."""
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        stage(work / "docs")
        shutil.copy(ROOT / "dep2p/daemon/dashboard/static/logo.svg", work / "docs")
        (work / "zensical.toml").write_text((ROOT / "packaging/zensical.toml").read_text() + menu())
        subprocess.run([sys.executable, "-m", "zensical", "build", *["--strict"] * strict], cwd=work, check=True)
        with zipfile.ZipFile(archive, "w") as site:
            for path in sorted((work / "site").rglob("*")):
                if path.is_file():
                    name = path.relative_to(work / "site").as_posix()
                    site.writestr(zipfile.ZipInfo(name), path.read_bytes(), zipfile.ZIP_DEFLATED)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("archive", nargs="?", type=Path, default=ROOT / ARCHIVE)
    parser.add_argument("--strict", action="store_true")
    options = parser.parse_args()
    build(options.archive, strict=options.strict)
