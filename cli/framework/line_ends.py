"""Decides which payloads get a line end when stdout is a file or a pipe."""

import re
from collections.abc import Callable
from typing import Final

_CONTROL: Final = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
"""Bytes that text does not have."""


class LineEnds:
    """UTF-8 always gets a line end. What looks like a line in another encoding gets one only beside UTF-8 text, since
    records of MessagePack can look the same, and purely binary output must stay exact."""

    def __init__(self) -> None:
        self._has_text = False
        self._unended = b""
        """The last payload, if no line end follows it."""

    def ended(self, data: bytes, *, is_utf8: bool, warn: Callable[[str], None]) -> bytes:
        """Return what to write for the next payload."""
        if is_utf8 and not self._has_text:
            self._has_text = _may_be_line(data)
        is_line = is_utf8 or (self._has_text and _may_be_line(data))
        if is_line and not data.endswith(b"\n"):
            if 0 in data:
                warn("a message with NUL bytes is valid UTF-8, and gets a line end: use --raw for binary data")
            data += b"\n"
        previous, self._unended = self._unended, b"" if data.endswith(b"\n") else data
        follows_line = _may_be_line(previous)
        if follows_line and self._has_text:
            return b"\n" + data
        if follows_line or (previous and self._has_text):
            warn("messages that are not UTF-8 are written without line ends: --json keeps them apart, --raw is exact")
        return data


def _may_be_line(data: bytes) -> bool:
    return bool(data) and not _CONTROL.search(data)
