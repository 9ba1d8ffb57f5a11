"""Receives the files of members into one directory."""

import errno
import logging
import os
from collections import Counter, deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, Self

import anyio
import anyio.lowlevel
from anyio.to_thread import run_sync

from dep2p.base.concurrency.exception_groups import unwrap_single
from dep2p.base.own_loop import OwnLoop
from dep2p.base.seams import time
from dep2p.base.system.process import IS_WINDOWS
from dep2p.calls.files.backlog import FileBacklog, UnreadFile
from dep2p.calls.files.folders.backlog import FolderBacklog, UnreadEntry
from dep2p.calls.files.folders.receiving import FolderListeners, FolderReception, Storing
from dep2p.calls.files.folders.store import FolderStore, InboxRules
from dep2p.calls.files.options import ReceiveFileOptions
from dep2p.calls.files.partial_file import BATCH_ITEMS, PartialFile, already_there
from dep2p.calls.files.parts import KnownParts
from dep2p.calls.files.storing import Declined, ReceiveBounds, check_encodable, refusal_for
from dep2p.calls.files.transfer import (
    END_S,
    HASH_BYTES_PER_S_MIN,
    TRANSFERS_PER_PEER_MAX,
    FileTransfer,
    OnProgress,
    TransferStream,
)
from dep2p.errors import Dep2pError, StreamClosedError
from dep2p.errors.outside_text import one_line
from dep2p.protocols.messaging.file_transfer import (
    DATA_ITEM_BYTES_MAX,
    FileData,
    FileEnd,
    FileMove,
    FileOffer,
    FileReceiver,
    FileStart,
    FileVerdict,
    FileVerdictCode,
)
from dep2p.protocols.messaging.folder_transfer import AbortRecord, packed
from dep2p.types import parse_peer_id

TRANSFERS_MAX: Final = 16
_UNREAD_MAX: Final = 1_024
"""The most files that may wait for the program's loop. Further senders then wait too."""
_BATCH_S: Final = 0.5
"""On a slow link a batch is written before it is full, so that the progress moves."""
_STORED_MAX: Final = 1_024
"""The latest transfers that a receiver remembers, for senders that have missed the verdict."""
_PREDECESSOR_S: Final = 5.0
"""How often to look whether an earlier receiver in the directory has ended, and has left files."""
_OFFER_S: Final = 30.0
_IDLE_S: Final = 120.0
"""The idle timeout of a sender. Before START it needs time to read back the bytes that it sent earlier."""
_ITEM_S: Final = DATA_ITEM_BYTES_MAX / 1_024
"""How long a data item takes on a quarter of 32 kbit/s. The receiver sees nothing of it before its last byte."""
_PRESENT: Final = "the file is already present"

_logger = logging.getLogger("dep2p.messaging")


class FailedTransfer(NamedTuple):
    """A file that did not arrive. ``name`` is None if the sender's offer was not read."""

    peer: str
    name: str | None
    reason: str
    detail: str


class _ArrivingFiles:
    """The files that an earlier run has left, and then the new ones."""

    def __init__(
        self, backlog: FileBacklog, folders: FolderBacklog, new: AsyncIterator[UnreadFile | UnreadEntry]
    ) -> None:
        self.left: deque[UnreadFile] = deque()
        self.has_loop = False
        self._backlog = backlog
        self._folders = folders
        self._new = new
        self._in_work: list[UnreadFile | UnreadEntry] = []
        self._own_loop = OwnLoop()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> FileTransfer:
        self._own_loop.check()
        self.has_loop = True
        self.finish()
        while True:
            if self.left:
                await anyio.lowlevel.checkpoint()
            unread = self.left.popleft() if self.left else await anext(self._new)
            if self._backlog.take(unread) if isinstance(unread, UnreadFile) else self._folders.take(unread):
                self._in_work.append(unread)
                return unread.file

    def finish(self) -> None:
        """Strike off what the loop has got: it asks for more, or its block has ended without an error."""
        while self._in_work:
            if isinstance(unread := self._in_work.pop(), UnreadFile):
                self._backlog.finish(unread)
            else:
                self._folders.finish(unread)


