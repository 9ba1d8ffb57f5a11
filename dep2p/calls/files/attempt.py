"""One attempt to send a file, over one stream."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final, Protocol

import anyio
from anyio.to_thread import run_sync

from dep2p.base.concurrency.exception_groups import first_error
from dep2p.base.seams import time
from dep2p.calls.files.partial_file import SourceFile
from dep2p.calls.files.steps import next_step
from dep2p.calls.files.transfer import END_S, HASH_BYTES_PER_S_MIN, FileTransfer, OnProgress, TransferStream
from dep2p.calls.files.turns import FileLine
from dep2p.calls.files.watching import LOOK_S, AnnounceMove, StreamMotion, flow_of, stall_limit_s, watch_path
from dep2p.errors import Dep2pError, FileTransferError, ProtocolError, RequestTimeoutError, StreamClosedError
from dep2p.protocols.messaging.file_transfer import FileOfferAnswer, FileReady, FileSender, FileVerdict, FileWorking

_IN_FLIGHT_BYTES: Final = 2_097_152
"""The most bytes that the daemon and the transport hold when the last one was given to them."""
_FLIGHT_BYTES_PER_S_MIN: Final = 4_096
"""The slowest rate at which those bytes arrive."""


class MaybeStoredError(Exception):
    """An earlier attempt has sent END, and the receiver has no unfinished part: the file may have arrived."""


class WireWatcher(Protocol):
    """Follows a transfer on the network. ``progress`` runs ahead of that by what the daemon holds, a few megabytes."""

    def began(self, done_bytes: int) -> None:
        """The receiver has accepted a stream, and has the file up to here."""
        ...

    def moved(self, done_bytes: int | None) -> None:
        """The node has sent the file up to here. Called each second, with None if the daemon does not tell."""
        ...

    def interrupted(self) -> None:
        """The transfer has lost its stream, and tries to get another."""
        ...


class TransferCourse:
    """What one transfer remembers from stream to stream. The program sees them as one."""

    def __init__(self, line: FileLine, progress: OnProgress | None, watcher: WireWatcher | None = None) -> None:
        self.line = line
        self.watcher = watcher
        self._progress = progress
        self._resumed_at_bytes = 0
        self._reached = 0, 0
        self.started_s: float = time.monotonic()
        self.shown: FileTransfer | None = None
        """The furthest report; None until the receiver has accepted the file."""
        self.advances: int = 0
        """Rises when the transfer gets further than it has ever been, here or on the receiver's disk."""
        self.accepted_at_s: float | None = None
        """When the receiver last accepted the file."""
        self.may_be_stored: bool = False
        """Whether the receiver may have stored the file, so that sending it anew could deliver it twice."""

    def begin(self, begun: FileTransfer) -> None:
        """Note that the receiver has accepted the file on a new stream."""
        self.accepted_at_s, self.line.is_under_way = anyio.current_time(), True
        if begun.folder is not None:
            return self.report_folder(begun)
        if begun.started_at_bytes > self._resumed_at_bytes:
            self._resumed_at_bytes = begun.started_at_bytes
            self.advances += 1
        self.report(begun)

    def report(self, now: FileTransfer) -> None:
        """Pass on the progress that the program has not seen. A new stream repeats what was in flight on the last."""
        if self.shown is None or now.done_bytes > self.shown.done_bytes:
            self.shown = replace(self.shown or now, done_bytes=now.done_bytes)
            self.advances += 1
            self.line.note_progress()
            if self._progress is not None:
                self._progress(self.shown)

    def report_folder(self, now: FileTransfer) -> None:
        """Pass on the totals of a folder, if they are news. They come from the receiver, so no stream repeats them."""
        if now == self.shown:
            return
        self.shown = now
        assert now.folder is not None
        reached = now.folder.sent_files + now.folder.unchanged_files + now.folder.skipped, now.done_bytes
        if reached > self._reached:
            self._reached = reached
            self.advances += 1
        if self._progress is not None:
            self._progress(now)


