"""A daemon whose collector's minute passes in a fifth of a second, and which counts its objects on SIGUSR2.

``python -m tests.daemon.counting_daemon FOLDER ARGUMENTS…`` adds a dot to FOLDER/minutes for each of those minutes, and
writes the counts to FOLDER/objects. The collector's backstop is off, or it would hide the cycles.
"""

import gc
import json
import math
import os
import runpy
import signal
import sys
from collections import Counter
from pathlib import Path

import dep2p.daemon.gc as collector


def main(folder):
    def on_collection(phase, info):
        if phase == "stop" and info["generation"]:
            with (folder / "minutes").open("a") as minutes:
                minutes.write(".")

    def count_objects(*_signal):
        # A fork counts them, so that the daemon keeps what it would have kept.
        if child := os.fork():
            os.waitpid(child, 0)
            return
        gc.callbacks.clear()
        gc.collect(1)  # the daemon frees these by itself within a minute
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        dead = Counter(type(each).__qualname__ for each in gc.garbage)
        live = Counter(type(each).__qualname__ for each in gc.get_objects()) - dead
        (folder / "counted").write_text(json.dumps([dead, live]))
        (folder / "counted").rename(folder / "objects")
        os._exit(0)

    collector.STEP_S, collector.SURVIVORS_S = 0.01, 0.2
    collector._GROWTH, collector._ALL_ROUNDS = math.inf, 1_000_000
    gc.callbacks.append(on_collection)
    signal.signal(signal.SIGUSR2, count_objects)
    runpy.run_module("dep2p.daemon", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(Path(sys.argv.pop(1)))