@asynccontextmanager
async def received_files(
    accepting: AbstractAsyncContextManager[AsyncIterator[TransferStream]],
    name: str,
    directory: Path,
    options: ReceiveFileOptions,
    progress: OnProgress | None,
) -> AsyncGenerator[AsyncIterator[FileTransfer]]:
    """See `Client.receive_files`."""
    inbox, room = _prepared_inbox(directory, options), anyio.Semaphore(_UNREAD_MAX)
    arrived, files = anyio.create_memory_object_stream[UnreadFile | UnreadEntry]()
    key = f"{name} {options.get('sender') or ''}"
    backlog, folders = FileBacklog(directory, key), FolderBacklog(directory, key)
    arrivals = _ArrivingFiles(backlog, folders, files)

    async def take(stream: TransferStream) -> None:
        listed: list[UnreadFile] = []
        await inbox.take(
            stream, progress or _ignore, _log_failure, lambda file: listed.append(backlog.add(file)), folders.storing
        )
        for unread in listed:
            await arrived.send(unread)
        room.release()

    async def follow_predecessor() -> None:
        while backlog.has_predecessor or folders.has_predecessor:
            await anyio.sleep(_PREDECESSOR_S)
            await folders.inherit()
            for unread in backlog.inherit(await run_sync(backlog.find_lists)):
                await arrived.send(unread)

    async def read_folders() -> None:
        while True:
            for unread in await folders.next_files():
                await arrived.send(unread)

    async def take_all(streams: AsyncIterator[TransferStream]) -> None:
        async for stream in streams:
            await room.acquire()
            group.start_soon(take, stream)

    try:
        with arrived, files, unwrap_single():
            async with accepting as streams, anyio.create_task_group() as group:
                arrivals.left += backlog.inherit(await run_sync(backlog.find_lists))
                await folders.inherit()
                group.start_soon(read_folders)
                group.start_soon(follow_predecessor)
                group.start_soon(take_all, streams)
                yield arrivals
                arrivals.finish()
                group.cancel_scope.cancel()
        if not arrivals.has_loop:  # the program only wants the files stored
            backlog.discard_own()
            folders.discard_own()
    finally:
        arrivals.left.clear()
        if (count := backlog.close() + folders.close()) and arrivals.has_loop:
            _logger.warning("files in %s wait for the next receive_files: %d", one_line(str(directory)), count)


def _prepared_inbox(directory: Path, options: ReceiveFileOptions) -> "FileInbox":
    """Check the options, and create the directory. Raises ``ValueError`` and ``OSError``."""
    if IS_WINDOWS:  # it renames no open file, and names such as C:x or NUL leave the directory there
        raise OSError(errno.ENOTSUP, "files cannot be received on Windows: run the program in WSL")
    usual, sender = ReceiveBounds(), options.get("sender")
    bounds = ReceiveBounds(
        options.get("file_bytes_max", usual.file_bytes_max), options.get("free_bytes_min", usual.free_bytes_min)
    )
    if bounds.file_bytes_max < 0 or bounds.free_bytes_min < 0:
        raise ValueError("file_bytes_max and free_bytes_min cannot be negative")
    try:
        only = None if sender is None else parse_peer_id(sender)
    except ValueError:
        raise ValueError(
            f"sender is {sender!r}: give a whole peer id, such as the `peer` of one of `members()`"
        ) from None
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)  # a file's mode does not travel
    if not os.access(directory, os.W_OK | os.X_OK):
        raise PermissionError(errno.EACCES, "the directory is not writable", str(directory))
    return FileInbox(directory, bounds, force=options.get("overwrite", False), only=only)


def _ignore(_progress: FileTransfer) -> None:
    pass


@asynccontextmanager
async def _unlisted(_files: Sequence[tuple[FileTransfer, int]]) -> AsyncGenerator[set[int]]:
    yield set()


def _log_failure(failed: FailedTransfer) -> None:
    if failed.reason == FileVerdictCode.BUSY.value:  # its sender tries again, or reports the refusal itself
        return
    _logger.warning(
        "%s from %s was not received: %s", one_line(failed.name or "a file"), failed.peer, one_line(failed.detail)
    )


