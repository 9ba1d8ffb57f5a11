"""Sends a file or a folder: from where an earlier attempt stopped, across interruptions, and verified at the end."""

import math
import os
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol

import anyio
from anyio.to_thread import run_sync

from dep2p.base.files.presence import is_dir
from dep2p.base.seams import entropy
from dep2p.calls.files.attempt import MaybeStoredError, SendAttempt, TransferCourse, WireWatcher
from dep2p.calls.files.folders.attempt import FolderAttempt, patience_s
from dep2p.calls.files.folders.exclusions import Exclusions
from dep2p.calls.files.folders.pages import FolderPages
from dep2p.calls.files.partial_file import SourceFile
from dep2p.calls.files.steps import next_step
from dep2p.calls.files.transfer import END_S, HASH_BYTES_PER_S_MIN, FileTransfer, OnProgress, TransferStream
from dep2p.calls.files.turns import FileLine
from dep2p.calls.files.watching import AnnounceMove
from dep2p.control.defaults import SEND_TIMEOUT_S
from dep2p.control.errors import DaemonUnreachableError
from dep2p.errors import (
    Dep2pError,
    FileTransferError,
    HandlerError,
    NoHandlerError,
    NotMemberError,
    OverloadedError,
    PeerNotFoundError,
    ProtocolNotSupportedError,
    RateLimitedError,
    RequestTimeoutError,
    StreamClosedError,
)
from dep2p.errors.outside_text import printable
from dep2p.protocols.messaging.file_names import check_file_name
from dep2p.protocols.messaging.file_transfer import (
    TRANSFER_ID_BYTES,
    FileOffer,
    FileSender,
    FileVerdict,
    FileVerdictCode,
    move_item,
)
from dep2p.protocols.timing.backoff import Backoff
from dep2p.types import PeerId

OpenStream = Callable[[PeerId | None, float | None], AbstractAsyncContextManager[TransferStream]]
"""Opens a stream to the receiver. It is given the member that an earlier stream has reached, so that a name is resolved
only once, and the idle timeout, or None for the node's own."""

_RETRY_S_MAX: Final = 60.0
"""The longest that an interrupted transfer retries without progress, however large its timeout is."""
_RETRY_BACKOFF: Final = Backoff(first_s=0.5, max_s=3.0)
_LAST_OPEN_S: Final = 5.0
"""How long the last retry may take to reach the receiver."""
_QUICK_HASH_S: Final = 5.0
_PASSING: Final = (
    NoHandlerError,
    NotMemberError,
    OverloadedError,
    PeerNotFoundError,
    ProtocolNotSupportedError,
    RateLimitedError,
    RequestTimeoutError,
    StreamClosedError,
)
"""How opening a stream fails during an outage, and while the receiver's node or program stops or starts."""


def sent_name(path: Path) -> str:
    """Return the name under which a path arrives. For ``.`` and ``..``, that is the folder's own."""
    return Path(os.path.abspath(path)).name


def check_source(path: Path, exclusions: Exclusions) -> None:
    """Raise what `send_over` would raise for the path itself, so that the call does not wait for its turn first."""
    (os.scandir(path) if is_dir(path) else SourceFile(path)).close()
    try:
        check_file_name(sent_name(path))
    except ValueError as error:
        raise ValueError(f"cannot send {sent_name(path)!r}: {error}; rename or copy it first") from None
    if not is_dir(path) and exclusions.has("", path.name, is_directory=False):
        raise ValueError(f"cannot send {path.name!r}: exclude leaves it out")


async def send_over(
    open_stream: OpenStream,
    path: Path,
    timeout_s: float,
    progress: OnProgress | None,
    line: FileLine,
    exclusions: Exclusions,
    watcher: WireWatcher | None = None,
) -> FileTransfer:
    """See `Client.send_file`."""
    course = TransferCourse(line, progress, watcher)
    if is_dir(path):
        outcome = await _send_folder(open_stream, FolderPages(path, exclusions), timeout_s, course)
    else:
        outcome = await _send_file(open_stream, path, timeout_s, course)
    if isinstance(outcome, FileVerdict):
        cause = printable(outcome.text) or outcome.code.value
        text = f"the receiver did not accept {sent_name(path)}: {cause}"
        raise FileTransferError(text, outcome.code.value, refusal=cause)
    return outcome


