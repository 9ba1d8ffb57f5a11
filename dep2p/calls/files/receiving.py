"""Receives the files of members into one directory."""

import os
import stat
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

import anyio
from anyio.to_thread import run_sync

from dep2p.base.seams import time
from dep2p.base.system.files import sync_directory
from dep2p.calls.files.filling import IDLE_S, ITEM_S, PartFilling, next_item
from dep2p.calls.files.folders.receiving import FolderListeners, FolderReception, Storing
from dep2p.calls.files.folders.store import FolderStore
from dep2p.calls.files.parts import KnownParts
from dep2p.calls.files.replacing import InboxRules
from dep2p.calls.files.single_file import SingleFile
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
from dep2p.errors.outside_text import file_name
from dep2p.protocols.messaging.file_transfer import (
    FileEnd,
    FileMove,
    FileOffer,
    FileReceiver,
    FileStart,
    FileVerdict,
    FileVerdictCode,
)
from dep2p.protocols.messaging.folder_transfer import AbortRecord, packed

TRANSFERS_MAX: Final = 16
_STORED_MAX: Final = 1_024
"""The latest transfers that a receiver remembers, for senders that have missed the verdict."""
_OFFER_S: Final = 30.0
_PRESENT: Final = "the file is already present"


class FailedTransfer(NamedTuple):
    """A file that did not arrive. ``name`` is None if the sender's offer was not read."""

    peer: str
    name: str | None
    reason: str
    detail: str


@asynccontextmanager
async def _unlisted(_files: Sequence[tuple[FileTransfer, int]]) -> AsyncGenerator[set[int]]:
    yield set()


@dataclass(slots=True)
class _Attempt:
    """The stream on which a transfer runs."""

    scope: anyio.CancelScope = field(default_factory=anyio.CancelScope)
    ended: anyio.Event = field(default_factory=anyio.Event)
    is_storing: bool = False
    """Once the file is being given its name, the attempt must end by itself, or nobody would learn of the file."""