@dataclass(slots=True)
class _Attempt:
    """The stream on which a transfer runs."""

    on_stored: OnProgress
    scope: anyio.CancelScope = field(default_factory=anyio.CancelScope)
    ended: anyio.Event = field(default_factory=anyio.Event)
    is_storing: bool = False
    """Once the file is being given its name, the attempt must end by itself, or nobody would learn of the file."""


class FileInbox:
    """Takes transfers into one directory."""

    def __init__(self, directory: Path, bounds: ReceiveBounds, *, force: bool, only: str | None) -> None:
        self._directory = directory
        self._bounds = bounds
        self._force = force
        self._only = only
        self._parts = KnownParts(directory)
        self._running: Counter[str] = Counter()
        self._slots = anyio.Semaphore(TRANSFERS_MAX)
        self._attempts: dict[tuple[str, bytes], _Attempt] = {}
        self._stored: dict[tuple[str, bytes | None], bytes] = {}
        """The digests of the latest files, by sender and transfer id."""

    async def take(
        self,
        stream: TransferStream,
        progress: OnProgress,
        on_failure: Callable[[FailedTransfer], None],
        on_stored: OnProgress = _ignore,
        storing: Storing = _unlisted,
    ) -> FileTransfer | None:
        """Receive a file or a folder. An error goes to ``on_failure``, ends only this transfer, and returns None.

        The result is also None if the transfer goes on over another stream, or has ended on an earlier one.
        ``on_stored`` gets a single file before its sender is confirmed, and ``storing`` those of a folder.
        """
        peer = str(stream.peer)
        core = FileReceiver()
        cancellation: BaseException | None = None

        def report(reason: str, detail: str) -> None:
            on_failure(FailedTransfer(peer, None if core.offer is None else core.offer.name, reason, detail))

        def report_entry(name: str, reason: str, detail: str) -> None:
            on_failure(FailedTransfer(peer, name, reason, detail))

        listeners = FolderListeners(progress, report_entry, storing)
        try:
            try:
                if self._only is not None and peer != self._only:
                    raise Declined(FileVerdictCode.REFUSED, "files from this peer are not accepted here")
                return await self._serve(stream, core, listeners, on_stored)
            except Declined as reason:
                is_unproven = core.offer is not None and core.offer.sha256 is None and core.offer.folder is None
                asks_again = reason.code is FileVerdictCode.EXISTS and is_unproven
                if not asks_again:  # a sender without checksum asks again with it, since this may be the same file
                    report(reason.code.value, str(reason))
                await _conclude(stream, core, FileVerdict(reason.code, str(reason)))
            except OSError as error:
                refusal = refusal_for(error)
                report(refusal.code.value, str(refusal))
                await _conclude(stream, core, FileVerdict(refusal.code, str(refusal)))
        except Dep2pError as error:
            interrupted = isinstance(error, StreamClosedError)
            report("interrupted" if interrupted else "failed", str(error))
        except anyio.get_cancelled_exc_class() as error:
            cancellation = error  # raised after the close, which would warn: the sender takes no end for a verdict
        finally:
            with suppress(Dep2pError):
                await stream.aclose()
        if cancellation is not None:
            raise cancellation
        return None

    async def _serve(
        self, stream: TransferStream, core: FileReceiver, listeners: FolderListeners, on_stored: OnProgress
    ) -> FileTransfer | None:
        peer = str(stream.peer)
        first = core.on_item(await _next(stream, _OFFER_S))
        assert isinstance(first, FileOffer | FileMove)  # the core accepts nothing else first
        if first.transfer_id is not None:
            await self._end_attempt(peer, first.transfer_id)
        if isinstance(first, FileMove):
            with suppress(Dep2pError):
                await _end_stream(stream)
            return None
        if (digest := self._stored.get((peer, first.transfer_id))) is not None:
            with suppress(Dep2pError):  # the file has arrived, even if its sender again does not learn that
                await _agree_on_present(stream, core, first, digest)
                await _conclude(stream, core, FileVerdict(FileVerdictCode.OK, _PRESENT, digest))
            return None
        # This comes before the slot: a refused peer must not keep slots from others.
        if self._running[peer] >= TRANSFERS_PER_PEER_MAX:
            raise Declined(FileVerdictCode.BUSY, f"{TRANSFERS_PER_PEER_MAX} of your transfers are already running")
        with self._registered(peer, first.transfer_id, on_stored) as attempt, attempt.scope:
            async with self._slots:
                check_encodable(first.name)
                if first.folder is not None:
                    return await self._receive_folder(stream, core, first, attempt, listeners)
                return await self._receive(stream, core, first, attempt, listeners.progress)
        return None

    async def _receive_folder(
        self,
        stream: TransferStream,
        core: FileReceiver,
        offer: FileOffer,
        attempt: _Attempt,
        listeners: FolderListeners,
    ) -> FileTransfer | None:
        assert offer.folder is not None
        rules = InboxRules(self._directory, self._bounds, self._force, self._parts)
        store, totals = await run_sync(FolderStore, rules, stream.peer, offer.name), None
        try:
            await stream.send(core.folder_answer_item())
            reception = FolderReception(stream, store, self._directory / offer.name, offer.folder, listeners)
            totals = await reception.run(lambda hash_s: _next(stream, _IDLE_S + _ITEM_S + hash_s))
            attempt.is_storing = True
        except (Declined, OSError) as error:
            reason = refusal_for(error)
            listeners.on_refusal(offer.name, reason.code.value, str(reason))
            await stream.send(next(packed([AbortRecord(reason.code.value, str(reason))])))
        finally:
            with anyio.CancelScope(shield=True):
                await run_sync(lambda: store.close(is_complete=totals is not None))
        with suppress(Dep2pError):
            await _end_stream(stream)
        return totals

    async def _end_attempt(self, peer: str, transfer_id: bytes) -> None:
        """End a transfer's earlier stream, which its sender has left. After an outage this side may not know yet."""
        while (attempt := self._attempts.get((peer, transfer_id))) is not None:
            if not attempt.is_storing:
                attempt.scope.cancel()
            await attempt.ended.wait()

    @contextmanager
    def _registered(self, peer: str, transfer_id: bytes | None, on_stored: OnProgress) -> Generator[_Attempt]:
        attempt = _Attempt(on_stored)
        self._running[peer] += 1
        if transfer_id is not None:
            self._attempts[peer, transfer_id] = attempt
        try:
            yield attempt
        finally:
            if transfer_id is not None:
                del self._attempts[peer, transfer_id]
            self._running[peer] -= 1
            if not self._running[peer]:
                del self._running[peer]
            attempt.ended.set()

    def _remember(self, peer: str, offer: FileOffer, digest: bytes) -> None:
        if offer.transfer_id is not None:
            self._stored[peer, offer.transfer_id] = digest
            if len(self._stored) > _STORED_MAX:
                del self._stored[next(iter(self._stored))]

    async def _receive(
        self, stream: TransferStream, core: FileReceiver, offer: FileOffer, attempt: _Attempt, progress: OnProgress
    ) -> FileTransfer:
        if not self._force and offer.sha256 is not None and await run_sync(already_there, self._directory, offer):
            await _agree_on_present(stream, core, offer, offer.sha256)
            attempt.is_storing = True
            present = self._result(stream, offer, offer.size, 0.0, offer.sha256)
            return await self._confirm(stream, core, attempt, present, _PRESENT)
        self._bounds.check_size(offer.size)
        started_s = time.monotonic()
        partial = await run_sync(
            _open, self._directory, stream.peer, offer, self._force, self._bounds.free_bytes_min, self._parts
        )
        try:
            started_at = await self._fill(stream, core, offer, partial, progress)
            attempt.is_storing = True
            await run_sync(lambda: partial.finish(force=self._force))
        finally:
            partial.close()
        stored = self._result(stream, offer, started_at, time.monotonic() - started_s, partial.digest())
        return await self._confirm(stream, core, attempt, stored, "")

    async def _confirm(
        self, stream: TransferStream, core: FileReceiver, attempt: _Attempt, file: FileTransfer, detail: str
    ) -> FileTransfer:
        assert core.offer is not None
        digest = bytes.fromhex(file.sha256)
        self._remember(stream.peer, core.offer, digest)
        attempt.on_stored(file)
        with suppress(Dep2pError):  # the file has arrived, even if its sender does not learn that
            await _conclude(stream, core, FileVerdict(FileVerdictCode.OK, detail, digest))
        return file

    def _result(
        self, stream: TransferStream, offer: FileOffer, started_at: int, seconds: float, sha256: bytes
    ) -> FileTransfer:
        path = self._directory / offer.name
        return FileTransfer(path, stream.peer, offer.size, offer.size, started_at, seconds, sha256.hex())

    async def _fill(
        self, stream: TransferStream, core: FileReceiver, offer: FileOffer, partial: PartialFile, progress: OnProgress
    ) -> int:
        """Receive everything from ANSWER to END; return the offset at which the data began. Raises Declined for a wrong
        checksum."""
        await stream.send(core.answer_item(partial.received, partial.digest(), is_resumed=partial.is_resumed))
        started_at = 0
        idle_s = _IDLE_S + offer.size / HASH_BYTES_PER_S_MIN
        batch: list[bytes] = []
        written_s = anyio.current_time()
        while True:
            try:
                event = core.on_item(await _next(stream, idle_s))
            except Dep2pError:
                await run_sync(partial.write, batch)  # keep the bytes that came before the interruption
                raise
            except anyio.get_cancelled_exc_class():
                with anyio.CancelScope(shield=True), suppress(Declined, OSError):
                    await run_sync(partial.write, batch)
                raise
            if isinstance(event, FileData):
                batch.append(event.data)
            is_due = len(batch) >= BATCH_ITEMS or anyio.current_time() - written_s >= _BATCH_S
            if batch and (is_due or core.owes_ready or isinstance(event, FileEnd)):
                await run_sync(partial.write, batch)
                progress(FileTransfer(partial.target, stream.peer, offer.size, partial.received, started_at))
                batch, written_s = [], anyio.current_time()
            if isinstance(event, FileStart):
                idle_s = _IDLE_S + _ITEM_S
                started_at = event.offset
                if started_at != partial.received:
                    await run_sync(partial.restart)
                progress(FileTransfer(partial.target, stream.peer, offer.size, started_at, started_at))
            elif isinstance(event, FileEnd):
                partial.verify(event.sha256)
                return started_at
            if core.owes_ready:
                partial.keeps_empty_part = True
                await stream.send(core.ready_item())


