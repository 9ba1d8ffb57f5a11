"""The first command: sets up, runs a node until Ctrl-C, and says what to type next once the node answers."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from bootstrap import PYTHON, set_up, works

DEP2P = PYTHON.with_name("dep2p")
TYPED = DEP2P.relative_to(Path.cwd()) if DEP2P.is_relative_to(Path.cwd()) else DEP2P
NEXT = f"""

  {TYPED} dashboard            see the node in a browser ({TYPED} top: in the terminal)
  {TYPED} realm new team       make a private group
  {TYPED} realm invite team    print the line with which another machine joins it
"""


def announce(is_running: Callable[[], bool]) -> None:
    """If the daemon cannot start, its error stays the last word."""
    while is_running():
        if works(DEP2P, "status", "--wait", "2"):
            print(f"\nThe node runs in this terminal (Ctrl-C stops it). Next, in a second one:{NEXT}", file=sys.stderr)
            return


def run_node() -> int:
    if works(DEP2P, "status"):
        print(f"\nA node runs already ({TYPED} shutdown stops it). Next:{NEXT}", file=sys.stderr)
        return 0
    print("run: starting a node; its log follows", file=sys.stderr, flush=True)
    if os.name == "nt":  # which has no exec
        daemon = subprocess.Popen([DEP2P, "daemon"])
        signal.signal(signal.SIGINT, lambda *_: None)  # the console gives Ctrl-C to the daemon too
        announce(lambda: daemon.poll() is None)
        return daemon.wait()
    parent = os.getpid()
    if os.fork():
        os.execv(DEP2P, [DEP2P, "daemon"])
    announce(lambda: os.getppid() == parent)
    return 0


if __name__ == "__main__":
    try:
        set_up(is_dev=False)
        sys.exit(run_node())
    except KeyboardInterrupt:
        sys.exit(130)
