"""Runs a module with a wall clock that another process sets: ``python -m bench.history.shifted FILE MODULE ARGS``.

The file holds the offset in seconds, as one double.
"""

import mmap
import runpy
import sys
import time
from pathlib import Path
from unittest.mock import patch

if __name__ == "__main__":
    with Path(sys.argv.pop(1)).open("rb") as file:
        _offset_s = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)).cast("d")
    _time_s, _time_ns = time.time, time.time_ns
    with (
        patch("time.time", lambda: _time_s() + _offset_s[0]),
        patch("time.time_ns", lambda: _time_ns() + int(_offset_s[0] * 1e9)),
    ):
        runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
