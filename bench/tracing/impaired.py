"""The command line with a fault built in: ``python -m bench.tracing.impaired FAULT daemon …``.

``lossy`` ignores a third of all messages, and ``withholding`` all of them. The clock of ``clock`` steps at SIGUSR2.
"""

import runpy
import signal
import sys
import time
import zlib
from collections.abc import Callable
from typing import Concatenate, Final
from unittest.mock import patch

STEP_S: Final = 5


def _step_clock_at_signal() -> None:
    """Before dep2p is imported, which keeps these functions."""
    steps_s: list[int] = []
    time_ns = time.time_ns
    patch("time.time_ns", lambda: time_ns() + sum(steps_s) * 1_000_000_000).start()
    patch("time.time", lambda: time_ns() / 1e9 + sum(steps_s)).start()
    signal.signal(signal.SIGUSR2, lambda _number, _frame: steps_s.append(STEP_S))


def _ignore_one_in(count: int) -> None:
    from dep2p import Topic, Verdict

    def with_validator[**P](initialise: Callable[Concatenate[Topic, P], None]) -> Callable[Concatenate[Topic, P], None]:
        def call(topic: Topic, /, *arguments: P.args, **options: P.kwargs) -> None:
            initialise(topic, *arguments, **options)
            topic.add_validator(lambda message: Verdict.ACCEPT if zlib.crc32(message.id) % count else Verdict.IGNORE)

        return call

    patch.object(Topic, "__init__", with_validator(Topic.__init__)).start()


if __name__ == "__main__":
    fault = sys.argv.pop(1)
    if fault == "clock":
        _step_clock_at_signal()
    else:
        _ignore_one_in({"lossy": 3, "withholding": 1}[fault])
    runpy.run_module("dep2p.cli.main", run_name="__main__")
