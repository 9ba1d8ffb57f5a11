"""The build backend: setuptools, run on a copy of the sources that has real folders where the checkout has links.

The links that make ``cli/`` the package ``dep2p.cli`` are plain files in a zip archive and in a checkout on Windows.
The copy also gets the site of the documents, so that `dep2p docs` works however the package was installed, and
the carried py-libp2p.
"""

import contextlib
import os
import re
import shutil
import sys
import tempfile
import tomllib
from collections.abc import Callable
from pathlib import Path

import carried
import docs_site
import source_tree
from setuptools import build_meta
from source_tree import ROOT

Settings = dict[str, str] | None
"""With ``strict-docs``, as in a release, a broken link fails the build. ``without-docs`` omits the site."""
_PLAIN_BUILD = '[build-system]\nrequires = ["setuptools>=77"]\nbuild-backend = "setuptools.build_meta"\n\n'


def stage(tree: Path, project: str, files: dict[str, Path]) -> None:
    """Make ``tree`` a plain setuptools project, of the pyproject.toml ``project`` and the package's ``files``."""
    for name, source in files.items():
        (tree / "src" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, tree / "src" / name)
    for name in ("README.md", "LICENSE"):
        shutil.copyfile(ROOT / name, tree / name)
    (tree / "pyproject.toml").write_text(re.sub(r"(?s)\[build-system\].*?\n\n", _PLAIN_BUILD, project), "utf-8")


def _build_site(top: Path, settings: Settings) -> None:
    if "without-docs" not in (settings or {}):
        docs_site.build(top / docs_site.ARCHIVE, strict="strict-docs" in (settings or {}))


class Backend:
    """The hooks of PEP 517 for one distribution."""

    def __init__(self, project: Callable[[], str], files: Callable[[], dict[str, Path]], *, has_node: bool) -> None:
        self._project = project
        self._files = files
        self._has_node = has_node

    def get_requires_for_build_wheel(self, config_settings: Settings = None) -> list[str]:
        """Return pip, which fetches py-libp2p, and the tools of the site in the versions that development uses."""
        development = tomllib.loads(source_tree.node_project())["dependency-groups"]["dev"]
        return ["pip"] * self._has_node + [each for each in development if each.startswith(("zensical", "merm"))]

    get_requires_for_build_sdist = get_requires_for_build_editable = get_requires_for_build_wheel

    def build_wheel(
        self, wheel_directory: str, config_settings: Settings = None, metadata_directory: object = None
    ) -> str:
        """Write the wheel, and return its name."""
        return self._build(build_meta.build_wheel, wheel_directory, config_settings)

    def build_sdist(self, sdist_directory: str, config_settings: Settings = None) -> str:
        """Write the source archive, which has the finished site and py-libp2p, and needs only setuptools."""
        return self._build(build_meta.build_sdist, sdist_directory, config_settings)

    def _build(self, hook: Callable[[str], str], out: str, settings: Settings) -> str:
        out = os.path.abspath(out)
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            stage(Path(folder), self._project(), self._files())
            if self._has_node:
                carried.carry(Path(folder, "src", carried.PLACE))
            _build_site(Path(folder, "src/dep2p"), settings)
            return hook(out)


def build_editable(wheel_directory: str, config_settings: Settings = None, metadata_directory: object = None) -> str:
    """Write a wheel that puts ``src/`` on the path: a plain path is one that type checkers follow."""
    if not (ROOT / "src/dep2p/cli").is_dir():
        sys.exit("error: an editable install needs the symbolic links of the checkout. Install without -e.")
    # Behind a link, the tools that walk our sources do not meet another project's.
    carried.carry(ROOT / ".carried")
    (ROOT / carried.PLACE).unlink(missing_ok=True)
    (ROOT / carried.PLACE).symlink_to(Path("../../.carried"), target_is_directory=True)
    _build_site(ROOT, config_settings)
    return build_meta.build_editable(wheel_directory)


__getattr__ = Backend(source_tree.node_project, source_tree.package_files, has_node=True).__getattribute__
