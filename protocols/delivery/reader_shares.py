"""Counts how much of a lane waits for each of the readers that share it, so that each has a limit of its own. Pure."""

from collections import deque
from collections.abc import Hashable, Iterable
from typing import Final

from msgspec import Struct

_RUNS_PER_LIMIT: Final = 1_024
"""A reader's messages are counted in runs, so that memory does not grow with the limit. A run stops counting when its
first message is settled, so a share may seem smaller by this part of the limit, and never larger."""


class _Run(Struct, gc=False):
    first: int
    """The number of its first message in the lane."""
    items: int = 0
    size_bytes: int = 0


class _Share(Struct):
    runs: deque[_Run]
    items: int = 0
    size_bytes: int = 0

    def count(self, run: _Run, items: int, size_bytes: int) -> None:
        run.items, run.size_bytes = run.items + items, run.size_bytes + size_bytes
        self.items, self.size_bytes = self.items + items, self.size_bytes + size_bytes


class ReaderShares:
    """The waiting messages of one lane, by reader. A limit that does not apply is infinite."""

    def __init__(self, items_max: float, bytes_max: float) -> None:
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._shares: dict[Hashable, _Share] = {}

    def add(self, readers: Iterable[Hashable], number: int, size_bytes: int) -> None:
        """Count the lane's newest message for each of its readers."""
        for reader in readers:
            share = self._shares.setdefault(reader, _Share(deque()))
            if not share.runs or self._is_complete(share.runs[-1]):
                share.runs.append(_Run(number))
            share.count(share.runs[-1], 1, size_bytes)

    def _is_complete(self, run: _Run) -> bool:
        return max(run.items / self._items_max, run.size_bytes / self._bytes_max) * _RUNS_PER_LIMIT >= 1

    def withdraw(self, readers: Iterable[Hashable], number: int, size_bytes: int) -> None:
        """Undo `add` for a message whose commit has failed."""
        for share in filter(None, map(self._shares.get, readers)):
            run = next((each for each in reversed(share.runs) if each.first <= number), None)
            if run is not None and run.items:
                share.count(run, -1, -size_bytes)
            while share.runs and not share.runs[-1].items:
                share.runs.pop()

    def settle(self, settled: int) -> None:
        """Stop counting the messages up to the number ``settled``."""
        for reader, share in list(self._shares.items()):
            while share.runs and share.runs[0].first <= settled:
                run = share.runs.popleft()
                share.count(run, -run.items, -run.size_bytes)
            if not share.runs:
                del self._shares[reader]

    def has_room(self, reader: Hashable, size_bytes: int, times: int = 1) -> bool:
        """Whether one more message keeps a reader within ``times`` its limits."""
        share = self._shares.get(reader)
        return share is None or (
            share.items < times * self._items_max and share.size_bytes + size_bytes <= times * self._bytes_max
        )
