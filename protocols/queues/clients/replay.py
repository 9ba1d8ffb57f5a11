"""The steps of browsing and importing that a node and a daemon's client share. No I/O of its own."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from dep2p.protocols.queues.admin import BrowseMessages, ExportPage, MessageInfo

_BATCH_ITEMS: Final = 256
_BATCH_BYTES: Final = 262_144


async def browsed(
    ask: Callable[[BrowseMessages], Awaitable[ExportPage]], request: BrowseMessages
) -> AsyncGenerator[MessageInfo]:
    """Yield the messages of all pages."""
    while True:
        page = await ask(request)
        for message in page.messages:
            yield message
        if not page.after:
            return
        request = replace(request, after=page.after)


def chosen_messages(messages: Iterable[MessageInfo], finished: bool | None) -> Iterator[MessageInfo]:
    """Yield the messages that an import publishes. Raises ``ValueError`` at a finished one without a choice."""
    for message in messages:
        if message.state != "finished" or finished:
            yield message
        elif finished is None:
            raise ValueError(
                f"the message {message.id} is finished, and would run again: pass finished=False to skip such "
                "messages, or finished=True to publish them too"
            )


def import_batches(messages: Iterable[MessageInfo], items_max: int) -> Iterator[list[MessageInfo]]:
    """Yield exported messages in batches that each broker takes at once. Damaged ones are left out."""
    batch: list[MessageInfo] = []
    size = 0
    for message in messages:
        if message.state == "damaged":
            continue
        own = len(message.body) + len(repr((message.key, message.tags, message.headers_json)))
        if batch and (len(batch) >= min(items_max, _BATCH_ITEMS) or size + own > _BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(message)
        size += own
    if batch:
        yield batch


def delay_left_s(message: MessageInfo, now_s: float) -> float:
    """Return the delay that keeps an exported message's due time. ``now_s``: Unix seconds."""
    return max(0.0, message.due_s - now_s)
