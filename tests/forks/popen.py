"""Starts daemons and commands as forks of a process that has loaded dep2p. Loading is most of their cost in a test.

Such a process cannot show what a start imports, or how much memory it needs. Tests of that have the marker `unforked`.
"""

import atexit
import contextlib
import ctypes
import functools
import inspect
import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path
from unittest.mock import patch

from tests.effort import IS_FULL_RUN

_SET_CHILD_SUBREAPER = 36
_READ_AT_START = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "COVERAGE_")
"""The beginnings of variables that a running interpreter has already read."""
_KNOWN_OPTIONS = {"stdin", "stdout", "stderr", "env", "cwd", "text", "bufsize"}
_CHILD_SIGNATURE = inspect.signature(subprocess.Popen._execute_child)
_FIRST_ENVIRONMENT = dict(os.environ)
_turn = threading.Lock()


class ForkedPopen(subprocess.Popen):
    """A `Popen` for Python modules and scripts. It starts a command in the usual way if a fork cannot run it."""

    may_fork = sys.platform == "linux" and "COVERAGE_PROCESS_CONFIG" not in os.environ

    def __init__(self, command, **options):
        self._request = _request_for(command, options) if self.may_fork else None
        super().__init__(command, **options)

    def _execute_child(self, *arguments):
        if self._request is None:
            return super()._execute_child(*arguments)
        given = _CHILD_SIGNATURE.bind(self, *arguments).arguments
        ends = enumerate(given[name] for name in ("p2cread", "c2pwrite", "errwrite"))
        self.pid = _fork(self._request, [own if end == -1 else end for own, end in ends])
        self._child_created = True
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        return self._close_pipe_fds(*(given[name] for name in pipes))


def run_forked(command, *, timeout_s, data=None, **options):
    """Run a command with this text as its input, and return its output as `subprocess.run` does."""
    stdin = subprocess.DEVNULL if data is None else subprocess.PIPE
    with ForkedPopen(
        command, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options
    ) as child:
        try:
            out, err = child.communicate(data, timeout_s)
        finally:
            child.kill()
    return subprocess.CompletedProcess(command, child.returncode, out, err)


def without_forks():
    """Return a context in which each process is a new interpreter."""
    return patch.object(ForkedPopen, "may_fork", False)


def _request_for(command, options):
    program, *arguments = map(os.fspath, command)
    namespace = None
    if [program, *arguments[:2]] == ["ip", "netns", "exec"]:  # a fork gets its network, but not its view of /sys
        namespace, program, *arguments = arguments[2:]
    environment = dict(os.environ if options.get("env") is None else options["env"])
    if program != sys.executable or options.keys() - _KNOWN_OPTIONS:
        return None
    if IS_FULL_RUN and {"daemon", "dep2p.daemon"} & set(arguments):  # so that they load their modules on demand
        return None
    if _start_settings(environment) != _start_settings(_FIRST_ENVIRONMENT):
        return None
    if arguments[0] == "-P" and not arguments[1].startswith("-"):  # a script whose folder stays out of the path
        del arguments[0]
    elif arguments[0] != "-m":
        return None
    directory = Path(options.get("cwd") or Path.cwd()).resolve(strict=True)
    return {"arguments": arguments, "directory": directory, "environment": environment, "namespace": namespace}


def _start_settings(environment):
    return {name: value for name, value in environment.items() if name.startswith(_READ_AT_START)}


def _fork(request, descriptors):
    with _turn, _adopting_orphans():
        link = _link_to_server()
        try:
            socket.send_fds(link, [json.dumps(request, default=os.fspath).encode()], descriptors)
            if not (reply := link.recv(32)):
                raise ChildProcessError("the fork server has ended; its error is in the captured stderr")
        except BaseException:  # after a test's timeout, the next request would get this reply
            _link_to_server.cache_clear()
            raise
        return int(reply)


@contextlib.contextmanager
def _adopting_orphans():
    prctl = ctypes.CDLL(None).prctl
    prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


@functools.cache
def _link_to_server():
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-P", Path(__file__).with_name("server.py")]
        server = subprocess.Popen(command, stdin=theirs, env=_FIRST_ENVIRONMENT)
    atexit.register(server.wait)
    atexit.register(server.kill)
    atexit.register(ours.close)
    return ours
