"""The messages that one link has received, and has yet to handle. A full inbox pauses its link."""

from collections import deque
from collections.abc import Sequence
from itertools import repeat
from typing import Final

from dep2p.base.limits import Limits
from dep2p.node.realm.links.link import PAUSED_BY_INBOX
from dep2p.node.realm.links.pull_link import SessionLink
from dep2p.protocols.delivery.parcels import decoded
from dep2p.protocols.wire.frame import Frame, FrameType
from dep2p.protocols.wire.headers import HeaderMap

_OVERHEAD_BYTES: Final = 64
"""What an item counts besides its content, so that empty messages fill the inbox too."""

type InboxItem = tuple[int, Frame | HeaderMap, bytes]
"""A number with either the headers and body of a send from a batch, or an undecoded frame and its payload."""


class LinkInbox:
    """The items in the order of their arrival, and the deadlines of the next messages."""

    def __init__(self, link: SessionLink, limits: Limits) -> None:
        self.items: deque[InboxItem] = deque()
        self.deadlines_s: dict[int, float] = {}
        """By number, the deadlines from the last such frame that has left the inbox."""
        self._link = link
        self._limits = limits
        self._size_bytes = 0
        self._is_paused = False

    def add_frame(self, frame: Frame) -> None:
        """Add a frame with one send, with publishes, or with the deadlines of the next frame."""
        self.items.append((frame.req_id, frame, frame.payload))
        self._size_bytes += len(frame.payload) + _OVERHEAD_BYTES

    def add_sends(self, first: int, headers: HeaderMap, bodies: Sequence[bytes]) -> None:
        """Add the sends of a batch, which have the same headers, and numbers in a row."""
        self.items.extend(zip(range(first, first + len(bodies)), repeat(headers), bodies))
        self._size_bytes += sum(map(len, bodies)) + len(bodies) * _OVERHEAD_BYTES

    def pause_if_full(self) -> None:
        """Stop reading from the link until half of the inbox has been handled."""
        if len(self.items) >= self._limits.link_in_items_max or self._size_bytes >= self._limits.link_in_bytes_max:
            self._link.pause(PAUSED_BY_INBOX)
            self._is_paused = True

    def pop(self) -> InboxItem:
        """Remove and return the oldest item."""
        item, limits = self.items.popleft(), self._limits
        self._size_bytes -= len(item[2]) + _OVERHEAD_BYTES
        if (
            self._is_paused
            and len(self.items) * 2 <= limits.link_in_items_max
            and self._size_bytes * 2 <= limits.link_in_bytes_max
        ):
            self._is_paused = False
            self._link.resume(PAUSED_BY_INBOX)
        return item

    def pop_publishes(self) -> Frame | None:
        """Remove and return the next frame if it has publishes. Deadlines before it are read. Raises ProtocolError."""
        while self.items and isinstance(frame := self.items[0][1], Frame) and frame.type != FrameType.ACK_REQUEST:
            self.pop()
            if frame.type != FrameType.DEADLINES:
                return frame
            self.read_deadlines(frame)
        return None

    def read_deadlines(self, frame: Frame) -> None:
        """Take the deadlines for the next frame. Raises ProtocolError."""
        self.deadlines_s = decoded(frame.payload, dict[int, float])
