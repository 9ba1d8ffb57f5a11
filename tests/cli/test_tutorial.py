"""Every command and program of the tutorials runs as written, and prints what the page shows."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Self

import pytest

TUTORIALS = Path(__file__).parents[2] / "docs/tutorial"


def blocks(text: str) -> Iterator[tuple[str, str, str]]:
    """(kind, terminal, content) of each fenced block."""
    yield from re.findall(r"^```(\w+) (\w+)\n(.*?)^```$", text, re.M | re.S)


class Terminal:
    """A shell that stays open from block to block."""

    def __init__(self, directory: Path) -> None:
        binaries = Path(sys.executable).parent
        # PYSPARK_ would lead a command to the JVM of another test.
        keep = {key: value for key, value in os.environ.items() if not key.startswith(("DEP2P_", "PYSPARK_"))}
        self._shell = subprocess.Popen(
            ["/bin/bash", "--noprofile", "--norc"],
            cwd=directory,
            env={**keep, "PATH": f"{binaries}:{os.environ['PATH']}", "NO_COLOR": "1", "COLUMNS": "200"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self._number = 0
        self._output = b""
        self.transcript = ""

    def run(self, commands: str) -> None:
        """Run the commands to their end; background ones go on."""
        assert self._shell.stdin is not None
        self._number += 1
        mark = f"block-{self._number}-is-done"
        self._output = b""
        self._shell.stdin.write(f"{commands}\necho; echo {mark}\n".encode())
        self._shell.stdin.flush()
        self.expect(mark)

    def expect(self, wanted: str) -> None:
        """Wait until the output since the last block began matches. A background program may still be printing.

        A block has no time limit, since its time depends on the machine's load. The test's timeout ends a hang, and
        the report then shows what was printed here.
        """
        assert self._shell.stdout is not None
        print(f"[waiting for {wanted!r}]")
        while not re.search(wanted, self._output.decode(errors="replace")):
            piece = os.read(self._shell.stdout.fileno(), 65_536)
            assert piece, "the shell ended"
            self._output += piece
            text = piece.decode(errors="replace")
            self.transcript += text
            print(text, end="")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            os.killpg(self._shell.pid, 9)  # its own session: the shell and what it started
        except ProcessLookupError:
            pass
        self._shell.wait(10)
        for stream in (self._shell.stdin, self._shell.stdout):
            if stream is not None:
                stream.close()


def pattern(line: str) -> str:
    """A line of expected output as a regular expression: ``…`` stands for anything, spaces for any number of them."""
    return r"\s+".join(".*".join(re.escape(part) for part in word.split("…")) for word in line.split())


def follow(page: str, directory: Path) -> int:
    """Do what a tutorial says, and return the number of the lines of output that it shows."""
    shown = 0
    with ExitStack() as stack:
        terminals = {who: stack.enter_context(Terminal(directory)) for who in ("ann", "bob")}
        for kind, who, content in blocks((TUTORIALS / page).read_text("utf-8")):
            if kind == "sh":
                terminals[who].run(content)
            elif kind == "python":
                (directory / content.partition("\n")[0].removeprefix("# ")).write_text(content)
            else:
                for line in content.splitlines():
                    shown += 1
                    terminals[who].expect(pattern(line))
        for name in ("ann", "bob"):
            log = (directory / f"{name}.log").read_text()
            assert "stopped" in log.splitlines()[-1] and "exit_code=0" in log
            assert "Traceback" not in terminals[name].transcript
    return shown


@pytest.mark.real
@pytest.mark.timeout(300)
def test_the_tutorial_runs_as_written(tmp_path: Path) -> None:
    assert follow("first-messages.md", tmp_path) > 15


@pytest.mark.real
@pytest.mark.spark
@pytest.mark.timeout(600)
def test_the_python_tutorial_runs_as_written(tmp_path: Path) -> None:
    assert follow("python.md", tmp_path) > 10
    page = (tmp_path / "report/report.html").read_text()
    assert "Made with Spark" in page and "durable reader" in page and "No finding" not in page
