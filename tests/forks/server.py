"""Loads dep2p once, and then forks a process for each request on its standard input, which is a socket.

A request is JSON with the program's arguments, directory, environment and network namespace, and carries its three
standard descriptors. The reply is the process id. The server ends when the socket closes.
"""

import atexit
import ctypes
import io
import json
import os
import pkgutil
import runpy
import socket
import sys
import threading
from importlib import import_module

from dep2p.base.concurrency.imports import lasting_objects
from dep2p.cli import tree
from dep2p.host.libp2p_import import import_libp2p

_PACKAGES = "cli.commands client daemon node storage.sqlite"
_MODULES = ["dep2p.host.host", "anyio._backends._asyncio", "anyio._backends._trio", "unittest.mock"]
_REQUEST_BYTES_MAX = 1 << 20
_CLONE_NEWNET = 0x40000000


def _load():
    import_libp2p()
    for name in _MODULES:
        import_module(name)
    for name in _PACKAGES.split():
        package = import_module(f"dep2p.{name}")
        for each in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not each.name.endswith("__main__") and ".top." not in each.name:  # `top` loads all of Textual
                import_module(each.name)
    for command in tree._MODULES:  # building a command's parser takes longer than most commands
        tree._command_for([command])


def _fork_for_requests(link):
    """Return only in a forked process, with its request and descriptors."""
    while True:
        request, descriptors, _, _ = socket.recv_fds(link, _REQUEST_BYTES_MAX, 3)
        if not request:
            os._exit(0)
        ours, theirs = socket.socketpair()
        with ours, theirs:
            # The process in the middle ends at once, so that the test adopts the program and can wait for it.
            if (middle := os.fork()) == 0:
                if program := os.fork():
                    theirs.send(str(program).encode())
                    os._exit(0)
                ours.close()
                theirs.recv(1)  # until it has been adopted
                return json.loads(request), descriptors
            theirs.close()
            for each in descriptors:
                os.close(each)
            os.waitpid(middle, 0)
            link.send(ours.recv(32) or b"the fork failed")


def _take_surroundings(request, descriptors):
    for number, each in enumerate(descriptors):
        os.dup2(each, number)
        os.close(each)
    for name in ("stdin", "stdout", "stderr"):
        stream = _reopened(getattr(sys, name))
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    if namespace := request["namespace"]:
        with open(f"/run/netns/{namespace}") as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")


def _reopened(stream):
    """A stream remembers what kind of file its descriptor was."""
    buffering = 0 if isinstance(stream.buffer, io.FileIO) else -1
    file = open(stream.fileno(), f"{stream.mode}b", buffering, closefd=False)
    is_by_line = bool(buffering) and (file.isatty() or stream is sys.stderr)
    return io.TextIOWrapper(file, stream.encoding, stream.errors, "\n", is_by_line, stream.write_through)


def _run(arguments):
    """Run a module or a script as Python does, and return its exit code."""
    try:
        if arguments[0] == "-m":
            sys.argv = arguments[1:]
            sys.path.insert(0, os.path.abspath(os.curdir))
            runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = arguments
            runpy.run_path(arguments[0], run_name="__main__")
    except SystemExit as end:
        if isinstance(end.code, int | None):
            return end.code or 0
        raise
    return 0


def _exit(code):
    """End as Python does, but free no modules, which would copy all shared memory."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        if not stream.closed:
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    with lasting_objects():
        _load()
    with socket.socket(fileno=os.dup(0)) as link:
        request, descriptors = _fork_for_requests(link)
    _take_surroundings(request, descriptors)
    _exit(_run(request["arguments"]))
