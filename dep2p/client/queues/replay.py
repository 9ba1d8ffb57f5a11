"""Importing and backups, over the control API."""

from base64 import b64encode
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread

from dep2p.base.seams import time
from dep2p.calls.queues.batch_room import BatchRoom, import_in_parts
from dep2p.client.queues.calls import BrokerCalls, queue_path
from dep2p.control.queues import BackupSummary, BatchMessage, NewQueueBatch, PublishedBatch
from dep2p.protocols.queues.admin import MessageInfo, QueueInfo
from dep2p.protocols.queues.clients.replay import delay_left_s
from dep2p.protocols.queues.wire.admin import reply_fields
lazy from dep2p.storage.sqlite.backup import complete, partial_file

_ROOM_TIMEOUT_S: Final = 600.0
"""How long a batch waits for queue space. The call's timeout is longer, so that the daemon reports the cause."""


async def import_messages(
    calls: BrokerCalls, queue: QueueInfo, messages: Iterable[MessageInfo], on_part: Callable[[int], None] | None = None
) -> int:
    """See `ClientQueues.import_messages`. ``on_part`` gets the size of each part that is stored."""
    path = f"{queue_path(queue.name)}/publishes"

    async def publish(part: Sequence[MessageInfo]) -> None:
        fields = reply_fields(NewQueueBatch(messages=tuple(map(_imported, part)), timeout_s=_ROOM_TIMEOUT_S))
        await calls.ask(PublishedBatch, "POST", path, fields, timeout_s=2 * _ROOM_TIMEOUT_S)
        if on_part is not None:
            on_part(len(part))

    return await import_in_parts(BatchRoom(calls.operate, queue.name), messages, queue.options.items_max, publish)


def _imported(message: MessageInfo) -> BatchMessage:
    return BatchMessage(
        body=b64encode(message.body).decode("ascii"),
        key=message.key,
        tags=message.tags,
        priority=message.priority,
        delay_s=delay_left_s(message, time.time()),
        headers=message.headers_json,
    )


async def backup(calls: BrokerCalls, path: Path) -> BackupSummary:
    """See `ClientQueues.backup`."""
    if "peer" in calls.params:
        raise ValueError("a member's store cannot be copied from here: make the backup with its own daemon")
    with partial_file(path) as partial:
        async with (
            calls.transport.opened("GET", "/v1/queue-backup") as body,
            await anyio.open_file(partial, "wb") as file,
        ):
            while piece := await body.piece():
                await file.write(piece)
        return await anyio.to_thread.run_sync(complete, partial, path)
