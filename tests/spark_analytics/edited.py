"""Traces as lists of events, to be changed and written again."""

import json
from pathlib import Path
from typing import Any

import zstandard

from dep2p.traces.files import read_events, trace_files

Files = dict[str, list[dict[str, Any]]]


def read_files(directory: Path) -> Files:
    return {path.name: list(read_events(path)) for path in trace_files([directory])}


def write_files(directory: Path, files: Files) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    for name, events in files.items():
        (directory / name).write_bytes(zstandard.compress("".join(json.dumps(e) + "\n" for e in events).encode()))
    return directory
