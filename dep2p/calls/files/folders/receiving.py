"""Receives the pages of a folder over one stream."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Final, NamedTuple

import anyio
from anyio.to_thread import run_sync

from dep2p.base.seams import time
from dep2p.calls.files.folders.store import FolderStore, StagedFile
from dep2p.calls.files.steps import STEP_BYTES, STEP_S, next_step
from dep2p.calls.files.transfer import HASH_BYTES_PER_S_MIN, FileTransfer, FolderTotals, OnProgress, TransferStream
from dep2p.protocols.messaging.folder_transfer import (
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
    sender_records,
    weight,
)

Storing = Callable[[Sequence[tuple[FileTransfer, int]]], AbstractAsyncContextManager[set[int]]]
"""Surrounds the renaming of some files, each given with its time. The block adds the positions of those that it has
stored to the set. Raises ``OSError`` at its start if the files must not be stored."""

_HELD_RECORDS_MAX: Final = 4_096


class FolderListeners(NamedTuple):
    """Who learns of a folder's course. ``on_refusal`` gets the path in the inbox, the code and the text."""

    progress: OnProgress
    on_refusal: Callable[[str, str, str], None]
    storing: Storing


class FolderReception:
    """The receiver's side of one stream, after its ANSWER. ``ahead``: the files and bytes of the OFFER."""

    def __init__(
        self,
        stream: TransferStream,
        store: FolderStore,
        folder: Path,
        ahead: tuple[int, int],
        listeners: FolderListeners,
    ) -> None:
        self._stream = stream
        self._store = store
        self._folder = folder
        self._files, self._size_bytes = ahead
        self._listeners = listeners
        self._rounds = PageRounds()
        self._stored = self._unchanged = self._refused = self._done_bytes = self._new_bytes = 0

    async def run(self, next_item: Callable[[float], Awaitable[bytes]]) -> FileTransfer:
        """Receive all pages, and return the totals. Raises Dep2pError, `Declined` and ``OSError``.

        ``next_item`` is given the seconds for which the sender may be hashing, on top of its usual timeout.
        """
        rounds, began_s = self._rounds, time.monotonic()
        self._listeners.progress(self._progress())
        held: list[SenderRecord] = []
        held_bytes, acted_s, hash_s = 0, anyio.current_time(), 0.0
        while True:
            item = await next_item(hash_s)
            for record in sender_records(item):
                rounds.from_sender(record)
                if not isinstance(record, WorkingRecord):
                    held.append(record)
            if held and isinstance(finish := held[-1], FinishRecord):
                files = self._stored + self._unchanged
                totals = FolderTotals(files, self._stored, self._unchanged, finish.skipped)
                return self._transfer(self._done_bytes, self._done_bytes, totals, time.monotonic() - began_s)
            held_bytes += len(item)
            is_full = held_bytes >= STEP_BYTES or len(held) >= _HELD_RECORDS_MAX
            is_long = rounds.round in (FolderRound.BLOCKS, FolderRound.DATA)
            is_due = is_long and (is_full or anyio.current_time() - acted_s >= STEP_S)
            if is_due or not rounds.is_senders_turn:
                await self._act(held)
                held, held_bytes, acted_s = [], 0, anyio.current_time()
                if rounds.round is not FolderRound.DATA or not hash_s:
                    hash_s = max((each.size or 0 for each in self._store.page), default=0) / HASH_BYTES_PER_S_MIN

    async def _act(self, records: list[SenderRecord]) -> None:
        rounds, store = self._rounds, self._store
        answers = await self._work(self._refreshed(store.take(records)))
        if not rounds.is_senders_turn:
            if rounds.is_last_round:
                await self._send(answers)
                answers = await self._work(store.tree.sync())
                store.end_page()
            rounds.from_receiver(TurnRecord())
            await self._send([*answers, TurnRecord()])
        else:
            await self._send([*answers, WorkingRecord(store.held_bytes)])

    def _refreshed(self, work: Iterator[ReceiverRecord | None]) -> Iterator[ReceiverRecord | None]:
        self._store.refresh()
        yield from work

    async def _work(self, work: Iterator[ReceiverRecord | None]) -> list[ReceiverRecord]:
        """Do some work, and store its files step by step. Send the answers, but return those of the last step."""
        store = self._store
        while True:
            answers, is_done = await next_step(work, weight)
            if store.staged:
                staged, store.staged = store.staged, []
                # Once a file has its name, the program must learn of it.
                with anyio.CancelScope(shield=True):
                    answers += await self._place(staged)
            self._count(answers)
            if is_done:
                return answers
            await self._send([*answers, WorkingRecord(store.held_bytes)])

    async def _place(self, staged: list[StagedFile]) -> list[StoredFileRecord | RefusedRecord]:
        outcomes: list[StoredFileRecord | RefusedRecord] | None = None
        try:
            async with self._listeners.storing([(self._file(each), each.stamp.mtime_ns) for each in staged]) as stored:
                outcomes = await run_sync(self._store.place, staged)
                stored.update(number for number, each in enumerate(outcomes) if isinstance(each, StoredFileRecord))
        except OSError as error:
            if outcomes is not None:
                raise
            return [self._store.refuse(each, error) for each in staged]
        for number in stored:
            begin = staged[number].begin
            self._stored += 1
            self._done_bytes += begin.size
            self._new_bytes += begin.size - begin.offset - begin.kept_bytes
        return outcomes

    def _file(self, staged: StagedFile) -> FileTransfer:
        begin, path = staged.begin, self._folder / staged.path
        sizes, sha256 = (begin.size, begin.size, begin.offset), staged.sha256.hex()
        return FileTransfer(path, self._stream.peer, *sizes, staged.seconds, sha256, reused_bytes=begin.kept_bytes)

    def _count(self, answers: list[ReceiverRecord]) -> None:
        store = self._store
        self._unchanged += len(store.present)
        self._done_bytes += sum(store.present)
        store.present.clear()
        for answer in answers:
            self._rounds.from_receiver(answer)
            if isinstance(answer, RefusedRecord):
                entry = store.page[answer.index]
                self._refused += 1
                self._files -= entry.size is not None
                self._size_bytes -= entry.size or 0
                self._listeners.on_refusal(f"{self._folder.name}/{entry.path}", answer.code, answer.text)
        self._listeners.progress(self._progress())

    def _progress(self) -> FileTransfer:
        done_bytes, files = self._done_bytes + self._store.held_bytes, self._stored + self._unchanged
        totals = FolderTotals(max(self._files, files), self._stored, self._unchanged, self._refused)
        return self._transfer(max(self._size_bytes, done_bytes), done_bytes, totals, 0.0)

    def _transfer(self, size_bytes: int, done_bytes: int, totals: FolderTotals, seconds: float) -> FileTransfer:
        present_bytes = self._done_bytes - self._new_bytes
        return FileTransfer(self._folder, self._stream.peer, size_bytes, done_bytes, present_bytes, seconds, "", totals)

    async def _send(self, records: Sequence[ReceiverRecord]) -> None:
        for item in packed(records):
            await self._stream.send(item)
