"""Tunes the allocator for programs that move large items."""

from functools import cache


@cache
def keep_freed_memory(size_bytes: int) -> None:
    """Make glibc reuse this much freed memory, instead of mapping new pages for each large item.

    It keeps up to twice the largest block that the process has freed (mallopt(3), M_MMAP_THRESHOLD). So free one.
    """
    bytes(size_bytes // 2)
