"""The wheel holds every module of the checkout and py-libp2p, only under dep2p/, also where links are plain files."""

import re
import zipfile
from importlib.metadata import distribution

import pytest

from tests.packaging.built_wheel import ROOT, SITE, built_wheel

CARRIED = "dep2p/host/carried/"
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
        carried = {name.removeprefix(CARRIED): wheel.read(name) for name in names if name.startswith(CARRIED)}
    assert {name for name in names if name.endswith(".py") and not name.startswith(CARRIED)} == checkout_modules()
    # The tests' environment has the same wheel of py-libp2p as an ordinary package.
    assert carried == {
        str(file): file.read_binary()
        for file in distribution("libp2p").files
        if re.match(r"libp2p/(?!.*\.pyc$)|libp2p-.*/(METADATA|licenses/)", str(file))
    }
    assert {"LICENSE-MIT", "LICENSE-APACHE"} <= {name.rpartition("/")[2] for name in carried}
    assert {re.sub(r"^dep2p-.*\.dist-info$", "dist-info", name.split("/")[0]) for name in names} == {
        "dep2p",
        "dist-info",
    }
    assert {"dep2p/py.typed", SITE} <= names
    pages = (ROOT / "dep2p/daemon/dashboard/static").rglob("*.*")
    assert {path.relative_to(ROOT).as_posix() for path in pages} <= names
