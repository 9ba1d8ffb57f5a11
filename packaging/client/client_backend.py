"""The build backend of dep2p-client."""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))  # backend-path must not lead out of the project's folder

import build_backend  # noqa: E402
import source_tree  # noqa: E402

__getattr__ = build_backend.Backend(
    source_tree.client_project, source_tree.client_files, has_node=False
).__getattribute__
