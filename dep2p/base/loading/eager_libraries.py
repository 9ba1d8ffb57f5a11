"""Lets a node run in a program that makes all imports lazy, with ``-X lazy_imports=all``."""

import sys
from typing import Final

_EAGER: Final = frozenset("aioquic Crypto cryptography dns google libp2p multiaddr nacl noise zeroconf".split())
"""A node's libraries that rely on the effects of their own imports. With lazy ones, aioquic has no congestion control,
and PyNaCl has the module ``crypto_sign`` in the place of the function."""


def keep_libraries_eager() -> None:
    """Exempt the imports of those libraries from that mode. The program's own filter decides all others."""
    if sys.get_lazy_imports() != "all":
        return
    of_program = sys.get_lazy_imports_filter()

    def is_lazy(importer: str | None, imported: str, names: tuple[str, ...] | None) -> bool:
        is_exempt = str(importer).partition(".")[0] in _EAGER
        return not is_exempt and (of_program is None or of_program(importer, imported, names))

    sys.set_lazy_imports_filter(is_lazy)
