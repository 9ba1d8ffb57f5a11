"""Tells a program that blocks its event loop from one that a busy machine does not let run."""

import re
import threading
import time
from contextlib import suppress
from pathlib import Path

from dep2p.host.loop_watch import LOGGED_S

_WARNING = re.compile(r"the event loop was blocked for (\d+) ms")
_SAMPLE_S = 0.1


class Starvation:
    """Samples how long a process's main thread has waited for a core, until it ends. Only Linux counts that."""

    def __init__(self, pid):
        self._path = Path(f"/proc/{pid}/schedstat")
        self._samples = [(float("-inf"), 0.0)]
        threading.Thread(target=self._run, daemon=True).start()

    def _sample(self):
        waited_s = int(self._path.read_text().split()[1]) / 1e9
        self._samples.append((time.monotonic(), waited_s))

    def _run(self):
        with suppress(OSError):
            while True:
                self._sample()
                time.sleep(_SAMPLE_S)

    def explains(self, line):
        """Whether a line that has just come warns of a blocked loop, and would not on an idle machine."""
        if (found := _WARNING.search(line)) is None:
            return False
        with suppress(OSError):
            self._sample()
        return is_explained(int(found[1]) / 1_000, self._samples)


def is_explained(blocked_s, samples):
    """``samples``: times, each with the total wait for a core until then. The last is from the warning's arrival."""
    now_s, waited_s = samples[-1]
    began_s = now_s - blocked_s - LOGGED_S  # on a busy machine, the line is read late too
    before_s = max(waited for at_s, waited in samples if at_s <= began_s)
    return blocked_s - (waited_s - before_s) < LOGGED_S
