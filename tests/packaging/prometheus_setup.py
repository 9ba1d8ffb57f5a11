"""What `test_prometheus.py` shares with other tests."""

import shutil
from pathlib import Path

from tests.storage.servers import missing

PACKAGING = Path(__file__).resolve().parents[2] / "packaging"


def program(name: str) -> str:
    return shutil.which(name) or missing(f"{name} is not installed: make services")