async def _send_file(
    open_stream: OpenStream, path: Path, timeout_s: float, course: TransferCourse
) -> FileTransfer | FileVerdict:
    with closing(SourceFile(path)) as source:
        cargo = _FileCargo(source, timeout_s, course)
        sending = _Sending(open_stream, cargo, timeout_s, course)
        outcome = await sending.run()
        if isinstance(outcome, FileVerdict) and outcome.code is FileVerdictCode.EXISTS:
            # It may be this same file, from a transfer whose end we did not see: send the digest and ask again.
            cargo.offer = replace(cargo.offer, sha256=await run_sync(source.seek_hashed, source.size))
            course.may_be_stored = False  # the verdict says that this transfer has stored nothing
            outcome = await sending.run()
        return outcome


async def _send_folder(
    open_stream: OpenStream, pages: FolderPages, timeout_s: float, course: TransferCourse
) -> FileTransfer | FileVerdict:
    with closing(pages):
        measuring = pages.measure()
        while not (await next_step(measuring))[1]:
            course.line.note_progress()
        outcome = await _Sending(open_stream, _FolderCargo(pages, timeout_s, course), timeout_s, course).run()
    if isinstance(outcome, FileTransfer):
        course.report_folder(outcome)
        if (error := pages.error()) is not None:
            raise error
    return outcome


class _Cargo(Protocol):
    """What a transfer carries."""

    idle_timeout_s: float | None
    """For its streams; None for the node's own."""

    async def check(self) -> None:
        """Raise if a further attempt is of no use."""
        ...

    async def attempt(
        self, stream: TransferStream, transfer_id: bytes, announce_move: AnnounceMove
    ) -> FileTransfer | FileVerdict: ...


class _FileCargo:
    def __init__(self, source: SourceFile, timeout_s: float, course: TransferCourse) -> None:
        self._source, self._timeout_s, self._course = source, timeout_s, course
        name = check_file_name(source.path.name)
        self.offer = FileOffer(name, source.size, source.mtime_ns, is_executable=source.is_executable)
        # The nodes' own default would cut short a longer timeout, or the time in which both sides hash their part.
        hash_s = source.size / HASH_BYTES_PER_S_MIN
        is_usual = timeout_s <= SEND_TIMEOUT_S and hash_s <= _QUICK_HASH_S
        self.idle_timeout_s: float | None = None if is_usual else max(timeout_s, SEND_TIMEOUT_S) + hash_s

    async def check(self) -> None:
        await run_sync(self._source.check_unchanged)

    async def attempt(
        self, stream: TransferStream, transfer_id: bytes, announce_move: AnnounceMove
    ) -> FileTransfer | FileVerdict:
        core = FileSender(replace(self.offer, transfer_id=transfer_id))
        return await SendAttempt(stream, self._source, core, self._course, self._timeout_s, announce_move).run()


class _FolderCargo:
    def __init__(self, pages: FolderPages, timeout_s: float, course: TransferCourse) -> None:
        self._pages, self._timeout_s, self._course = pages, timeout_s, course
        self.idle_timeout_s: float | None = patience_s(pages, timeout_s)

    async def check(self) -> None:
        """A file that has changed is skipped, and stops no other."""

    async def attempt(
        self, stream: TransferStream, transfer_id: bytes, announce_move: AnnounceMove
    ) -> FileTransfer | FileVerdict:
        attempt = FolderAttempt(stream, self._pages, self._course, self._timeout_s)
        return await attempt.run(sent_name(self._pages.folder), transfer_id, announce_move)


