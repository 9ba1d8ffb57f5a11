"""Import only those modules of py-libp2p that a node uses: 30 MB and half a second less for each process.

Upstream behaviour (0.8.1): the ``__init__`` of each package imports all below it, so any import loads every transport,
zeroconf, dnspython, httpx and requests. Here an ``__init__`` runs when a program first asks its package for a name.
An app that imports libp2p itself, before or after, gets all of it. Why so: docs/decisions/0090-lazy-imports.md.
"""

import importlib
import logging
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Final

_DEFERRED: Final = {
    "libp2p.transport.quic.stream": ("QUICStream",),
    "libp2p.crypto.rsa": ("RSAPublicKey", "RSAPrivateKey"),
    "libp2p.crypto.secp256k1": ("Secp256k1PublicKey", "Secp256k1PrivateKey"),
}
"""Classes, by module, that load aioquic, PyCryptodome and coincurve."""
_USERS_OF_DEFERRED: Final = (
    "libp2p.crypto.serialization",
    "libp2p.custom_types",
    "libp2p.peer.envelope",
    "libp2p.records.pubkey",
)
"""Modules that name those classes in a type alias or call their ``from_bytes``, nothing else."""
_HOMES: Final = {
    "libp2p.utils.decode_uvarint_from_stream": "libp2p.utils.varint",
    "libp2p.utils.encode_varint_prefixed": "libp2p.utils.varint",
}
"""Names that Noise takes from a package whose ``__init__`` loads psutil, and the modules that define them."""
_ADDRESS_CODECS: Final = ("cid", "domain", "ip4", "ip6", "uint16be")
"""multiaddr imports these at the first address with such a part, which may come when no descriptor is free."""


class _LazyPackageLoader(SourceFileLoader):
    """Runs the ``__init__`` of a package at the first request for a name that is not a module of it (PEP 562)."""

    def exec_module(self, module: ModuleType) -> None:
        run_init = super().exec_module

        def missing(name: str) -> object:
            if name.startswith("_") and name not in ("__all__", "__version__"):  # tools probe all modules for such
                raise AttributeError(f"module {self.name!r} has no attribute {name!r}")
            if PathFinder.find_spec(f"{self.name}.{name}", module.__path__) is not None:
                return importlib.import_module(f"{self.name}.{name}")
            if home := _HOMES.get(f"{self.name}.{name}"):
                return getattr(importlib.import_module(home), name)
            vars(module).pop("__getattr__", None)
            try:
                run_init(module)
            except BaseException:  # such as no free descriptor: the next request tries again
                vars(module)["__getattr__"] = missing
                raise
            _quiet()
            return getattr(module, name)

        vars(module)["__getattr__"] = missing


class _LazyPackageFinder:
    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname.partition(".")[0] != "libp2p":
            return None
        spec = PathFinder.find_spec(fullname, path)
        if spec is not None and spec.submodule_search_locations and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _LazyPackageLoader(fullname, spec.loader.path)
        return spec


def _deferred_class(module: str, name: str) -> type:
    def from_bytes(data: bytes) -> object:
        return getattr(importlib.import_module(module), name).from_bytes(data)

    return type(name, (), {"from_bytes": staticmethod(from_bytes)})


def import_libp2p() -> None:
    """Import libp2p lean, unless it is imported already."""
    if "libp2p" not in sys.modules:
        sys.meta_path.insert(0, _LazyPackageFinder())
        for module, names in _DEFERRED.items():
            placeholder = sys.modules[module] = ModuleType(module)
            vars(placeholder).update({name: _deferred_class(module, name) for name in names})
        try:
            for module in _USERS_OF_DEFERRED:
                importlib.import_module(module)
        finally:
            for module in _DEFERRED:
                del sys.modules[module]
        from libp2p.utils.logging import setup_logging

        setup_logging()  # the one effect of upstream's own __init__
    for codec in _ADDRESS_CODECS:
        importlib.import_module(f"multiaddr.codecs.{codec}")
    _quiet()


def _quiet() -> None:
    """Upstream cuts its logger off from the root's handlers, so Python's last resort prints a line to stderr for every
    connection that a stranger breaks off. What concerns us is counted and logged here; an app may add a handler."""
    logger = logging.getLogger("libp2p")
    if not logger.handlers:
        logger.addHandler(logging.NullHandler())
