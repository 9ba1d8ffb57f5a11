"""What `test_files.py` shares with other tests."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from dep2p.node.tracing.file_writer import TraceFiles
from dep2p.node.tracing.settings import TraceSettings
from dep2p.traces.schema import SCHEMA_VERSION, PublishEvent, TraceEvent

T_US = 1_577_836_800_000_000
NODE = "12D3KooWnode"


def publishes(start: int, count: int) -> list[TraceEvent]:
    return [
        PublishEvent(SCHEMA_VERSION, NODE, 0, T_US + n, os.urandom(16), "topic", 100)
        for n in range(start, start + count)
    ]


def made(directory: Path, *, start_ns: int = 1, now_s: Sequence[float] = (), **settings: Any) -> TraceFiles:
    """An open writer; ``now_s`` is a list whose last entry is the time."""
    files = TraceFiles(directory, NODE, start_ns, TraceSettings(**settings), clock=lambda: now_s[-1] if now_s else 0.0)
    files.open(T_US)
    return files
