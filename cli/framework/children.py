"""Child programs that end with this process, also after kill -9, together with the programs that they start."""

import asyncio
import contextlib
import os
import shutil
import subprocess
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Final

import anyio

from dep2p.base.system.process import IS_WINDOWS, KILL, end_group
from dep2p.cli.framework.errors import CliError
from dep2p.errors.outside_text import environment

KILL_AFTER_S: Final = 2.0
"""Seconds from the SIGTERM of a child to its SIGKILL."""
_NOT_FOUND: Final = 127
_NOT_EXECUTABLE: Final = 126
_FIRST_LINE_BYTES: Final = 256
_GUARD: Final = """
trap '' TERM INT HUP TTIN TTOU
groups_below() { for each in "$@"; do echo "-$each"; groups_below $(cat /proc/"$each"/task/*/children); done; }
read child; read order
[ "$order" = leave ] && exit
groups=$(groups_below $child)
[ "$order" = end ] && { kill -s TERM -- $groups 0; read order; groups="$groups $(groups_below $child)"; }
kill -s KILL -- $groups 0
"""
"""The leader of a child's process group. Its input ends when this process does, and it kills the group then. The
parent-death signal of Linux would reach a shell script, and leave the script's own children running.

Programs such as timeout(1) lead a group of their own, so it also signals the group of the child and, on Linux, that of
each descendant. It lists them before SIGTERM, which can end their parents."""


def require_program(name: str) -> None:
    """Raises :class:`CliError` D6006 unless a program is there and executable, and so is its interpreter."""
    path = shutil.which(name)
    if path is None:
        if os.sep in name and os.path.exists(name):
            raise _cannot_run(name, "it is not an executable file", _NOT_EXECUTABLE)
        raise _cannot_run(name, "no such program", _NOT_FOUND)
    try:
        with open(path, "rb") as file:
            first = file.readline(_FIRST_LINE_BYTES)
    except OSError:
        return  # a binary need not be readable
    if not first.startswith(b"#!") or b"\0" in first:
        return
    # The kernel splits at spaces and tabs only: the CR of a DOS file is a part of the interpreter's name.
    words = [word for word in os.fsdecode(first[2:]).rstrip("\n").replace("\t", " ").split(" ") if word]
    is_by_env = len(words) == 2 and os.path.basename(words[0]) == "env" and not words[1].startswith("-")
    for interpreter in words[: 2 if is_by_env else 1]:
        if shutil.which(interpreter) is None:
            raise _cannot_run(name, f"its interpreter {interpreter!r} does not exist", _NOT_FOUND)


def _cannot_run(name: str, why: str, status: int) -> CliError:
    tries = ("give the path of an executable program: --exec ./work.sh",)
    return CliError(f"cannot run {name!r}: {why}", "D6006", exit_code=status, tries=tries)


@contextlib.asynccontextmanager
async def guarded_child(
    command: Sequence[str], variables: Mapping[str, str], *, stdout: int | None = None, stderr: int | None = None
) -> AsyncGenerator[asyncio.subprocess.Process]:
    """Run a program in a process group of its own, with a pipe as its input, and further ``variables``.

    A program that still runs when the block ends gets SIGTERM, and SIGKILL after `KILL_AFTER_S`, with its descendants.
    Raises :class:`CliError` D6006 when it cannot be started.
    """
    guard = child = None
    try:
        try:
            with anyio.CancelScope(shield=True):
                if not IS_WINDOWS:  # which has no process groups: there a child outlives a killed worker
                    guard = await asyncio.create_subprocess_exec(
                        *("/bin/sh", "-c", _GUARD),
                        stdin=subprocess.PIPE,
                        stdout=subprocess.DEVNULL,
                        stderr=subprocess.DEVNULL,
                        process_group=0,
                    )
                child = await asyncio.create_subprocess_exec(
                    *command,
                    stdin=subprocess.PIPE,
                    stdout=stdout,
                    stderr=stderr,
                    env=environment(os.environ, variables),
                    process_group=None if guard is None else guard.pid,
                )
                _tell(guard, str(child.pid))
        except OSError as error:
            status = _NOT_FOUND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE
            raise _cannot_run(command[0], str(error.strerror or error), status) from None
        assert child is not None
        yield child
    finally:
        with anyio.CancelScope(shield=True):
            if child is not None and child.returncode is None:
                await _end(child, guard)
            elif guard is not None:
                _tell(guard, "leave" if child else "\nleave")
                await _dismiss(guard)


def _tell(guard: asyncio.subprocess.Process | None, line: str) -> bool:
    """Give the guard a line, and return whether there is one to read it."""
    if guard is None or guard.stdin is None or guard.returncode is not None:
        return False
    guard.stdin.write(f"{line}\n".encode())
    return True


async def _dismiss(guard: asyncio.subprocess.Process) -> None:
    assert guard.stdin is not None
    guard.stdin.close()
    await guard.wait()


async def _end(child: asyncio.subprocess.Process, guard: asyncio.subprocess.Process | None) -> None:
    if not _tell(guard, "end"):
        end_group((guard or child).pid, force=False)
    with anyio.move_on_after(KILL_AFTER_S):
        await child.wait()
    if guard is not None:  # on Windows the first call has killed, and the id may be another process's by now
        await _dismiss(guard)
        end_group(guard.pid, force=True)  # in case that somebody has killed the guard
    if child.returncode is None:  # it may have left its group
        with contextlib.suppress(ProcessLookupError):
            os.kill(child.pid, KILL)
        await child.wait()
