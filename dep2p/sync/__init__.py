"""A blocking client of a running daemon, for scripts, Flask, Django, Celery workers and notebooks.

It has the names of `dep2p.client`, with the same arguments, results and errors. Leave out ``await`` and ``async``, and
write handlers as plain functions. The classes are derived from the asynchronous ones when they are first used.
"""

from importlib import import_module

from dep2p.sync.client import BlockingClient as Client
from dep2p.sync.waits import timeout
from dep2p.sync.wrappers import blocking_class, is_asynchronous

__all__ = ["Client", "timeout"]
__all__ += [name for name in import_module("dep2p.client").__all__ if name != "Client"]  # pyright: ignore


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value: object = getattr(import_module("dep2p.client"), name)
    return blocking_class(value) if isinstance(value, type) and is_asynchronous(value) else value
