"""The timeouts that an opener gives its stream, and their headers (docs/spec/messaging.md). Pure."""

import math
from typing import Final

from msgspec import Struct

from dep2p.base.limits import Limits
from dep2p.protocols.messaging.incoming import check_timeouts
from dep2p.protocols.wire.headers import HeaderKey, HeaderMap, header_uint
from dep2p.protocols.wire.payload import TIMEOUT_MS_MAX


class StreamTimeouts(Struct, frozen=True):
    """The timeouts of one stream, which both sides apply. ``math.inf`` is no limit."""

    open_s: float | None = None
    """Seconds that the stream waits for a free handler. None: the stream has no timeouts of its own."""
    idle_s: float | None = None
    """Seconds that it may be idle once a handler has it. None: each side's limits apply."""

    def headers(self) -> dict[int, object]:
        """Return the entries for the header map of the opening REQUEST."""
        given = {HeaderKey.TIMEOUT_MS: self.open_s, HeaderKey.IDLE_MS: self.idle_s}
        return {key: math.ceil(min(each * 1000, TIMEOUT_MS_MAX)) for key, each in given.items() if each is not None}


NO_OWN_TIMEOUTS: Final = StreamTimeouts()


def handler_wait_s(open_timeout_s: float | None, idle_timeout_s: float | None, limits: Limits) -> float:
    """Return how long a stream that is opened with these arguments waits for a free handler."""
    check_timeouts(open_timeout_s, idle_timeout_s)
    if open_timeout_s is not None:
        return open_timeout_s
    return max(limits.request_timeout_s, idle_timeout_s or 0.0)


def read_timeouts(headers: HeaderMap) -> StreamTimeouts:
    """Return the timeouts in an opening REQUEST. Raises ProtocolError."""
    open_ms, idle_ms = header_uint(headers, HeaderKey.TIMEOUT_MS), header_uint(headers, HeaderKey.IDLE_MS)
    return StreamTimeouts(_seconds(open_ms), _seconds(idle_ms or None))


def _seconds(milliseconds: int | None) -> float | None:
    if milliseconds is None:
        return None
    return math.inf if milliseconds == TIMEOUT_MS_MAX else milliseconds / 1000