async def _agree_on_present(stream: TransferStream, core: FileReceiver, offer: FileOffer, digest: bytes) -> None:
    """Agree without any data that the file is there. The sender has named ``digest``, now or in an earlier END."""
    await stream.send(core.answer_item(offer.size, digest, is_resumed=True))
    start = core.on_item(await _next(stream, _IDLE_S + offer.size / HASH_BYTES_PER_S_MIN))
    if not isinstance(start, FileStart) or start.offset != offer.size:
        raise Declined(FileVerdictCode.EXISTS, f"{offer.name} exists already")
    end = core.on_item(await _next(stream))
    if not isinstance(end, FileEnd) or end.sha256 != digest:
        raise Declined(FileVerdictCode.CHECKSUM, "the file changed while it was being sent")


def _open(
    directory: Path, peer: str, offer: FileOffer, force: bool, free_bytes_min: int, known: KnownParts
) -> PartialFile:
    return PartialFile.open(directory, peer, offer, force=force, free_bytes_min=free_bytes_min, known=known)


async def _conclude(stream: TransferStream, core: FileReceiver, verdict: FileVerdict) -> None:
    await stream.send(core.verdict_item(verdict))
    await _end_stream(stream)


async def _end_stream(stream: TransferStream) -> None:
    """End this side, and read to the sender's end: closing earlier would abort the stream, and could lose a verdict."""
    await stream.send_eof()
    with anyio.move_on_after(END_S), suppress(Dep2pError):
        async for _ in stream:
            pass


async def _next(stream: TransferStream, idle_s: float = _IDLE_S) -> bytes:
    with anyio.move_on_after(idle_s):
        async for item in stream:
            return item
        raise StreamClosedError("the sender closed the stream")
    raise StreamClosedError(f"the sender sent nothing for {idle_s:g} s")
