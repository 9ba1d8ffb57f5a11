"""Merges and expires the finished hours of a collector's folder, in steps between which it can be cancelled."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import anyio
import anyio.lowlevel
from anyio.to_thread import run_sync

from dep2p.calls.trace_collector.folder import CollectorFolder
from dep2p.calls.trace_collector.hour_keeper import has_expired
from dep2p.calls.trace_collector.merging import chains_in, join_chain
from dep2p.traces.hours import TraceReader, readers_of
from dep2p.traces.places import DirectoryPlace, Place

_NEXT_PAGE_S: Final = 1.0
"""A bucket is listed in pages. A reader that saw a piece before it grew gets this long to see those that follow."""


async def tidy(
    folder: CollectorFolder, keep_s: float | None, save: Callable[[], Awaitable[None]], *, merge: bool
) -> list[str]:
    """Tidy up once, and return a warning for each pipeline that holds this up. Raises ``OSError``.

    ``save`` stores the collector's positions.
    """
    hours = folder.hours
    readers = await folder.run(readers_of, folder.place)
    await _expire(folder, readers, keep_s)  # first, as all else needs free space
    await folder.run(hours.seal)
    failure: OSError | None = None
    if finished := hours.read_by(readers):
        await save()  # a piece may be deleted only once the saved positions are past it
        for hour, state in finished.items():
            try:
                if merge and not has_expired(state.arrived_s, keep_s):
                    sizes = await folder.run(hours.files_of, hour, state)
                    await _merge(folder.place, sizes or {})
                await folder.run(hours.close, hour, state)
            except OSError as error:  # one unreadable piece must not hold up the other hours
                failure = error
        await _expire(folder, await folder.run(readers_of, folder.place), keep_s)
    if failure is not None:
        raise failure
    if keep_s is None and not merge:
        return []
    return [
        f"the pipeline {readers[name].label or 'of a damaged file'} has stopped reading, so newer files are neither "
        f"merged nor removed. Start it again, or delete {folder.place}/{name} if it is gone for good"
        for name in hours.stopped(readers, keep_s)
    ]


async def _merge(place: Place, sizes: Mapping[str, int]) -> None:
    for chain in chains_in(sizes):
        with anyio.CancelScope(shield=True):  # other programs count the events twice until the pieces are removed
            covered = await run_sync(join_chain, place, chain)
            if not isinstance(place, DirectoryPlace):
                await anyio.sleep(_NEXT_PAGE_S)
            await run_sync(place.remove, *covered)
        await anyio.lowlevel.checkpoint()


async def _expire(folder: CollectorFolder, readers: Mapping[str, TraceReader], keep_s: float | None) -> None:
    if keep_s is not None:
        for hour in await folder.run(folder.hours.expired, readers, keep_s):
            await folder.run(folder.hours.remove, hour)
