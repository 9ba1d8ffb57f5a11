"""Reads the documents and the source files of this checkout."""

import ast
import functools
import html
import importlib
import os
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


def public_modules():
    """The modules whose exports are public, from the one statement of that rule."""
    page = (ROOT / "docs/howto/upgrade.md").read_text("utf-8")
    return re.findall(r"`(dep2p[\w.]*)`", page.partition("\n## What is public\n")[2].partition("\n## ")[0])


def without_links(page):
    """A page of the Python reference with its linked signatures and types as plain code."""
    page = re.sub(r"</?a\b[^>]*>", "", page)
    page = re.sub(r"(?s)<pre><code>(.*?)</code></pre>", lambda block: f"```\n{html.unescape(block[1])}\n```", page)
    return re.sub(r"<code>(.*?)</code>", lambda span: f"`{html.unescape(span[1])}`", page)


def text_of(path):
    text = path.read_text("utf-8")
    return without_links(text) if path.parent == ROOT / "docs/reference/python" else text


@functools.cache
def documents():
    """The text that users are told to read."""
    files = [ROOT / "README.md", *ROOT.glob("examples/*.py")]
    for folder in ("howto", "tutorial", "reference"):
        files += [p for p in (ROOT / "docs" / folder).rglob("*") if p.suffix in (".md", ".py", ".ipynb")]
    left_out = ("benchmarks.md", "upgrade.md", "earlier-upgrades.md", "deprecated.md")
    return "\n".join(text_of(p) for p in sorted(files) if p.name not in left_out)


@functools.cache
def words_in_code():
    """The identifiers in the documents' code blocks and code spans."""
    text = documents()
    blocks = re.findall(r"^```.*?^```", text, re.S | re.M)
    spans = re.findall(r"`[^`\n]+`", re.sub(r"^```.*?^```", "", text, flags=re.S | re.M))
    return frozenset(re.findall(r"\w+", " ".join(blocks + spans)))


@functools.cache
def named_members():
    """The identifiers that the documents use as members: behind a dot, as a call, or alone in a code span."""
    return frozenset(re.findall(r"(?:\.|`|def )(\w+)", documents()))


@functools.cache
def reference_sections():
    """The identifiers under each name's heading in the Python reference; empty when the release has none."""
    text = "\n".join(text_of(p) for p in sorted(ROOT.glob("docs/reference/python/*.md")))
    sections = re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", text, re.S | re.M)
    return {name: frozenset(re.findall(r"(?:\.|`|def |^ +)(\w+)", body, re.M)) for name, body in sections}


@functools.cache
def sources():
    """The source of each module of the package, by its name."""
    top = Path(importlib.import_module("dep2p").__file__).parent
    found = {}
    for folder, _, names in os.walk(top, followlinks=True):
        for name in names:
            if name.endswith(".py"):
                parts = ("dep2p", *Path(folder, name).relative_to(top).with_suffix("").parts)
                found[".".join(parts).removesuffix(".__init__")] = Path(folder, name).read_text("utf-8")
    return dict(sorted(found.items()))


@functools.cache
def tree(module):
    return ast.parse(sources().get(module, ""))


def table_rows(page):
    """Each row of a page's tables as (heading above, cells)."""
    heading = ""
    for line in (ROOT / "docs/reference" / page).read_text("utf-8").splitlines():
        if line.startswith("#"):
            heading = line.lstrip("# ")
        elif line.startswith("|"):
            yield heading, [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
