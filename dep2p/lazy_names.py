"""The public names of a package load with their first use (PEP 562)."""

import sys
from collections.abc import Callable, Mapping
from importlib import import_module

from dep2p.distributions import explained


def lazy_names(package: str, homes: Mapping[str, str]) -> Callable[[str], object]:
    """Return the ``__getattr__`` of a package. ``homes``: the module of each name; a dot in front makes it relative."""

    def load(name: str) -> object:
        if name not in homes:
            return import_module("dep2p.deprecated.hooks").old_name(package, name)  # or AttributeError
        try:
            home = import_module(homes[name], package)
        except ModuleNotFoundError as error:
            raise explained(error) from error.__cause__
        return vars(sys.modules[package]).setdefault(name, getattr(home, name))

    return load
