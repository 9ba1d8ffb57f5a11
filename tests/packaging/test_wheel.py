"""The wheel holds every module of the checkout, and only under dep2p/, also where links are plain files."""

import re
import zipfile

import pytest

from tests.packaging.built_wheel import ROOT, SITE, built_wheel

LINKED = ("protocols", "gossipsub", "cli", "spark_analytics")


def checkout_modules() -> set[str]:
    """Module paths as the wheel must hold them."""
    own = {
        path.relative_to(ROOT).as_posix()
        for path in (ROOT / "dep2p").rglob("*.py")
        if path.relative_to(ROOT / "dep2p").parts[0] not in LINKED
    }
    linked = {f"dep2p/{path.relative_to(ROOT).as_posix()}" for name in LINKED for path in (ROOT / name).rglob("*.py")}
    return own | linked


@pytest.mark.real
@pytest.mark.timeout(400)
def test_wheel_contents(tmp_path_factory) -> None:
    with zipfile.ZipFile(built_wheel(tmp_path_factory)) as wheel:
        names = set(wheel.namelist())
    assert {name for name in names if name.endswith(".py")} == checkout_modules()
    assert {re.sub(r"^dep2p-.*\.dist-info$", "dist-info", name.split("/")[0]) for name in names} == {
        "dep2p",
        "dist-info",
    }
    assert {"dep2p/py.typed", SITE} <= names
    pages = (ROOT / "dep2p/daemon/dashboard/static").rglob("*.*")
    assert {path.relative_to(ROOT).as_posix() for path in pages} <= names
