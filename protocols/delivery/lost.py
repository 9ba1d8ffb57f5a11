"""A bounded list of the reliable messages that have failed or expired, so that operators can list and replay them.
Pure."""

import math
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from dep2p.protocols.delivery.outcome_codes import OutcomeCode
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.protocols.delivery.states import DeliveryState

_OVERHEAD_BYTES: Final = 256
"""What a listed message takes besides its texts, so that the byte limit also bounds a list of empty messages."""


@dataclass(frozen=True, slots=True)
class LostMessage:
    """A reliable message that has failed or expired for one receiver."""

    peer: str
    number: int
    """The numeric part of the message's `id`. Each receiver's messages are numbered separately."""
    created_us: int
    """When the message was accepted, in Unix microseconds."""
    ended_us: int
    """When the message failed or expired, in Unix microseconds."""
    name: str
    topic: str
    """The topic of a reliable publish; empty for a message to one peer."""
    head: bytes
    flags: int
    body: bytes
    ttl_ms: int
    """The message's time to live; 0 means the node's default."""
    state: str
    """``failed`` or ``expired``."""
    reason: str
    may_have_been_taken: bool
    """Whether the receiver may have handled the message although no acknowledgement came. A replay may repeat it."""
    code: OutcomeCode = OutcomeCode.UNKNOWN

    @property
    def id(self) -> str:
        """The id that the message had in the outbox: the receiver's id and the message's number."""
        return f"{self.peer}:{self.number}"

    @property
    def size_bytes(self) -> int:
        """The size that counts against the list's byte limit."""
        return len(self.head) + len(self.body) + len(self.reason) + _OVERHEAD_BYTES

    def is_late(self, now_us: int) -> bool:
        """Whether its sender chose a time to live, and that has ended."""
        has_ended = self.state == DeliveryState.EXPIRED or now_us >= self.created_us + 1_000 * self.ttl_ms
        return bool(self.ttl_ms and has_ended and (self.head or decode_topic_record(self.body).ttl_is_deadline))


class LostMessages:
    """The latest lost messages, bounded in items and bytes: the oldest is forgotten first.

    >>> lost = LostMessages(items_max=1, bytes_max=1_000)
    >>> first, second = (LostMessage("ann", n, 0, 0, "orders", "", b"", 0, b"7", 0, "failed", "", True) for n in (1, 2))
    >>> [each.id for each in lost.add(first)], [each.id for each in lost.add(second)]
    ([], ['ann:1'])
    """

    def __init__(self, items_max: int, bytes_max: int) -> None:
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._messages: OrderedDict[str, LostMessage] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._messages)

    def add(self, message: LostMessage, room_bytes: float = math.inf) -> list[LostMessage]:
        """Add a message, and return the oldest messages that are evicted to stay within the limits.

        ``room_bytes`` lowers the byte limit for this call. If the new message alone exceeds that limit, all messages
        are evicted, including the new message.
        """
        bytes_max = min(self._bytes_max, room_bytes)
        self.take(message.id)
        self._messages[message.id] = message
        self._bytes += message.size_bytes
        forgotten: list[LostMessage] = []
        while self._messages and (len(self._messages) > self._items_max or self._bytes > bytes_max):
            oldest = self.take(next(iter(self._messages)))
            assert oldest is not None
            forgotten.append(oldest)
        return forgotten

    def restore(self, messages: Iterable[LostMessage]) -> list[LostMessage]:
        """Load the messages stored before a restart, and return those that exceed the current limits."""
        forgotten: list[LostMessage] = []
        for message in sorted(messages, key=lambda each: each.ended_us):
            forgotten += self.add(message)
        return forgotten

    def get(self, message_id: str) -> LostMessage | None:
        """Return a message; None when it is not there."""
        return self._messages.get(message_id)

    def take(self, message_id: str) -> LostMessage | None:
        """Forget a message and return it; None when it is not there."""
        message = self._messages.pop(message_id, None)
        if message is not None:
            self._bytes -= message.size_bytes
        return message

    def all(self) -> list[LostMessage]:
        """Return the messages in the order in which they were lost."""
        return list(self._messages.values())
