"""Builds the documents as a site with search, in the archive that `dep2p docs` serves: ``make docs``.

The menu follows docs/README.md and docs/internals.md. Mermaid diagrams become SVG files here, so the site needs no
script to draw them and loads nothing from another host. With --strict a broken link or anchor fails.
"""

import argparse
import itertools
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
INDEX = ROOT / "docs/README.md"
INTERNALS = ROOT / "docs/internals.md"
LINK = re.compile(r"\[([^]]+)\]\(([\w./-]+\.md)\)")
DIAGRAM = re.compile(r"^```mermaid\n(.*?)^```$", re.MULTILINE | re.DOTALL)

Menu = list["str | dict[str, str | Menu]"]
"""Entries as zensical reads them: a page under its own title, or a title with its page or its entries."""


def documents() -> list[Path]:
    """Return the Markdown files that become pages."""
    readmes = [ROOT / folder / "README.md" for folder in ("examples", "tests", "bench")]
    return [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *readmes]


def stage(pages: Path) -> None:
    """Copy the documents and the files that they link to. A link to a folder leads to its first page."""
    sources = documents()
    for document in sources:
        text = document.read_text("utf-8")
        for link in set(re.findall(r"\]\(([\w./-]+)[)#]", text)):
            target = (document.parent / link).resolve()
            if target.is_dir() and (inside := sorted(target.glob("*.md"))):
                text = text.replace(f"]({link})", f"]({link.rstrip('/')}/{inside[0].name})")
            elif target.is_file() and target not in sources:
                shutil.copyfile(target, staged(pages, target))
        page = staged(pages, document)
        page.write_text(with_diagrams_drawn(with_plain_bars(with_titles(text, document)), page), "utf-8")


def with_titles(text: str, document: Path) -> str:
    """Return the text with the title of each page that a link names by its file, since a site shows no files."""

    def titled(link: re.Match[str]) -> str:
        page = document.parent / link[1]
        title = re.search(r"^# (.*)", page.read_text("utf-8"), re.MULTILINE) if page.is_file() else None
        return f"[{title[1]}]({link[1]})" if title else link[0]

    return re.sub(r"\[[a-z\d/-]+\.md\]\(([\w./-]+\.md)\)", titled, text)


def with_plain_bars(text: str) -> str:
    """Unescape each ``|`` in the code of a table. GitHub needs the backslash there, and zensical would show it."""
    return "".join(
        re.sub(r"`[^`]+`", lambda code: code[0].replace("\\|", "|"), line) if line.startswith("|") else line
        for line in text.splitlines(keepends=True)
    )


def with_diagrams_drawn(text: str, page: Path) -> str:
    """Write each Mermaid diagram as an SVG file beside the page, and return the text with images in their place."""
    from merm import render_diagram  # pip imports this module before it installs the tools of the build

    numbers = itertools.count(1)

    def draw(diagram: re.Match[str]) -> str:
        image = page.with_name(f"{page.stem}-{next(numbers)}.svg")
        image.write_text(render_diagram(diagram[1]), "utf-8")
        return f"[![Diagram]({image.name})]({image.name})"

    return DIAGRAM.sub(draw, text)


def staged(pages: Path, source: Path) -> Path:
    """Return the place of a file among the pages, with its folder made."""
    path = pages / source.relative_to(ROOT)
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def menu() -> Menu:
    """Return a tab for each heading of the index, with the pages that it links, also through the index of internals."""
    tabs: Menu = [{"Home": [{"dep2p": "README.md"}, {"All pages": name_of(INDEX)}]}]
    for title, text in re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", INDEX.read_text("utf-8"), re.MULTILINE | re.DOTALL):
        listed = text + INTERNALS.read_text("utf-8") if f"({INTERNALS.name})" in text else text
        tabs.append({title: [entry for line in re.split(r"\n(?! )", listed) for entry in entries_of(line)]})
    return tabs


def entries_of(line: str) -> Menu:
    """Return the entries for a line of the index.

    A table row gives its page the title in its first cell. A list item that begins with ``Label:`` is a section.
    """
    links = [(title, (INDEX.parent / link).resolve()) for title, link in LINK.findall(line)]
    if line.startswith("|"):
        return [{title: name_of(page)} for title, page in links[:1]]
    entries: Menu = [{title: folder_of(page)} if page.name == "README.md" else name_of(page) for title, page in links]
    label = re.match(r"- ([\w ]+): ", line)
    return [{label[1]: entries}] if label else entries


def folder_of(index: Path) -> Menu:
    """Return the index of a folder, and then the folder's pages in the order in which that index links them."""
    linked = [index.parent / link for _, link in LINK.findall(index.read_text("utf-8")) if "/" not in link]
    return [name_of(page) for page in reversed(dict.fromkeys(reversed([index, *linked])))]


def name_of(page: Path) -> str:
    """Return the path by which the menu names a page."""
    return page.relative_to(ROOT).as_posix()


def as_toml(entry: "str | Menu | dict[str, str | Menu]") -> str:
    """Return a menu, or a part of one, as an inline value of TOML."""
    if isinstance(entry, dict):
        return "{" + ", ".join(f"{json.dumps(title)} = {as_toml(value)}" for title, value in entry.items()) + "}"
    return json.dumps(entry) if isinstance(entry, str) else f"[{', '.join(map(as_toml, entry))}]"


def build(archive: Path, *, strict: bool) -> None:
    """Write the archive; the same documents give the same bytes."""
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        stage(work / "docs")
        shutil.copy(ROOT / "dep2p/daemon/dashboard/static/logo.svg", work / "docs")
        shutil.copy(ROOT / "packaging/site.css", work / "docs")
        settings = (ROOT / "packaging/zensical.toml").read_text()
        (work / "zensical.toml").write_text(settings.replace("[project]\n", f"[project]\nnav = {as_toml(menu())}\n"))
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
