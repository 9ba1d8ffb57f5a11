"""Earlier releases in this process. Their source is imported under another package name."""

import contextlib
import re
import sys
import tempfile
import zlib
from functools import cache
from importlib import import_module
from pathlib import Path

from bench.upgrade.releases import PREVIOUS_RELEASE, THIS_TREE, export_commit

PACKAGE = "dep2p_previous"
_SHARED = r"(?!\.(?:base\.seams|errors|host\.interface|testing)\b)"
"""Both releases run on one simulated machine and network, so they share the modules through which they meet these."""
_IMPORT = re.compile(rf'(^\s*from |(?:import_module|import_in_thread)\(f?")dep2p\b{_SHARED}', re.MULTILINE)
_MODULE_NAME = re.compile(rf'(")dep2p\b{_SHARED}')
_OWN_REMOVAL = re.compile(
    r"^(from dep2p.errors.)closed_connection import (.*?)(?:, )?((?:is_)?own_removal.*)", re.MULTILINE
)
"""These names have moved to a module of their own, and the errors are shared."""
_STREAM_ERROR = re.compile(r"^(from dep2p\.errors import [^.]*?),\s+as_stream_error\b", re.MULTILINE)
_STREAM_ERRORS = """from dep2p.errors import HandlerError, StreamClosedError

class StreamHandlerError(HandlerError, StreamClosedError): ...

def as_stream_error(error):
    return StreamHandlerError(*error.args) if type(error) is HandlerError else error
"""
"""The shared errors no longer have this function."""


def previous_daemon():
    """Return the previous release's counterpart of `virtual._Daemon`."""
    imported_release(PREVIOUS_RELEASE)
    return import_module(f"{PACKAGE}.simulated")._Daemon


@cache
def imported_release(commit):
    """Return the package `dep2p` of a release."""
    name = PACKAGE if commit == PREVIOUS_RELEASE else f"dep2p_{commit}"
    folder = THIS_TREE / "build" / "simulation" / f"{name}-{commit}-{zlib.crc32(Path(__file__).read_bytes()):x}"
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
            tree = export_commit(commit, Path(temporary) / "tree")
            _rename_package(tree, name)
            with contextlib.suppress(OSError):  # another process was faster
                tree.rename(folder)
    sys.path.append(str(folder))
    try:
        return import_module(name)
    finally:
        sys.path.remove(str(folder))


def _moved_import(found):
    kept = f"{found[1]}closed_connection import {found[2]}\n" if found[2] else ""
    return f"{kept}{found[1]}own_removal import {found[3]}"


def _rename_package(tree, name):
    package = (tree / "dep2p").rename(tree / name)
    # Its simulated daemon imports the helpers of this tree's tests, some of which have moved since.
    simulated = (tree / "tests/simulation/virtual.py").read_text()
    (package / "simulated.py").write_text(
        simulated.replace("from tests.history.capture.", "from tests.node.history.capture.")
    )
    (package / "stream_errors.py").write_text(_STREAM_ERRORS)
    for folder in (package, tree / "protocols", tree / "gossipsub"):
        for path in folder.rglob("*.py"):
            pattern = _MODULE_NAME if path.parent.name in ("loading", "aliases") else None
            text = _STREAM_ERROR.sub(rf"from {name}.stream_errors import as_stream_error\n\1", path.read_text())
            text = _IMPORT.sub(rf"\1{name}", _OWN_REMOVAL.sub(_moved_import, text))
            path.write_text(pattern.sub(rf"\1{name}", text) if pattern else text)