class SendAttempt:
    """The sender's side of one stream."""

    def __init__(
        self,
        stream: TransferStream,
        source: SourceFile,
        core: FileSender,
        course: TransferCourse,
        timeout_s: float,
        announce_move: AnnounceMove,
    ) -> None:
        self._stream = stream
        self._source = source
        self._core = core
        self._course = course
        self._timeout_s = timeout_s
        self._announce_move = announce_move
        self._hash_s = core.offer.size / HASH_BYTES_PER_S_MIN
        self._is_handed_over = False
        self._block_bytes = self._reused_bytes = 0
        self._motion = StreamMotion(stream, timeout_s, course.line.note_progress)
        self._has_gaps = anyio.Event()
        self._ready = anyio.Event()

    async def run(self) -> FileTransfer | FileVerdict:
        """Run the whole exchange. Raises RequestTimeoutError, StreamClosedError, FileTransferError, ProtocolError and
        MaybeStoredError."""
        stream, offer, course = self._stream, self._core.offer, self._course
        await stream.send(self._core.first_item())
        answer = await self._answer()
        if isinstance(answer, FileVerdict):
            return answer
        start = await self._seek_start(answer)
        self._block_bytes = answer.block_bytes if start < offer.size else 0
        await stream.send(self._core.start_item(start, lists_blocks=bool(self._block_bytes)))
        begun = FileTransfer(self._source.path, stream.peer, offer.size, start, start)
        course.begin(begun)
        verdict = await self._send_data(begun, may_move=answer.knows_id)
        if not verdict.ok:
            return verdict
        with anyio.move_on_after(END_S), suppress(Dep2pError):
            async for _ in stream:
                pass  # the receiver's end, so that leaving the block is no abort
        digest = self._source.digest()
        if verdict.sha256 != digest:
            raise FileTransferError(
                f"{offer.name}: the receiver confirmed a checksum that differs from the one sent", "checksum"
            )
        seconds = time.monotonic() - course.started_s
        done = replace(course.shown or begun, done_bytes=offer.size, seconds=seconds, sha256=digest.hex())
        return replace(done, reused_bytes=self._reused_bytes)

    async def _answer(self) -> FileOfferAnswer | FileVerdict:
        with anyio.move_on_after(self._timeout_s + self._hash_s):
            async for item in self._stream:
                event = self._core.on_item(item)
                assert not isinstance(event, FileReady | FileWorking)  # the core accepts these only after START
                return event
            raise StreamClosedError("the receiver closed the stream before it answered")
        raise RequestTimeoutError(f"no data was transferred for {self._timeout_s:g} s")

    async def _seek_start(self, answer: FileOfferAnswer) -> int:
        """Return the offset from which to send, and leave the source there."""
        # A switch of threads costs more than a small file does.
        seek = self._source.seek_hashed
        mine = await run_sync(seek, answer.offset) if answer.offset else seek(0)
        start = answer.offset if mine == answer.sha256 else 0
        is_continued = start > 0 if self._source.size else answer.is_resumed
        if self._course.may_be_stored and not is_continued:
            raise MaybeStoredError
        if start < self._source.size:
            self._course.may_be_stored = False
        if start != answer.offset:
            await run_sync(self._source.seek_hashed, 0)
        return start

    async def _send_data(self, begun: FileTransfer, *, may_move: bool) -> FileVerdict:
        """Send the data and then END, while listening for a refusal; return the verdict."""
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._send_all, begun)
                tasks.start_soon(self._watch_progress)
                if self._course.watcher is not None:
                    tasks.start_soon(self._watch_wire, begun, self._course.watcher)
                if may_move:
                    tasks.start_soon(watch_path, self._stream, lambda: self._left_and_held(begun), self._announce_move)
                verdict = await self._verdict()
                tasks.cancel_scope.cancel()
                return verdict
        except ExceptionGroup as group:
            raise first_error(group) from None
        raise AssertionError("only the verdict cancels the tasks")

    async def _send_all(self, begun: FileTransfer) -> None:
        stream = self._stream
        await (self._send_gaps(begun) if self._block_bytes else self._send_rest(begun))
        awaits_ready = self._core.awaits_ready
        self._is_handed_over = True
        if awaits_ready:
            await self._ready.wait()
        self._course.may_be_stored = True
        await stream.send(self._core.end_item(self._source.digest()))
        await stream.send_eof()

    async def _send_rest(self, begun: FileTransfer) -> None:
        left: int = begun.size_bytes - begun.done_bytes
        if not left:
            await run_sync(self._source.check_unchanged)
        while left:
            batch: list[bytes] = await run_sync(self._read_batch, left)
            for data in batch:
                await self._stream.send(self._core.data_item(data))
            left -= sum(map(len, batch))
            self._course.report(replace(begun, done_bytes=begun.size_bytes - left))

    async def _send_gaps(self, begun: FileTransfer) -> None:
        """List the blocks, and send what the receiver lacks of them."""
        core, asked = self._core, self._core.asked
        assert asked is not None
        await self._send_steps(self._source.list_blocks(self._block_bytes), core.blocks_item, lambda _: None)
        await self._has_gaps.wait()
        self._reused_bytes = asked.kept_bytes
        done_bytes = begun.done_bytes + asked.kept_bytes

        def report(sent_bytes: int) -> None:
            self._course.report(replace(begun, done_bytes=done_bytes + sent_bytes))

        await self._send_steps(self._source.read_gaps(asked.gaps), core.data_item, report)

    async def _send_steps(
        self, work: Iterator[bytes | None], item_of: Callable[[bytes], bytes], report: Callable[[int], None]
    ) -> None:
        sent_bytes, is_done = 0, False
        while not is_done:
            pieces, is_done = await next_step(work, len)
            for piece in pieces:
                await self._stream.send(item_of(piece))
            report(sent_bytes := sent_bytes + sum(map(len, pieces)))

    def _read_batch(self, left: int) -> list[bytes]:
        batch = self._source.read_batch(left)
        if sum(map(len, batch)) == left:
            self._source.check_unchanged()
        return batch

    async def _verdict(self) -> FileVerdict:
        async for item in self._stream:
            event = self._core.on_item(item)
            if isinstance(event, FileVerdict):
                return event
            if isinstance(event, FileOfferAnswer):
                raise ProtocolError("file transfer: unexpected second answer")
            self._motion.note_move()
            if isinstance(event, FileReady):
                self._ready.set()
            elif not self._core.awaits_gaps:
                self._has_gaps.set()
        raise StreamClosedError("the receiver closed the stream")

    async def _watch_progress(self) -> None:
        """Tell the files that wait when this one moves. Raise RequestTimeoutError when it does not."""
        confirm_s = self._timeout_s + self._hash_s + _IN_FLIGHT_BYTES / _FLIGHT_BYTES_PER_S_MIN
        self._motion.note_move()
        while True:
            still_s = await self._motion.look()
            if self._is_handed_over:
                if still_s >= confirm_s:
                    raise RequestTimeoutError("the receiver did not confirm")
            elif still_s >= stall_limit_s(self._timeout_s):
                raise RequestTimeoutError(f"no data was transferred for {self._timeout_s:g} s")

    async def _watch_wire(self, begun: FileTransfer, watcher: WireWatcher) -> None:
        watcher.began(begun.done_bytes)
        while True:
            await anyio.sleep(LOOK_S)
            flow = await flow_of(self._stream)
            sent_bytes = None if flow is None else flow.sent_bytes
            held_bytes = begun.done_bytes + self._reused_bytes
            watcher.moved(None if sent_bytes is None else min(begun.size_bytes, held_bytes + sent_bytes))

    def _left_and_held(self, begun: FileTransfer) -> tuple[int, int]:
        done_bytes = begun.done_bytes + self._reused_bytes + self._stream.sent_bytes
        return begun.size_bytes - done_bytes, done_bytes
