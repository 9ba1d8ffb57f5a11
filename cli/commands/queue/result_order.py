"""Puts the outcomes of a batch into the order of their jobs."""

import os
import tempfile
from collections.abc import Iterator
from typing import Final

_MEMORY_BYTES: Final = 8_388_608


class ResultOrder:
    """Keeps the results that come early in a file, since one slow job can be passed by a million others."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(_MEMORY_BYTES)
        self._early: dict[int, tuple[int, int]] = {}
        """The position and the size in the file, by index."""
        self._next = 0

    def take(self, index: int, result: bytes) -> Iterator[tuple[int, bytes]]:
        """Take a job's result, and yield each one whose turn has come, with its index."""
        if index != self._next:
            self._early[index] = self._file.seek(0, os.SEEK_END), len(result)
            self._file.write(result)
            return
        yield index, result
        self._next += 1
        while (place := self._early.pop(self._next, None)) is not None:
            self._file.seek(place[0])
            yield self._next, self._file.read(place[1])
            self._next += 1
        if not self._early:
            self._file.truncate(0)

    def close(self) -> None:
        """Delete the file."""
        self._file.close()
