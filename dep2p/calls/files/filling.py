"""Receives the content of a single file into its part, from ANSWER to END."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import anyio
from anyio.to_thread import run_sync

from dep2p.base.system.files import read_at
from dep2p.calls.files.blocks import BlockAssembly, find_blocks
from dep2p.calls.files.partial_file import BATCH_ITEMS, PartialFile
from dep2p.calls.files.steps import next_step
from dep2p.calls.files.storing import Declined
from dep2p.calls.files.transfer import HASH_BYTES_PER_S_MIN, FileTransfer, OnProgress, TransferStream
from dep2p.errors import Dep2pError, StreamClosedError
from dep2p.protocols.messaging.file_blocks import BlockPlan
from dep2p.protocols.messaging.file_transfer import (
    DATA_ITEM_BYTES_MAX,
    FileBlocks,
    FileData,
    FileEnd,
    FileReceiver,
    FileStart,
)

IDLE_S: Final = 120.0
"""The idle timeout of a sender. Before START it needs time to read back the bytes that it sent earlier."""
ITEM_S: Final = DATA_ITEM_BYTES_MAX / 1_024
"""How long a data item takes on a quarter of 32 kbit/s. The receiver sees nothing of it before its last byte."""
_BATCH_S: Final = 0.5
"""On a slow link a batch is written before it is full, so that the progress moves."""


async def next_item(stream: TransferStream, idle_s: float = IDLE_S) -> bytes:
    """Return the sender's next item. Raises StreamClosedError."""
    with anyio.move_on_after(idle_s):
        async for item in stream:
            return item
        raise StreamClosedError("the sender closed the stream")
    raise StreamClosedError(f"the sender sent nothing for {idle_s:g} s")


class PartFilling:
    """The receiver's side of one stream, after an OFFER that it accepts."""

    def __init__(self, stream: TransferStream, core: FileReceiver, part: PartialFile, progress: OnProgress) -> None:
        assert core.offer is not None
        self._stream, self._core, self._part, self._progress = stream, core, part, progress
        self._shown = FileTransfer(part.target, stream.peer, core.offer.size, 0, 0)
        self._assembly: BlockAssembly | None = None
        self._told_s = anyio.current_time()

    async def run(self, old_version: tuple[int, int] | None) -> tuple[FileTransfer, bytes]:
        """Return the last progress, and the sender's checksum. ``old_version`` is that of `SingleFile`."""
        core, part, stream = self._core, self._part, self._stream
        block_bytes = 0 if old_version is None else old_version[1]
        answer = core.answer_item(part.received, part.digest(), is_resumed=part.is_resumed, block_bytes=block_bytes)
        await stream.send(answer)
        start = core.on_item(await next_item(stream, IDLE_S + self._shown.size_bytes / HASH_BYTES_PER_S_MIN))
        assert isinstance(start, FileStart)  # the core accepts nothing else now
        if start.offset != part.received:
            await run_sync(part.restart)
        self._shown = replace(self._shown, started_at_bytes=start.offset)
        self._report()
        if start.lists_blocks and old_version is not None:
            await self._agree_on_gaps(*old_version)
        end = await self._take_data()
        return self._shown, end.sha256

    async def _agree_on_gaps(self, descriptor: int, block_bytes: int) -> None:
        held: dict[bytes, int] = {}
        await self._work(find_blocks(descriptor, block_bytes, held))
        plan = BlockPlan(self._part.received, self._shown.size_bytes)
        while not plan.is_complete:
            blocks = self._core.on_item(await next_item(self._stream))
            assert isinstance(blocks, FileBlocks)
            plan.add(blocks.listed, held)
            await self._show_life()
        held.clear()
        for item in self._core.gaps_items(plan):
            await self._stream.send(item)
        self._shown = replace(self._shown, reused_bytes=plan.kept_bytes)
        self._assembly = BlockAssembly(plan, partial(read_at, descriptor), self._part.write)
        await self._write([])

    async def _take_data(self) -> FileEnd:
        core, batch, written_s = self._core, list[bytes](), anyio.current_time()
        while True:
            if core.owes_ready:
                self._part.keeps_empty_part = True
                await self._stream.send(core.ready_item())
            try:
                event = core.on_item(await next_item(self._stream, IDLE_S + ITEM_S))
            except Dep2pError, anyio.get_cancelled_exc_class():
                if self._assembly is None:  # keep what has come. With held blocks around it, that could take long
                    with anyio.CancelScope(shield=True), suppress(Declined, OSError):
                        await run_sync(self._part.write, batch)
                raise
            if isinstance(event, FileData):
                batch.append(event.data)
            is_due = len(batch) >= BATCH_ITEMS or anyio.current_time() - written_s >= _BATCH_S
            if batch and (is_due or core.owes_ready or isinstance(event, FileEnd)):
                await self._write(batch)
                batch, written_s = [], anyio.current_time()
            if isinstance(event, FileEnd):
                return event

    async def _write(self, batch: list[bytes]) -> None:
        if self._assembly is None:
            await run_sync(self._part.write, batch)
            self._report()
        else:
            await self._work(self._assembly.feed(batch))

    async def _work(self, work: Iterator[bytes | None]) -> None:
        is_done = False
        while not is_done:
            _, is_done = await next_step(work)
            self._report()
            await self._show_life()

    async def _show_life(self) -> None:
        """With blocks, the sender may have nothing to send while this side reads and copies a large file."""
        if anyio.current_time() - self._told_s >= _BATCH_S:
            self._told_s = anyio.current_time()
            await self._stream.send(self._core.working_item())

    def _report(self) -> None:
        self._shown = replace(self._shown, done_bytes=self._part.received)
        self._progress(self._shown)
