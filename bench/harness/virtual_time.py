"""Makes runs of many whole nodes in one process cheaper."""

import tempfile
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Final
from unittest.mock import patch

import nacl.bindings

from bench.harness.memory_disk import memory_disk
from dep2p.testing.virtual_time import VirtualClocks, run_with_clocks

_verify_once: Final = lru_cache(4_096)(nacl.bindings.crypto_sign_open)


@contextmanager
def verifying_once() -> Generator[None]:
    """Remember good signatures. All nodes check the same ones, and again at each start."""
    try:
        with patch("nacl.bindings.crypto_sign_open", _verify_once):
            yield
    finally:
        _verify_once.cache_clear()


def signature_checks() -> int:
    """Return how many signatures the nodes have checked in `verifying_once`, remembered or not."""
    counted = _verify_once.cache_info()
    return counted.hits + counted.misses


def run_in_folder[T](main: Callable[[Path], Awaitable[T]], seed: int, clocks: VirtualClocks) -> T:
    """Run ``main`` in virtual time, and pass it a folder for the nodes' files, in memory where possible."""
    with tempfile.TemporaryDirectory(prefix="dep2p-virtual-", dir=memory_disk()) as root, verifying_once():
        return run_with_clocks(lambda: main(Path(root)), seed, clocks)
