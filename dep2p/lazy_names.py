"""The public names of a package load with their first use (PEP 562)."""

import sys
from collections.abc import Callable, Mapping
from importlib import import_module


def lazy_names(package: str, homes: Mapping[str, str]) -> Callable[[str], object]:
    """Return the ``__getattr__`` of a package. ``homes``: the module of each name; a dot in front makes it relative."""

    def load(name: str) -> object:
        if name not in homes:
            return import_module("dep2p.deprecated.hooks").old_name(package, name)  # or AttributeError
        return vars(sys.modules[package]).setdefault(name, getattr(import_module(homes[name], package), name))

    return load
