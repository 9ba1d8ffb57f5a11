"""A standalone Spark cluster on loopback: a master, and two workers with one core each."""

import os
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from bench.harness.processes import WorkerError
from dep2p.spark_analytics.runtime.java import command_of, executor_home, find_java, spark_home

_START_S: Final = 90.0
_ADDRESS: Final = ("--host", "127.0.0.1", "--port", "0", "--webui-port", "0")


@contextmanager
def standalone_cluster(folder: Path, worker_prefix: Sequence[str] = ()) -> Generator[str]:
    """Yield the master's URL. The logs are ``master.log`` and ``workerN.log`` in ``folder``. Raises WorkerError.

    ``worker_prefix``: a command that runs each worker.
    """
    with ExitStack() as stack:
        url = _start(stack, folder / "master.log", "Starting Spark master at ", _command("master.Master")).split()[0]
        for number in range(2):
            arguments = ("--cores", "1", "--memory", "1g", "--work-dir", str(folder / f"work{number}"), url)
            command = [*worker_prefix, *_command("worker.Worker", *arguments)]
            _start(stack, folder / f"worker{number}.log", "Successfully registered with", command)
        yield url


def _command(kind: str, *arguments: str) -> list[str]:
    return command_of(find_java(), f"org.apache.spark.deploy.{kind}", *_ADDRESS, *arguments, memory="256m")


def _start(stack: ExitStack, log: Path, words: str, command: list[str]) -> str:
    """Start a process, wait until it logs ``words``, and return what follows them."""
    environ = {**os.environ, "SPARK_LOCAL_IP": "127.0.0.1", "PYSPARK_PYTHON": sys.executable}
    environ |= {"SPARK_HOME": str(spark_home()), "SPARK_SCALA_VERSION": "2.13"}  # as Spark's start scripts set them
    environ["JAVA_HOME"] = str(executor_home(find_java(), log.parent / "java"))
    with log.open("wb") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, env=environ, start_new_session=True)
    stack.callback(process.wait)
    stack.callback(process.kill)
    end = time.monotonic() + _START_S
    while words not in (text := log.read_text(errors="replace")):
        if process.poll() is not None or time.monotonic() > end:
            raise WorkerError(f"Spark's {log.stem} did not start: {text[-2000:]}")
        time.sleep(0.1)
    return text.partition(words)[2]
