"""The column ``error`` of an outbox's rows: why a row is not published. Only this module knows its text.

The column also holds the state of a row that waits, and for a shard the publisher id of its first batch. Those have no
columns of their own, because the table is the app's: a relay may lack the right to alter it, and a relay of 0.16.0 may
take it over at any time. That relay reads and writes only this text, so a second place would be outdated after its
turn, and a batch that goes again under a wrong id is published twice.
"""

from typing import Final

from dep2p.calls.app_outbox.away_shards import AwayShard, OutboxRefusal

_TEXT_CHARS: Final = 500
_FOR_QUEUE: Final = "QueueNotFoundError: waits for its queue"
_FOR_SHARD: Final = "waits for its shard ("

WAITS_FOR_QUEUE: Final = f"{_FOR_QUEUE}%"
"""A pattern for ``like``. Rows that earlier releases refused do not match, and stay: their work may be done by now."""
WAITS_FOR_SHARD: Final = f"{_FOR_SHARD}%"
"""A pattern for ``like``."""
DAMAGED: Final = (
    "its checksum is wrong: the row is damaged or was edited. To publish it, set checksum and error to null"
)


def encode_refusal(refusal: OutboxRefusal) -> str:
    """Return the error of a row that its queue has not taken."""
    return f"{_FOR_QUEUE if refusal.awaits_queue else refusal.kind}: {refusal.text}"[:_TEXT_CHARS]


def encode_wait(shard: AwayShard) -> str:
    """Return the error of all rows that wait for a shard. Statements find the rows by it."""
    return f"{_FOR_SHARD}{shard.publisher.hex()}): {shard.why[:_TEXT_CHARS]}"


def decode_wait(queue: str, destination: str, error: str) -> AwayShard:
    """Return the shard for which a row waits. Raises ``ValueError``."""
    publisher, _, why = error.removeprefix(_FOR_SHARD).partition("): ")
    return AwayShard(queue, destination, bytes.fromhex(publisher), why)
