"""A nursery in which other tasks start tasks."""

from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager

import trio


@asynccontextmanager
async def shared_nursery(use: Callable[[trio.Nursery | None], None]) -> AsyncGenerator[trio.Nursery]:
    """Open a nursery and pass it to ``use``; pass None when the block ends.

    A nursery closes one step before the code behind it runs. A reference that is cleared there raises RuntimeError for
    any task that uses it in that step.
    """
    async with trio.open_nursery() as nursery:
        use(nursery)
        try:
            yield nursery
        finally:
            use(None)
