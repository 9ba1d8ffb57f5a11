"""The block of ``receive_files``: it takes transfers into an inbox, and hands their files to the program's loop."""

import errno
import logging
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Final, Self

import anyio

from dep2p.base.concurrency.exception_groups import unwrap_single
from dep2p.base.flag import Flag
from dep2p.base.own_loop import OwnLoop
from dep2p.base.system.process import IS_WINDOWS
from dep2p.base.text.member_names import is_member_name
from dep2p.calls.files.backlog import FileBacklog, UnreadEntry
from dep2p.calls.files.options import ReceiveFileOptions
from dep2p.calls.files.receiving import FailedTransfer, FileInbox
from dep2p.calls.files.storing import ReceiveBounds
from dep2p.calls.files.transfer import END_S, FileTransfer, OnProgress, TransferStream
from dep2p.errors.outside_text import one_line
from dep2p.protocols.messaging.file_transfer import FileVerdictCode
from dep2p.types import parse_peer_id

_UNREAD_MAX: Final = 1_024
"""The most single files that may wait for a loop that the program reads. Further senders then wait too."""
_STREAMS_MAX: Final = 1_024
_PREDECESSOR_S: Final = 5.0
"""How often to look whether an earlier receiver in the directory has ended, and has left files."""

_logger = logging.getLogger("dep2p.messaging")


class _ArrivingFiles:
    """The files that an earlier run has left, and then the new ones."""

    def __init__(self, backlog: FileBacklog, entries: AsyncIterator[UnreadEntry]) -> None:
        self.has_loop = False
        self._backlog = backlog
        self._entries = entries
        self._in_work: list[UnreadEntry] = []
        self._taken = Flag(anyio.Event)
        self._own_loop = OwnLoop()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> FileTransfer:
        self._own_loop.check()
        self.has_loop = True
        self.finish()
        while True:
            unread = await anext(self._entries)
            self._taken.set()
            if self._backlog.take(unread):
                self._in_work.append(unread)
                return unread.file

    def finish(self) -> None:
        """Strike off what the loop has got: it asks for more, or its block has ended without an error."""
        while self._in_work:
            self._backlog.finish(self._in_work.pop())

    async def wait_for_room(self) -> None:
        """Wait while the loop is far behind. A program that never reads it only wants the files stored."""
        while self.has_loop and self._backlog.singles >= _UNREAD_MAX:
            self._taken.clear()
            await self._taken.wait()


@asynccontextmanager
async def received_files(
    accepting: AbstractAsyncContextManager[AsyncIterator[TransferStream]],
    name: str,
    directory: Path,
    options: ReceiveFileOptions,
    progress: OnProgress | None,
    member_named: Callable[[str], Awaitable[str]],
) -> AsyncGenerator[AsyncIterator[FileTransfer]]:
    """See `Client.receive_files`."""
    inbox = _prepared_inbox(directory, options, await _only_sender(options.get("sender"), member_named))
    backlog = FileBacklog(directory, f"{name} {options.get('sender') or ''}", by_sender=options.get("by_sender", False))
    arrived, entries = anyio.create_memory_object_stream[UnreadEntry]()
    arrivals, room = _ArrivingFiles(backlog, entries), anyio.Semaphore(_STREAMS_MAX)
    confirming: dict[FileTransfer, anyio.Event] = {}

    async def take(stream: TransferStream) -> None:
        singles: list[FileTransfer] = []

        def storing_single(files: Sequence[tuple[FileTransfer, int]]) -> AbstractAsyncContextManager[set[int]]:
            singles.append(files[0][0])
            confirming.setdefault(files[0][0], anyio.Event())
            return backlog.storing(files)

        await inbox.take(stream, progress or _ignore, _log_failure, backlog.storing, storing_single)
        if singles and (confirmed := confirming.pop(singles[0], None)) is not None:
            confirmed.set()
        room.release()

    async def follow_predecessor() -> None:
        while backlog.has_predecessor:
            await anyio.sleep(_PREDECESSOR_S)
            await backlog.inherit()

    async def read_lists() -> None:
        while True:
            for unread in await backlog.next_files():
                # A program that leaves its block after one file must not cut off that file's verdict.
                if (confirmed := confirming.get(unread.file)) is not None:
                    with anyio.move_on_after(END_S):
                        await confirmed.wait()
                await arrived.send(unread)

    async def take_all(streams: AsyncIterator[TransferStream]) -> None:
        async for stream in streams:
            await arrivals.wait_for_room()
            await room.acquire()
            group.start_soon(take, stream)

    try:
        with arrived, entries, unwrap_single():
            async with accepting as streams, anyio.create_task_group() as group:
                await backlog.inherit()
                group.start_soon(read_lists)
                group.start_soon(follow_predecessor)
                group.start_soon(take_all, streams)
                yield arrivals
                arrivals.finish()
                group.cancel_scope.cancel()
        if not arrivals.has_loop:  # the program only wants the files stored
            backlog.discard_own()
    finally:
        if (count := backlog.close()) and arrivals.has_loop:
            _logger.warning("files in %s wait for the next receive_files: %d", one_line(str(directory)), count)


async def _only_sender(sender: str | None, member_named: Callable[[str], Awaitable[str]]) -> str | None:
    if sender is None:
        return None
    found = await member_named(sender) if is_member_name(sender) else sender
    try:
        return parse_peer_id(found)
    except ValueError:
        raise ValueError(
            f"sender is {sender!r}: give a name from the realm's ledger, or a whole peer id, such as the `peer` of one "
            "of `members()`"
        ) from None


def _prepared_inbox(directory: Path, options: ReceiveFileOptions, only: str | None) -> FileInbox:
    """Check the options, and create the directory. Raises ``ValueError`` and ``OSError``."""
    if IS_WINDOWS:  # it renames no open file, and names such as C:x or NUL leave the directory there
        raise OSError(errno.ENOTSUP, "files cannot be received on Windows: run the program in WSL")
    usual = ReceiveBounds()
    bounds = ReceiveBounds(
        options.get("file_bytes_max", usual.file_bytes_max), options.get("free_bytes_min", usual.free_bytes_min)
    )
    if bounds.file_bytes_max < 0 or bounds.free_bytes_min < 0:
        raise ValueError("file_bytes_max and free_bytes_min cannot be negative")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)  # the rights to read a file do not travel
    if not os.access(directory, os.W_OK | os.X_OK):
        raise PermissionError(errno.EACCES, "the directory is not writable", str(directory))
    force, by_sender = options.get("overwrite", False), options.get("by_sender", False)
    return FileInbox(directory, bounds, force=force, only=only, by_sender=by_sender)


def _ignore(_progress: FileTransfer) -> None:
    pass


def _log_failure(failed: FailedTransfer) -> None:
    if failed.reason == FileVerdictCode.BUSY.value:  # its sender tries again, or reports the refusal itself
        return
    _logger.warning(
        "%s from %s was not received: %s", one_line(failed.name or "a file"), failed.peer, one_line(failed.detail)
    )
