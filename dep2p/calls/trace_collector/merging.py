"""Joins the pieces of a finished hour. `dep2p.traces.merged` says how readers cope with that."""

import io
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dep2p.traces.files import scan_frames
from dep2p.traces.merged import pieces_by_file
from dep2p.traces.places import REQUESTS_MAX, Place

_MERGED_BYTES_MAX: Final = 16 << 20
"""A merged piece is built in memory, and one task of an analysis decodes it."""

Chain = Sequence[tuple[int, str]]
"""The (offset, name) of pieces of one file, with no gap between them."""


def chains_in(sizes: Mapping[str, int]) -> Iterator[Chain]:
    """Yield the groups of two or more pieces that can become one."""
    for pieces in pieces_by_file(sizes):
        chains: list[list[tuple[int, str]]] = []
        start = end = -1
        for offset, name in pieces:
            if offset > end or offset + sizes[name] > max(end, start + _MERGED_BYTES_MAX):
                chains.append([])
                start = offset
            chains[-1].append((offset, name))
            end = max(end, offset + sizes[name])
        yield from (chain for chain in chains if len(chain) > 1)


def join_chain(place: Place, chain: Chain) -> list[str]:
    """Extend the first piece by the others, and return those that can now be removed. Raises ``OSError``.

    After an interrupted merge, it holds them already. A damaged piece stays apart, as it would hide all later frames.
    """
    with ThreadPoolExecutor(REQUESTS_MAX) as threads:
        contents = list(threads.map(place.read, (name for _, name in chain)))
    grown: dict[str, bytearray] = {}
    covered: list[str] = []
    first, start, joined = "", 0, bytearray()
    for (offset, name), data in zip(chain, contents, strict=True):
        if scan_frames(io.BytesIO(data)).cut_bytes:
            continue
        if first and offset == start + len(joined):
            joined += data
            grown[first] = joined
        if first and joined.startswith(data, offset - start):
            covered.append(name)
        else:
            first, start, joined = name, offset, bytearray(data)
    for name, content in grown.items():
        place.write(name, bytes(content))
    return covered
