"""Says what to install when a module is missing. dep2p-client has only the part of this package that needs no node."""

import os
import sys
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec

HAS_NODE: Final = os.path.isdir(os.path.join(os.path.dirname(__file__), "..", "..", "node"))
_EXTRAS: Final = {
    **dict.fromkeys(("typer", "segno", "textual", "rich", "cryptography", "nacl"), "cli"),
    "psycopg": "postgres",
}
"""The extra of dep2p-client that brings each module."""
_INSTALL_NODE: Final = "dep2p-client has no node: install the package dep2p in its place (docs/howto/install.md)."


class NotInstalledError(ModuleNotFoundError):
    """A module that dep2p-client lacks; ``remedy`` says what to install."""

    def __init__(self, name: str, remedy: str) -> None:
        super().__init__(f"No module named {name!r}. {remedy}", name=name)
        self.remedy = remedy

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.name, self.remedy), vars(self)


def extra_advice(extra: str) -> str:
    """Say how to install an extra. A package of this name on an index is unrelated, so pip must be given a path."""
    return f"run pip install '.[{extra}]' in dep2p's sources, or see docs/howto/install.md"


def explained(error: ModuleNotFoundError) -> ModuleNotFoundError:
    """Return a `NotInstalledError` in dep2p-client, and ``error`` where the node is installed."""
    if HAS_NODE or not error.name:
        return error
    extra = _EXTRAS.get(error.name.partition(".")[0])
    if extra is None:
        return NotInstalledError(error.name, _INSTALL_NODE)
    return NotInstalledError(error.name, f"Install dep2p-client[{extra}] from its file, as docs/howto/install.md says.")


class _LastFinder:
    """The last finder of ``sys.meta_path``: it is asked only for modules that are not there."""

    @staticmethod
    def find_spec(fullname: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        if not fullname.startswith("dep2p."):
            return None
        from dep2p.base.aliases.modules import moved_module

        found = moved_module(fullname)
        if found is None and not HAS_NODE:
            raise NotInstalledError(fullname, _INSTALL_NODE)
        return found


def handle_missing_modules() -> None:
    """Make the old path of a moved module work, and make the import of a node's module say what to install."""
    sys.meta_path.append(_LastFinder())
