"""The rows of an outbox that wait for a shard which is stopped or lost, while the other rows go on. Pure.

The first batch keeps its number and its publisher id, because the shard may have taken it. All later rows of that shard
wait behind it, without a number.
"""

from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

from dep2p.protocols.queues.names import logical_partition
from dep2p.protocols.queues.ordering.key_queues import key_of
from dep2p.protocols.queues.wire.frames import WireMessage


class OutboxRelayBatch(Struct, frozen=True):
    """Messages of one queue that a relay publishes together."""

    publisher: bytes
    """The id under which the queues know the number."""
    number: int
    """The sequence number of its first message, by which the queue recognizes a batch that is sent again."""
    queue: str
    destination: str
    """The only node that the batch may be sent to; "" for a queue on one node, which needs no destination."""
    ids: list[int]
    """The rows of the messages."""
    messages: list[WireMessage]


class OutboxRefusal(Struct, frozen=True):
    """Why a queue has not taken a batch."""

    kind: str
    """The class of the error."""
    text: str
    awaits_queue: bool = False
    """The queue does not exist, and the rows go once it does. Other refusals are final."""


class AwayShard:
    """The rows that wait for one shard."""

    def __init__(self, queue: str, destination: str, publisher: bytes, why: str) -> None:
        self.queue: str = queue
        self.destination: str = destination
        self.publisher: bytes = publisher
        """The id under which the first batch was sent."""
        self.why: str = why
        """The failure of the first batch."""
        self.first: OutboxRelayBatch | None = None
        """The batch that tries the shard. None if its rows were deleted."""
        self.outcome: Literal["taken", "not taken"] | None = None
        """What has become of that batch. With an outcome, the rows go on."""
        self.is_tried: bool = False
        self._logical: set[int] = set()

    @classmethod
    def of(cls, batch: OutboxRelayBatch, why: str) -> "AwayShard":
        """Begin the wait with a batch that has failed."""
        shard = cls(batch.queue, batch.destination, batch.publisher, why)
        shard.first = batch
        return shard

    def add(self, attributes: Iterable[bytes]) -> None:
        """Note the keys of rows that wait."""
        self._logical.update(logical_partition(key) for each in attributes if (key := key_of(each)))

    def is_at(self, destination: str) -> bool:
        """Whether a destination is this shard, on any node."""
        return destination.split(" ")[::2] == self.destination.split(" ")[::2]

    def holds_up(self, batch: OutboxRelayBatch) -> bool:
        """Whether a batch has to wait too. An expansion may have given a key of the waiting rows another shard."""
        if batch.queue != self.queue:
            return False
        if self.is_at(batch.destination):
            return True
        keys = (key for each in batch.messages if (key := key_of(each.attributes)))
        return bool(batch.destination) and any(logical_partition(key) in self._logical for key in keys)
