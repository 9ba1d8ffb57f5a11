"""Refuses a queue's first channel if its filter would delete the messages that have waited for a channel."""

from collections.abc import Mapping
from typing import Final

import trio

from dep2p.node.queues.broker.filtered_backlogs import ReadPage
from dep2p.protocols.queues.filters import Filter
from dep2p.protocols.queues.queue import Queue

_PAGE_ITEMS: Final = 256
_PAGE_BYTES: Final = 1 << 20
_CHECKED_MAX: Final = 100_000
"""A longer check could outlast the request of a consumer, which would then begin it again and again."""


async def require_no_loss(queue: Queue, filter_text: str, ack_floors: Mapping[int, int], read_page: ReadPage) -> None:
    """Raise ``ValueError`` unless a new channel's filter may delete none of the messages behind its ack floors."""
    if not filter_text or queue.channels or queue.options.capture:  # a capture keeps its history for later channels
        return
    filter_, checked = Filter(filter_text), 0
    for log in list(queue.logs.values()):
        first, last = ack_floors.get(log.id, log.trimmed) + 1, log.visible
        while first <= last:
            if checked >= _CHECKED_MAX:
                raise _refusal(f"may delete waiting messages, of which only the first {_CHECKED_MAX:,} were checked")
            seqs = range(first, min(last + 1, first + _PAGE_ITEMS))
            if all(seq in log.rows for seq in seqs):
                messages = [log.rows[seq] for seq in seqs]
                await trio.lowlevel.checkpoint()
            else:
                messages = await read_page(log, first, _PAGE_ITEMS, _PAGE_BYTES)
            if not all(filter_.matches(each.attributes, each.body) for each in messages):
                raise _refusal("would delete waiting messages that it does not match")
            checked += len(messages)
            first = messages[-1].seq + 1 if messages else last + 1


def _refusal(danger: str) -> ValueError:
    return ValueError(
        f"this is the queue's first channel, so its filter {danger}. To keep them, first create a channel without a "
        "filter, and then this one from the start. To drop them, create this one with `dep2p queue create-channel "
        "--drop-unmatched` (drop_unmatched=True)"
    )
