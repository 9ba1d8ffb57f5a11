"""Sends one file: from where an earlier attempt stopped, and verified at the end."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, closing
from dataclasses import replace
from pathlib import Path
from typing import Final

import anyio
from anyio.to_thread import run_sync

from dep2p.api.files.partial_file import SourceFile
from dep2p.api.files.transfer import END_S, HASH_BYTES_PER_S_MIN, FileTransfer, OnProgress, TransferStream
from dep2p.base.concurrency.exception_groups import first_error
from dep2p.base.seams import entropy, time
from dep2p.errors import FileTransferError, ProtocolError, RequestTimeoutError, StreamClosedError
from dep2p.errors.outside_text import printable
from dep2p.protocols.messaging.file_transfer import FileOffer, FileOfferAnswer, FileSender, FileVerdict, FileVerdictCode
from dep2p.protocols.timing.backoff import Backoff

_BUSY_BACKOFF: Final = Backoff(first_s=0.2, max_s=5.0)
_IN_FLIGHT_BYTES: Final = 2_097_152
"""The most bytes that the daemon and the transport hold when the last one was given to them."""
_FLIGHT_BYTES_PER_S_MIN: Final = 4_096
"""The slowest rate at which those bytes arrive."""


async def send_over(
    open_stream: Callable[[], AbstractAsyncContextManager[TransferStream]],
    path: Path,
    timeout_s: float,
    progress: OnProgress | None,
) -> FileTransfer:
    """See `Client.send_file`. ``open_stream`` opens a stream to the receiver, and may be called twice."""

    async def attempt(sha256: bytes | None) -> FileTransfer | FileVerdict:
        core = FileSender(FileOffer(path.name, source.size, source.mtime_ns, sha256))
        async with open_stream() as stream:
            return await _Sending(source, core, timeout_s, progress).run(stream)

    with closing(SourceFile(path)) as source:
        outcome = await attempt(None)
        if isinstance(outcome, FileVerdict) and outcome.code is FileVerdictCode.EXISTS:
            # It may be this same file, from a transfer whose end we did not see: send the digest and ask again.
            outcome = await attempt(await run_sync(source.seek_hashed, source.size))
    if isinstance(outcome, FileVerdict):
        cause = printable(outcome.text) or outcome.code.value
        raise FileTransferError(f"the receiver did not accept {path.name}: {cause}", outcome.code.value)
    return outcome


async def retry_while_busy(send: Callable[[], Awaitable[FileTransfer]], timeout_s: float) -> FileTransfer:
    """Repeat a transfer for up to ``timeout_s`` while the receiver is busy with earlier ones of this member."""
    refusals, deadline_s = 0, anyio.current_time() + timeout_s
    while True:
        try:
            return await send()
        except FileTransferError as error:
            if error.reason != FileVerdictCode.BUSY.value or anyio.current_time() >= deadline_s:
                raise
        refusals += 1
        await anyio.sleep(_BUSY_BACKOFF.jittered(refusals, entropy.rng()))


class _Sending:
    """One attempt to send one file over one stream."""

    def __init__(self, source: SourceFile, core: FileSender, timeout_s: float, progress: OnProgress | None) -> None:
        self._source = source
        self._core = core
        self._timeout_s = timeout_s
        self._progress = progress

    async def run(self, stream: TransferStream) -> FileTransfer | FileVerdict:
        """Run the whole exchange. Raises RequestTimeoutError, StreamClosedError, FileTransferError, ProtocolError."""
        started_s = time.monotonic()
        offer = self._core.offer
        await stream.send(self._core.first_item())
        answer = await self._next(stream)
        if isinstance(answer, FileVerdict):
            return answer
        mine = await run_sync(self._source.seek_hashed, answer.offset)
        start = answer.offset if mine == answer.sha256 else 0
        if start != answer.offset:
            await run_sync(self._source.seek_hashed, 0)
        begun = FileTransfer(self._source.path, stream.peer, offer.size, start, start)
        await stream.send(self._core.start_item(start))
        verdict = await self._send_data(stream, begun)
        if not verdict.ok:
            return verdict
        with anyio.move_on_after(END_S):
            async for _ in stream:
                pass  # the receiver's end, so that leaving the block is no abort
        digest = self._source.digest()
        if verdict.sha256 != digest:
            raise FileTransferError(
                f"{offer.name}: the receiver confirmed a checksum that differs from the one sent", "checksum"
            )
        return replace(begun, done_bytes=offer.size, seconds=time.monotonic() - started_s, sha256=digest.hex())

    async def _send_data(self, stream: TransferStream, begun: FileTransfer) -> FileVerdict:
        """Send the data and then END, while listening for a refusal; return the verdict."""
        verdicts: list[FileVerdict] = []
        try:
            async with anyio.create_task_group() as tasks:

                async def listen() -> None:
                    verdicts.append(await self._verdict(stream))
                    tasks.cancel_scope.cancel()

                tasks.start_soon(listen)
                async with anyio.create_task_group() as watched:
                    watched.start_soon(self._watch, stream)
                    await self._send_all(stream, begun)
                    watched.cancel_scope.cancel()
                hash_s = self._core.offer.size / HASH_BYTES_PER_S_MIN
                await anyio.sleep(self._timeout_s + hash_s + _IN_FLIGHT_BYTES / _FLIGHT_BYTES_PER_S_MIN)
                raise RequestTimeoutError("the receiver did not confirm")
        except ExceptionGroup as group:
            raise first_error(group) from None
        return verdicts[0]

    async def _watch(self, stream: TransferStream) -> None:
        """Raise RequestTimeoutError when no data flows for ``timeout_s``."""
        while True:
            seen = stream.sent_bytes
            await anyio.sleep(self._timeout_s)
            if stream.sent_bytes == seen:
                raise RequestTimeoutError(f"no data was transferred for {self._timeout_s:g} s")

    async def _send_all(self, stream: TransferStream, begun: FileTransfer) -> None:
        left: int = begun.size_bytes - begun.done_bytes
        self._report(begun)
        while left:
            batch: list[bytes] = await run_sync(self._source.read_batch, left)
            for data in batch:
                await stream.send(self._core.data_item(data))
            left -= sum(map(len, batch))
            self._report(replace(begun, done_bytes=begun.size_bytes - left))
        await run_sync(self._source.check_unchanged)
        await stream.send(self._core.end_item(self._source.digest()))
        await stream.send_eof()

    def _report(self, transfer: FileTransfer) -> None:
        if self._progress is not None:
            self._progress(transfer)

    async def _verdict(self, stream: TransferStream) -> FileVerdict:
        async for item in stream:
            event = self._core.on_item(item)
            if isinstance(event, FileVerdict):
                return event
            raise ProtocolError("file transfer: unexpected second answer")
        raise StreamClosedError("the receiver closed the stream")

    async def _next(self, stream: TransferStream) -> FileOfferAnswer | FileVerdict:
        with anyio.move_on_after(self._timeout_s + self._core.offer.size / HASH_BYTES_PER_S_MIN):
            async for item in stream:
                return self._core.on_item(item)
            raise StreamClosedError("the receiver closed the stream before it answered")
        raise RequestTimeoutError(f"no data was transferred for {self._timeout_s:g} s")