class _Sending:
    """One transfer, over as many streams as it takes."""

    def __init__(self, open_stream: OpenStream, cargo: _Cargo, timeout_s: float, course: TransferCourse) -> None:
        self._open_stream = open_stream
        self._cargo = cargo
        self._timeout_s = timeout_s
        self._course = course
        self._id = entropy.token_bytes(TRANSFER_ID_BYTES)
        self._peer: PeerId | None = None
        self._is_opening = False
        """Whether the latest attempt has got no stream."""

    async def run(self) -> FileTransfer | FileVerdict:
        """Return the result, or the receiver's refusal."""
        line = self._course.line
        try:
            return await self._attempt(math.inf)
        except Dep2pError as error:
            # A receiver that is absent from the start, or has stopped receiving, is reported at once.
            is_wanted = self._course.shown is not None or line.is_under_way
            if not is_wanted or isinstance(error, NoHandlerError) or not self._may_pass(error):
                raise
            interruption = error
        outcome = await self._retry()
        if outcome is None:
            line.is_under_way = False
            raise interruption
        return outcome

    async def _retry(self) -> FileTransfer | FileVerdict | None:
        """Attempt again until the transfer has an outcome. Return None to give up."""
        course, window_s = self._course, min(self._timeout_s, _RETRY_S_MAX)
        failures, deadline_s = 0, anyio.current_time() + window_s
        is_last = False
        while not is_last:
            failures += 1
            if course.watcher is not None:
                course.watcher.interrupted()
            left_s = max(0.0, deadline_s - anyio.current_time())
            pause_s = _RETRY_BACKOFF.jittered(failures, entropy.rng())
            # The last attempt begins when the window is over. An earlier one that ends after that proves nothing,
            # since a dial that began during an outage can hang beyond the outage's end.
            is_last = left_s <= pause_s
            await anyio.sleep(min(left_s, pause_s))
            await self._cargo.check()
            advances, course.accepted_at_s = course.advances, None
            try:
                outcome = await self._attempt(deadline_s + min(window_s, _LAST_OPEN_S) if is_last else deadline_s)
            except MaybeStoredError, DaemonUnreachableError:  # a call does not outlive its own daemon
                return None
            except Dep2pError as error:
                if not self._may_pass(error):
                    raise
                if course.advances != advances:
                    failures, deadline_s, is_last = 0, anyio.current_time() + window_s, False
                elif course.accepted_at_s is not None:  # it was busy sending again what the last stream had lost
                    deadline_s += anyio.current_time() - course.accepted_at_s
                continue
            if isinstance(outcome, FileVerdict):
                if outcome.code is FileVerdictCode.BUSY:  # its part or its place has been taken meanwhile
                    continue
                if course.may_be_stored and course.accepted_at_s is None:  # it may be refusing its own copy
                    return None
            return outcome
        return None

    def _may_pass(self, error: Dep2pError) -> bool:
        """Whether the error of the latest attempt can be that of an outage or a restart."""
        if isinstance(error, NotMemberError) and error.is_removal:
            return False
        if self._is_opening:
            return isinstance(error, _PASSING)
        return isinstance(error, StreamClosedError | NotMemberError)

    async def _attempt(self, open_by_s: float) -> FileTransfer | FileVerdict:
        outcome = None
        self._is_opening = True
        try:
            with anyio.CancelScope(deadline=open_by_s) as opening:
                async with self._open_stream(self._peer, self._cargo.idle_timeout_s) as stream:
                    opening.deadline, self._is_opening, self._peer = math.inf, False, stream.peer
                    self._course.line.note_receiver(stream.peer)
                    outcome = await self._cargo.attempt(stream, self._id, self._announce_move)
        except StreamClosedError, HandlerError, NotMemberError:
            if outcome is None:  # otherwise the verdict has come, and only the stream's end was lost
                raise
        if outcome is None:
            self._is_opening = True
            raise RequestTimeoutError("the receiver was not reached in time")
        return outcome

    async def _announce_move(self) -> bool:
        # Not on the stream that will end: there the news would wait behind all data that the relay has yet to carry.
        with anyio.move_on_after(END_S), suppress(Dep2pError):
            async with self._open_stream(self._peer, None) as stream:
                await stream.send(move_item(self._id))
                await stream.send_eof()
                async for _ in stream:
                    pass
            return True
        return False