class FileInbox:
    """Takes transfers into one directory."""

    def __init__(
        self, directory: Path, bounds: ReceiveBounds, *, force: bool, only: str | None, by_sender: bool = False
    ) -> None:
        self._directory = directory
        self._bounds = bounds
        self._force = force
        self._only = only
        self._by_sender = by_sender
        self._rules: dict[Path, InboxRules] = {}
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
        storing: Storing = _unlisted,
        storing_single: Storing = _unlisted,
    ) -> FileTransfer | None:
        """Receive a file or a folder. An error goes to ``on_failure``, ends only this transfer, and returns None.

        The result is also None if the transfer goes on over another stream, or has ended on an earlier one.
        ``storing`` gets the files of a folder before their sender is confirmed, and ``storing_single`` any other.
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
                return await self._serve(stream, core, listeners, storing_single)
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
        self, stream: TransferStream, core: FileReceiver, listeners: FolderListeners, storing: Storing
    ) -> FileTransfer | None:
        peer = str(stream.peer)
        first = core.on_item(await next_item(stream, _OFFER_S))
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
        with self._registered(peer, first.transfer_id) as attempt, attempt.scope:
            async with self._slots:
                check_encodable(first.name)
                if first.folder is not None:
                    return await self._receive_folder(stream, core, first, attempt, listeners)
                return await self._receive(stream, core, attempt, listeners.progress, storing)
        return None

    async def _rules_for(self, peer: str) -> InboxRules:
        directory = self._directory / file_name(peer) if self._by_sender else self._directory
        if self._by_sender:
            await run_sync(_make_own_directory, directory)
        rules = InboxRules(directory, self._bounds, self._force, KnownParts(directory), self._directory)
        return self._rules.setdefault(directory, rules)

    async def _receive_folder(
        self,
        stream: TransferStream,
        core: FileReceiver,
        offer: FileOffer,
        attempt: _Attempt,
        listeners: FolderListeners,
    ) -> FileTransfer | None:
        assert offer.folder is not None
        rules = await self._rules_for(stream.peer)
        store, totals = await run_sync(FolderStore, rules, stream.peer, offer.name, offer.level), None
        try:
            await stream.send(core.folder_answer_item())
            reception = FolderReception(stream, store, rules.directory / offer.name, offer.folder, listeners)
            totals = await reception.run(lambda hash_s: next_item(stream, IDLE_S + ITEM_S + hash_s))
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
    def _registered(self, peer: str, transfer_id: bytes | None) -> Generator[_Attempt]:
        attempt = _Attempt()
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
        self, stream: TransferStream, core: FileReceiver, attempt: _Attempt, progress: OnProgress, storing: Storing
    ) -> FileTransfer:
        offer = core.offer
        assert offer is not None
        single = SingleFile(await self._rules_for(stream.peer), stream.peer, offer)
        if offer.sha256 is not None and (mtime_ns := await run_sync(single.time_if_present, offer.sha256)) is not None:
            await _agree_on_present(stream, core, offer, offer.sha256)
            attempt.is_storing = True
            file = FileTransfer(single.path, stream.peer, offer.size, offer.size, offer.size, 0.0, offer.sha256.hex())
            async with storing([(file, mtime_ns)]) as stored:
                stored.add(0)
            return await self._confirm(stream, core, file, _PRESENT)
        started_s = time.monotonic()
        with ExitStack() as closing:
            part = await run_sync(single.open_part, closing)
            file, sha256 = await PartFilling(stream, core, part, progress).run(single.old_version)
            attempt.is_storing = True
            stamped = await run_sync(single.seal, part, sha256)
            file = replace(file, seconds=time.monotonic() - started_s, sha256=sha256.hex())
            async with storing([(file, stamped.mtime_ns)]) as stored:
                await run_sync(single.give_name, part, stamped)
                stored.add(0)
        await run_sync(sync_directory, single.path.parent)
        return await self._confirm(stream, core, file, "")

    async def _confirm(
        self, stream: TransferStream, core: FileReceiver, file: FileTransfer, detail: str
    ) -> FileTransfer:
        assert core.offer is not None
        digest = bytes.fromhex(file.sha256)
        self._remember(stream.peer, core.offer, digest)
        with suppress(Dep2pError):  # the file has arrived, even if its sender does not learn that
            await _conclude(stream, core, FileVerdict(FileVerdictCode.OK, detail, digest))
        return file


def _make_own_directory(directory: Path) -> None:
    """Create the directory of a member. Raises `Declined` and ``OSError``."""
    if not os.path.lexists(directory):
        directory.mkdir(exist_ok=True)
        sync_directory(directory.parent)
    if not stat.S_ISDIR(directory.lstat().st_mode):
        raise Declined(FileVerdictCode.REFUSED, "the name of your directory is taken: the receiver must free it")


async def _agree_on_present(stream: TransferStream, core: FileReceiver, offer: FileOffer, digest: bytes) -> None:
    """Agree without any data that the file is there. The sender has named ``digest``, now or in an earlier END."""
    await stream.send(core.answer_item(offer.size, digest, is_resumed=True))
    start = core.on_item(await next_item(stream, IDLE_S + offer.size / HASH_BYTES_PER_S_MIN))
    if not isinstance(start, FileStart) or start.offset != offer.size:
        raise Declined(FileVerdictCode.EXISTS, f"{offer.name} exists already")
    end = core.on_item(await next_item(stream))
    if not isinstance(end, FileEnd) or end.sha256 != digest:
        raise Declined(FileVerdictCode.CHECKSUM, "the file changed while it was being sent")


async def _conclude(stream: TransferStream, core: FileReceiver, verdict: FileVerdict) -> None:
    await stream.send(core.verdict_item(verdict))
    await _end_stream(stream)


async def _end_stream(stream: TransferStream) -> None:
    """End this side, and read to the sender's end: closing earlier would abort the stream, and could lose a verdict."""
    await stream.send_eof()
    with anyio.move_on_after(END_S), suppress(Dep2pError):
        async for _ in stream:
            pass
