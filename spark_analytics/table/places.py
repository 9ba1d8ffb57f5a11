"""Finds the places of silver that make up a table: one ``--silver`` directory, or the batches of a follower."""

import os
from pathlib import Path

from dep2p.spark_analytics.ingest.silver import GLOB
from dep2p.spark_analytics.request import InputError


def table_root(path: str) -> str:
    """Return the table at a local path, which may be the ``--out`` of a follower. Raises `InputError`."""
    root = Path(os.path.abspath(path))
    if not root.is_dir():
        raise InputError(f"no trace table at {path}: there is no such directory")
    root = root / "silver" if (root / "silver").is_dir() else root
    visible = [entry.name for entry in root.iterdir() if not entry.name.startswith((".", "_"))]
    if visible and not any(name.startswith(("part=", "batch=")) for name in visible):
        found = "holds trace files, not a table" if any(root.rglob(GLOB)) else "holds no trace table"
        raise InputError(
            f"{path} {found}: create one with `dep2p trace analyze TRACES --silver TABLE`, or give the --out of "
            "`dep2p trace pipeline`"
        )
    return str(root)


def places_in(root: str) -> list[str]:
    """Return the batches of a local table, or the table itself if it has none."""
    return sorted(map(str, Path(root).glob("batch=*"))) or [root]
