"""The site has every page in its menu, draws its diagrams, links only to what exists, and needs no other host."""

import functools
import io
import posixpath
import re
import zipfile

import pytest

from tests.packaging.built_wheel import ROOT, SITE, built_wheel

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The content of each file, by its name."""
    with (
        zipfile.ZipFile(built_wheel(tmp_path_factory)) as wheel,
        zipfile.ZipFile(io.BytesIO(wheel.read(SITE))) as files,
    ):
        return {name: files.read(name).decode(errors="replace") for name in files.namelist()}


@pytest.fixture(scope="module")
def pages(site):
    return {name: text for name, text in site.items() if name.endswith(".html") and name != "404.html"}


def target_of(page, address):
    target = posixpath.normpath(posixpath.join(posixpath.dirname(page), address)) if address else page
    return "index.html" if target == "." else target


def test_the_menu_has_the_groups_of_the_index_and_each_page_once(pages):
    home = pages["index.html"]
    tabs = [text.strip() for text in re.findall(r'class="md-tabs__link[^>]*>([^<]+)<', home)]
    assert tabs == ["Home", *re.findall(r"^## (.*)", (ROOT / "docs/README.md").read_text("utf-8"), re.MULTILINE)]
    listed = [target_of("index.html", each) for each in re.findall(r'<a href="([^"#]+)" class="md-nav__link', home)]
    assert sorted(listed) == sorted(pages), "add the page to docs/README.md"


def test_each_diagram_is_an_image(site, pages):
    written = sum(path.read_text("utf-8").count("```mermaid\n") for path in (ROOT / "docs").rglob("*.md"))
    drawn = [
        target_of(name, each) for name in pages for each in re.findall(r'<img alt="Diagram" src="(.*?)"', pages[name])
    ]
    assert len(drawn) == written > 0
    assert all(site[name].startswith("<svg") and "<text" in site[name] for name in drawn)


def test_no_arrow_of_a_diagram_passes_behind_a_box(site):
    """Such an arrow seems to end at that box. If this fails, reorder the lines of the diagram."""
    diagrams = [text for text in site.values() if text.startswith("<svg") and 'class="edge"' in text]
    assert diagrams
    for diagram in diagrams:
        boxes = re.findall(r'class="node".*\s+<rect x="(.*?)" y="(.*?)" width="(.*?)" height="(.*?)"', diagram)
        arrows = re.findall(r'source="(.*?)" data-edge-target="(.*?)">\s+<path d="(.*?)"', diagram)
        assert boxes and arrows
        assert not {
            (source, target)
            for source, target, path in arrows
            for x, y in re.findall(r"([\d.-]+),([\d.-]+)(?= [CL]|$)", path)  # the points that the curve passes through
            for left, top, width, height in (map(float, box) for box in boxes)
            if left + 5 < float(x) < left + width - 5 and top + 5 < float(y) < top + height - 5
        }


def test_each_link_leads_to_a_file_and_an_anchor_of_the_site(site, pages):
    """zensical checks only the links that are written as Markdown, and those in signatures are HTML."""
    anchors = functools.cache(lambda name: {"", *re.findall(r' id="([^"]+)"', site[name])})
    links = {
        (target_of(name, address), anchor)
        for name, text in pages.items()
        for address, anchor in set(re.findall(r'<a [^>]*?href="([^"#:]*)(?:#([^"]*))?"', text))
    }
    assert not [(name, anchor) for name, anchor in links if name not in site or anchor not in anchors(name)]


def test_tables_show_no_escaped_bars(pages):
    assert "<code>float | None</code>" in pages["docs/reference/python/services.html"]
    assert not [name for name, text in pages.items() if re.search(r"<td>.*\\\|", text)]


def test_links_name_pages_by_their_titles(pages):
    assert not [name for name, text in pages.items() if re.search(r'html">[a-z/-]+\.md</a>', text)]


def test_no_page_loads_anything_from_another_host(site, pages):
    assert not [name for name, text in pages.items() if re.search(r'(?: src|<link [^>]*href)="(?:https?:)?//', text)]
    styles = [text for name, text in site.items() if name.endswith((".css", ".svg"))]
    assert not [text for text in styles if re.search(r"""(?:url\(|@import )["']?(?:https?:)?//""", text)]
    assert not [name for name, text in pages.items() if 'class="mermaid"' in text], "the theme would fetch Mermaid"
