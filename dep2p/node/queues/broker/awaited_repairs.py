"""Keeps channels and readers by offset from passing damaged messages that another copy may still bring back."""

from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from itertools import groupby
from typing import Final

import trio

from dep2p.protocols.queues.records import MessageRow
from dep2p.storage.queue_store import DAMAGED_META

_RETRY_S: Final = 0.2
MayReturn = Callable[[list[int]], Awaitable[bool]]
"""Says whether the damaged messages with these numbers are worth waiting for."""


def _is_damaged(row: MessageRow) -> bool:
    return row.meta == DAMAGED_META


class AwaitedRepairs:
    """The partitions of one engine that something repairs."""

    def __init__(self) -> None:
        self._may_return: dict[int, MayReturn] = {}

    @contextmanager
    def offered(self, partition: int, may_return: MayReturn) -> Generator[None]:
        """Have the readers of a partition ask before they pass damage."""
        self._may_return[partition] = may_return
        try:
            yield
        finally:
            self._may_return.pop(partition, None)

    async def read(self, scan: Callable[[], Awaitable[list[MessageRow]]]) -> list[MessageRow]:
        """Return the start of a scan, without any message that may come back. Raises StoreError."""
        while True:
            rows = await scan()
            may_return = self._may_return.get(rows[0].partition) if rows else None
            if may_return is None:
                return rows
            is_damaged, run = next(groupby(rows, _is_damaged))
            first = list(run)
            if not is_damaged or not await may_return([row.seq for row in first]):
                return first
            await trio.sleep(_RETRY_S)
