"""One attempt to send the rest of a folder, over one stream."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, Never

import anyio

from dep2p.base.concurrency.exception_groups import first_error
from dep2p.base.flag import Flag
from dep2p.base.seams import time
from dep2p.calls.files.attempt import TransferCourse
from dep2p.calls.files.folders.pages import FolderPages
from dep2p.calls.files.steps import next_step
from dep2p.calls.files.transfer import END_S, HASH_BYTES_PER_S_MIN, FileTransfer, TransferStream
from dep2p.calls.files.watching import AnnounceMove, StreamMotion, stall_limit_s, watch_path
from dep2p.errors import Dep2pError, FileTransferError, RequestTimeoutError, StreamClosedError
from dep2p.errors.outside_text import printable
from dep2p.protocols.messaging.file_transfer import (
    DATA_ITEM_BYTES_MAX,
    FileOffer,
    FileVerdict,
    OldReceiverError,
    folder_offer_item,
    folder_reply,
)
from dep2p.protocols.messaging.folder_transfer import (
    AbortRecord,
    BeginRecord,
    FinishRecord,
    FolderRound,
    PageRounds,
    ReceiverRecord,
    RefusedRecord,
    SenderRecord,
    StoredFileRecord,
    TurnRecord,
    WorkingRecord,
    packed,
    receiver_records,
    weight,
)
from dep2p.protocols.wire.levels import FOLDER_LINKS

_ITEM_BYTES_PER_S_MIN: Final = 1_024
"""A quarter of 32 kbit/s. An item that has left the node shows no progress until the receiver has all of it."""


def patience_s(pages: FolderPages, timeout_s: float, item_bytes: int = DATA_ITEM_BYTES_MAX) -> float:
    """Return how long nothing may move. Either side may be hashing or syncing the largest file meanwhile."""
    return stall_limit_s(timeout_s) + pages.largest_bytes / HASH_BYTES_PER_S_MIN + item_bytes / _ITEM_BYTES_PER_S_MIN


class FolderAttempt:
    """The sender's side of one stream."""

    def __init__(self, stream: TransferStream, pages: FolderPages, course: TransferCourse, timeout_s: float) -> None:
        self._stream = stream
        self._pages = pages
        self._course = course
        self._timeout_s = timeout_s
        self._rounds = PageRounds()
        self._motion = StreamMotion(stream, timeout_s, course.line.note_progress)
        self._answered = Flag(anyio.Event)
        self._held_bytes = self._item_bytes = 0

    async def run(self, name: str, transfer_id: bytes, announce_move: AnnounceMove) -> FileTransfer | FileVerdict:
        """Run the whole exchange. Raises RequestTimeoutError, StreamClosedError, FileTransferError, ProtocolError and
        ``OSError``."""
        stream, pages = self._stream, self._pages
        await stream.send(folder_offer_item(FileOffer(name, 0, transfer_id=transfer_id, folder=pages.ahead())))
        if isinstance(reply := await self._answer(name), FileVerdict):
            return reply
        self._course.begin(pages.progress(stream.peer))
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._listen)
                tasks.start_soon(self._watch_progress)
                tasks.start_soon(watch_path, stream, self._left_and_held, announce_move)
                while await self._send_page(level=reply):
                    pass
                tasks.cancel_scope.cancel()
        except ExceptionGroup as group:
            raise first_error(group) from None
        with anyio.move_on_after(END_S), suppress(Dep2pError):  # each page is confirmed already
            await self._send([FinishRecord(pages.skipped_count)])
            await stream.send_eof()
            async for _ in stream:
                pass  # the receiver's end, so that leaving the block is no abort
        return pages.result(stream.peer, time.monotonic() - self._course.started_s)

    async def _answer(self, name: str) -> FileVerdict | int:
        with anyio.move_on_after(self._timeout_s):
            async for item in self._stream:
                try:
                    return folder_reply(item)
                except OldReceiverError:
                    text = f"the receiver of {name} takes no folders: upgrade its program to dep2p 0.16.0 or later"
                    raise FileTransferError(text, "old_receiver") from None
            raise StreamClosedError("the receiver closed the stream before it answered")
        raise RequestTimeoutError(f"no data was transferred for {self._timeout_s:g} s")

    async def _send_page(self, level: int) -> bool:
        """Send one page until it is confirmed. Return False if there is none."""
        pages, rounds = self._pages, self._rounds
        await self._send_all(pages.fill(takes_links=level >= FOLDER_LINKS))
        if not pages.page:
            return False
        await self._end_round(pages.entries())
        if rounds.round is FolderRound.DIGESTS:
            await self._end_round(await self._send_all(pages.digests(sorted(rounds.asked))))
        if rounds.round is FolderRound.BLOCKS:
            await self._end_round(await self._send_all(pages.blocks(list(rounds.wanted.values()))))
        if rounds.round is FolderRound.DATA:
            await self._end_round(await self._send_all(pages.data(list(rounds.wanted.values()), rounds.gaps)))
        pages.confirm()
        self._course.advances += 1
        self._report()
        return True

    async def _send_all(self, work: Iterator[SenderRecord | None]) -> list[SenderRecord]:
        """Send the records of some work, but return those of its last step."""
        while True:
            try:
                records, is_done = await next_step(work, weight)
            finally:
                self._pages.settle_unread()
            if is_done:
                return records
            await self._send(records or [WorkingRecord()])

    async def _end_round(self, records: Sequence[SenderRecord]) -> None:
        self._answered.clear()
        await self._send([*records, TurnRecord()])
        await self._answered.wait()
        self._item_bytes = 0

    async def _send(self, records: Sequence[SenderRecord]) -> None:
        for record in records:
            self._rounds.from_sender(record)
            if isinstance(record, BeginRecord):
                self._pages.note_begun(record)
        for item in packed(records):
            self._item_bytes = max(self._item_bytes, len(item))
            await self._stream.send(item)

    async def _listen(self) -> Never:
        async for item in self._stream:
            self._motion.note_move()
            for record in receiver_records(item):
                self._take(record)
            self._report()
        raise StreamClosedError("the receiver closed the stream")

    def _take(self, record: ReceiverRecord) -> None:
        pages, rounds = self._pages, self._rounds
        if isinstance(record, TurnRecord) and rounds.round is not FolderRound.DATA and not rounds.is_senders_turn:
            pages.settle_present(but=rounds.asked | rounds.wanted.keys())
        rounds.from_receiver(record)
        match record:
            case StoredFileRecord(index):
                pages.settle_stored(index)
                self._held_bytes = 0
            case RefusedRecord(index, code, text):
                pages.settle_skipped(index, code, text)
            case AbortRecord(code, text):
                why = printable(text)
                raise FileTransferError(f"the receiver did not accept {pages.folder.name}: {why}", code, refusal=why)
            case WorkingRecord(held_bytes):
                self._held_bytes = held_bytes
            case TurnRecord():
                self._held_bytes = 0
                self._answered.set()
            case _:
                pass

    def _report(self) -> None:
        self._course.report_folder(self._pages.progress(self._stream.peer, self._held_bytes))

    def _left_and_held(self) -> tuple[int, int]:
        now = self._pages.progress(self._stream.peer, self._held_bytes)
        return now.size_bytes - now.done_bytes, self._held_bytes

    async def _watch_progress(self) -> Never:
        while True:
            still_s = await self._motion.look()
            in_flight_bytes = 0 if self._rounds.is_senders_turn else self._item_bytes
            if still_s >= patience_s(self._pages, self._timeout_s, in_flight_bytes):
                raise RequestTimeoutError(f"no data was transferred for {self._timeout_s:g} s")
