"""Converts between a waiting message and its row in the outbox's file, also as earlier releases wrote that."""

from collections.abc import Iterable
from typing import Final

import trio

from dep2p.base.limits import delivery_age_s
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.receipts import Receipt
from dep2p.protocols.delivery.lanes import split_key
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.storage.delivery_store import DEFAULT_TTL, OutboxRow
lazy from dep2p.node.delivery.old_publishes import as_record

_TTL_MAX_S: Final = 1e12
"""The setting may be infinite, which the column cannot hold."""
_DEFAULT_OF_0_15_MS: Final = 30 * 86_400_000 + 1
"""What release 0.15.0 wrote instead of `DEFAULT_TTL`. Earlier ones wrote 0.

Such rows are converted as they are read. Rewriting the file would need its size twice more on disk, and a device with a
large backlog could accept no message until it had that room.
"""
_EARLIER_TTL_S: Final = 300.0
"""The default time to live up to release 0.14.0. Its messages keep that, so that an upgrade revives no old command."""


def stored_ttl(context: DeliveryContext, message: Receipt) -> tuple[int, int]:
    """Return what a message's row needs for its time to live: a flag to add to its ``flags``, and its ``ttl_ms``."""
    if message.ttl_s:
        return 0, round(message.ttl_s * 1_000)
    return DEFAULT_TTL, round(min(delivery_age_s(context.limits), _TTL_MAX_S) * 1_000)


def stored_receipts(context: DeliveryContext, key: str, rows: Iterable[OutboxRow]) -> list[Receipt]:
    """Rebuild the receipts of a lane's messages from their stored rows."""
    (peer, lane), now = split_key(key), trio.current_time()
    found: list[Receipt] = []
    context.ages.review()
    earlier_ttls_s = {_DEFAULT_OF_0_15_MS: 0.0, 0: _EARLIER_TTL_S if context.limits.delivery_age_max_s is None else 0.0}
    for row in rows:
        created_s = now - context.ages.age_s(row.created_us, now)
        topic = row.topic if row.head else decode_topic_record(row.body).topic
        ttl_s = 0.0 if row.flags & DEFAULT_TTL else earlier_ttls_s.get(row.ttl_ms, row.ttl_ms / 1_000)
        content = row.head, row.flags & ~DEFAULT_TTL, row.body
        fields = *(as_record(*content) if row.head and row.topic else content), created_s, True, ttl_s, row.number
        found.append(Receipt(*fields, peer=peer, name=row.name or topic, topic=topic, lane=lane))
    return found
