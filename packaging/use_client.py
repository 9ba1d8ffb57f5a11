"""Runs the first client program of the documents against a running daemon, and measures the client's memory.

It needs only the installed package. It fails when the client adds more than `ADDED_MB_MAX` to an asyncio program.
"""

import asyncio
import re
import sys
from pathlib import Path

ADDED_MB_MAX = 15
ROOT = Path(__file__).resolve().parents[1]


def resident_mb() -> float:
    """Return the resident memory of this process."""
    return int(Path("/proc/self/status").read_text().partition("VmRSS:")[2].split()[0]) * 1_024 / 1e6


if __name__ == "__main__":
    readme = (ROOT / "README.md").read_text("utf-8")
    program = next(each for each in re.findall(r"(?s)```python\n(.*?)```", readme) if "Client.open" in each)
    asyncio.run(asyncio.sleep(0))
    before_mb = resident_mb()
    exec(program, {"__name__": "__main__"})
    added_mb = resident_mb() - before_mb
    print(f"the client adds {added_mb:.1f} MB to {before_mb:.1f} MB, on Python {sys.version.split()[0]}")
    sys.exit(added_mb > ADDED_MB_MAX)
