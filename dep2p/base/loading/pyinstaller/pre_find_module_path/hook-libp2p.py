"""Leads PyInstaller to the py-libp2p that dep2p carries, which is not on ``sys.path``."""

from pathlib import Path
from typing import Any


def pre_find_module_path(api: Any) -> None:
    """Prefer the carried copy, unless the program imports libp2p before dep2p or without it."""
    if api.module_graph.find_node("dep2p") is not None:
        api.search_dirs = [str(Path(__file__).parents[4] / "host/carried"), *api.search_dirs]
