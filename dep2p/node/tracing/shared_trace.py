"""Carries out what a member asks of this node's trace. All realms of the node share one `SharedTrace`."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

import msgspec
import trio

from dep2p.base.flag import Flag
from dep2p.base.seams import threads
from dep2p.errors import TraceError, TraceRunningError
from dep2p.node.tracing.file_reader import TraceFileReader, WriterState
from dep2p.node.tracing.settings import TraceSettings, TraceSharing, TraceStatus
from dep2p.protocols.traces.collection import (
    CHUNK_BYTES,
    DETAIL_LENGTH_MAX,
    ChunkPlace,
    RemoteTraceSettings,
    TraceAnswer,
    TraceAsk,
    TraceRead,
)
from dep2p.traces.schema import TRACE_STOPPED
from dep2p.types import PeerId

_SNAPSHOT_S_MIN: Final = 1.0
"""Another member cannot keep this node busy with snapshots."""
_LINGER_S_MAX: Final = 7.0
"""How long a stopping node waits for a collector's next read, so that the collector gets ``node_stop``."""
_LINGER_GRACE_S: Final = 1.5


class TraceRuns(Protocol):
    """The node's tracer."""

    async def start(self, directory: Path, settings: TraceSettings) -> TraceStatus: ...
    async def stop(self, reason: str) -> TraceStatus: ...
    def status(self) -> TraceStatus: ...


class SharedTrace:
    """This node's trace, as members use it."""

    def __init__(
        self,
        own: PeerId,
        runs: TraceRuns,
        writer: Callable[[], WriterState],
        sharing: TraceSharing,
        settings: TraceSettings,
    ) -> None:
        """``settings``: for a trace that a member starts."""
        self._runs = runs
        self.writer = writer
        self._sharing = sharing
        self._settings = settings
        self._reader = TraceFileReader(own)
        self._reading = trio.Lock()
        self._next_read_s = float("-inf")
        self._caught_up_s = float("-inf")
        """When a collector on another member last got all that there was."""
        self._due_s = float("-inf")
        """When it will probably ask again."""
        self._end_was_read = Flag(trio.Event)

    def refusal(self, realms: int) -> str | None:
        """Return why a node in that many realms declines, or None."""
        if self._sharing.share == "never":
            return 'its [trace] has share = "never"'
        if self._sharing.share == "auto" and realms > 1:
            return 'it is in several realms, and its trace covers all of them: set share = "always" in its [trace]'
        return None

    async def answer(
        self, ask: TraceAsk, peer: PeerId, log: Callable[[str], None] = lambda _: None
    ) -> tuple[TraceAnswer, bytes]:
        """Carry out a request that is allowed, and ``log`` a start or a stop. Returns the answer and its frames."""
        place, data, failure = None, b"", ""
        is_new = not self._runs.status().directory
        if ask.op == "start" or ask.read.start == "now" or (ask.read.start == "if_new" and is_new):
            failure = await self._start(ask.settings, log)
        if ask.op == "stop":
            if self._runs.status().is_on:
                log("a member stopped this node's trace")
            await self._runs.stop(TRACE_STOPPED + peer)
        elif ask.op == "read":
            try:
                place, data = await self._read(ask.read)
            except OSError as error:
                failure = f"it cannot read its trace: {error.strerror or error}"
        status = self._runs.status()
        failure = failure or (f"it cannot write its trace: {status.error}" if status.is_on and status.error else "")
        return TraceAnswer(
            state="failed" if failure else "tracing" if status.is_on else "idle",
            detail=failure[:DETAIL_LENGTH_MAX],
            events=status.events,
            dropped=sum(status.dropped.values()),
            place=place,
        ), data

    def note_caught_up(self, writer: WriterState) -> None:
        """Note that another member has been sent all events that were written when the node was in that state."""
        now = trio.current_time()
        self._due_s, self._caught_up_s = now + min(now - self._caught_up_s, _LINGER_S_MAX - _LINGER_GRACE_S), now
        if not writer.is_writing:
            self._end_was_read.set()

    async def finish(self, reason: str, timeout_s: float) -> None:
        """Stop the trace of a node that shuts down, and wait a few seconds at most for a collector that is due.

        Without the last events, reports would take the node for killed until it is back.
        """
        was_on = self._runs.status().is_on
        self._end_was_read.clear()
        await self._runs.stop(reason)
        if was_on:
            with trio.move_on_at(self._due_s + _LINGER_GRACE_S), trio.move_on_after(timeout_s):
                await self._end_was_read.wait()

    async def _start(self, chosen: RemoteTraceSettings, log: Callable[[str], None]) -> str:
        """Start a trace unless one is running. Returns why that failed, or an empty string."""
        if self._runs.status().is_on:
            return ""
        if self._sharing.directory is None:
            return "it has no directory for a trace: give it a data directory"
        if chosen.snapshot_s:
            chosen = msgspec.structs.replace(chosen, snapshot_s=max(chosen.snapshot_s, _SNAPSHOT_S_MIN))
        settings = dataclasses.replace(self._settings, **msgspec.to_builtins(chosen))
        try:
            with trio.CancelScope(shield=True):  # a requester that disconnects must not leave the trace half started
                await self._runs.start(Path(self._sharing.directory), settings)
                log("a member started this node's trace")
        except TraceRunningError:
            pass
        except TraceError as error:
            return str(error)
        return ""

    async def _read(self, read: TraceRead) -> tuple[ChunkPlace, bytes]:
        rate = self._sharing.bytes_per_s
        async with self._reading:
            await trio.sleep_until(self._next_read_s)
            writer = self.writer()
            if self._sharing.directory is not None:
                directories = dict.fromkeys((*writer.directories, Path(self._sharing.directory)))
                writer = writer._replace(directories=tuple(directories))
            size_bytes = min(CHUNK_BYTES, rate)
            place, data = await threads.run_sync(self._reader.read, writer, read.positions, size_bytes)
            self._next_read_s = trio.current_time() + len(data) / rate
        return place, data
