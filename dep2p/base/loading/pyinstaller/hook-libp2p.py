"""PyInstaller runs this file for each program that imports py-libp2p."""

from pathlib import Path
from typing import Any


def hook(api: Any) -> None:
    """Add the metadata of the copy that was found. It has the licences, and shows a node the version."""
    api.add_datas([(str(each), each.name) for each in Path(api.__file__).parents[1].glob("libp2p-*.dist-info")])
