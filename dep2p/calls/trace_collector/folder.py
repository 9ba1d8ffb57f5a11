"""The collector's folder: pieces of the members' trace files, and how far each run was read.

A piece is an exact copy of a byte range, and its name says where the range starts. So the saved positions may lag
behind: a collector that finds the piece for its position already there continues after that piece.
"""

import contextlib
import threading
from collections.abc import Callable, Mapping
from typing import Annotated, BinaryIO, Final, NamedTuple

import anyio
import anyio.to_thread
import msgspec
from msgspec import Meta, Struct

from dep2p.base.files.checksums import checked_text, with_checksum_line
from dep2p.base.files.formats import TRACE_POSITIONS, LaterReleaseError
from dep2p.base.files.presence import exists
from dep2p.base.seams import entropy
from dep2p.base.system.locks import lock_file
from dep2p.calls.trace_collector.hour_keeper import HourKeeper
from dep2p.calls.trace_collector.pieces import Piece, first_piece
from dep2p.errors import CollectorTakenError, TraceError
from dep2p.protocols.traces.collection import Count, RunPosition
from dep2p.traces.files import FileName, partition_of
from dep2p.traces.merged import read_piece
from dep2p.traces.places import DirectoryPlace, Place

_POSITIONS: Final = "_collector/positions.json"
_LOCK: Final = "_collector/lock"
_CANCELLED_S: Final = 5.0
"""How long a cancelled collector waits for an object store, whose own timeouts and retries take minutes."""
_POLL_S: Final = 0.02


class RunProgress(Struct, frozen=True):
    """How far one run was collected."""

    next: RunPosition
    next_seq: Count = 0
    is_finished: bool = False
    """Whether the run has ended and nothing of it is still to come."""


Progress = Mapping[str, tuple[RunProgress, ...]]
"""The runs of each member, by peer id."""


class _Mark(Struct, frozen=True):
    version: int = 0
    oldest_reader: str | None = None


class _Saved(_Mark, frozen=True):
    collector: Annotated[str, Meta(max_length=64)] = ""
    """A random id of the collector that is running; empty after it has ended in order."""
    members: dict[str, tuple[RunProgress, ...]] = {}


class Landed(NamedTuple):
    """The result of `CollectorFolder.land`."""

    piece: Piece
    is_new: bool
    """False for a damaged frame, and for a piece that was already there."""


class CollectorFolder:
    """One collector's hold on a place. Its plain methods block, so call them through `run`."""

    def __init__(self, place: Place) -> None:
        self.place = place
        self.hours: HourKeeper = HourKeeper(place)
        self.may_have_rival: bool = False
        """Whether another collector may still be writing. Only an object store, which has no locks, can have one."""
        self.is_abandoned: bool = False
        """Whether a cancelled call may still be writing."""
        self._id = entropy.token_hex(8)
        self._lock: BinaryIO | None = None
        self._saved: Progress = {}
        self._caught_up: dict[str, int] = {}
        """For each member, the run whose last piece was new. What follows that piece cannot have been merged."""

    async def run[*Arguments, Result](self, call: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
        """Run a call in a thread. Cancellation waits for it, but only briefly for a store that does not answer."""
        if isinstance(self.place, DirectoryPlace):  # its lock must be held until the last write has ended
            return await anyio.to_thread.run_sync(call, *arguments)
        running = threading.Lock()

        def locked() -> Result:
            if not running.acquire(blocking=False):
                raise OSError("the call was cancelled before it began")
            try:
                return call(*arguments)
            finally:
                running.release()

        try:
            return await anyio.to_thread.run_sync(locked, abandon_on_cancel=True)
        except anyio.get_cancelled_exc_class():
            with anyio.move_on_after(_CANCELLED_S, shield=True) as waiting:
                while not running.acquire(blocking=False):  # noqa: ASYNC110 - a thread releases it
                    await anyio.sleep(_POLL_S)
            self.is_abandoned |= waiting.cancelled_caught
            raise

    def last_save_scope(self) -> anyio.CancelScope:
        """Return a shield for the last `save`, with a time limit for a store."""
        return anyio.move_on_after(None if isinstance(self.place, DirectoryPlace) else _CANCELLED_S, shield=True)

    def open(self) -> Progress:
        """Take the place over, and return its saved progress. Raises ``OSError``, TraceError, CollectorTakenError."""
        if isinstance(self.place, DirectoryPlace):
            path = self.place.root / _LOCK
            path.parent.mkdir(parents=True, exist_ok=True)
            self._lock = path.open("ab")
            try:
                lock_file(self._lock.fileno(), wait=False)
            except BlockingIOError:
                raise CollectorTakenError(f"another collector is writing to {self.place}") from None
        saved = self._load()
        self.hours.load()
        self.may_have_rival = self._lock is None and bool(saved.collector)
        self._write(saved.members, self._id)
        return saved.members

    def _load(self) -> _Saved:
        try:
            text = checked_text(self.place.read(_POSITIONS))
            mark = msgspec.json.decode(text, type=_Mark)
            TRACE_POSITIONS.check(f"{self.place}/{_POSITIONS}", mark.version, mark.oldest_reader)
            return msgspec.json.decode(text, type=_Saved)
        except LaterReleaseError as error:
            raise TraceError(str(error)) from None
        except FileNotFoundError, ValueError, RecursionError:
            return _Saved()  # the pieces hold the same facts; finding them there only takes longer

    def _write(self, progress: Progress, collector: str) -> None:
        saved = _Saved(TRACE_POSITIONS.version, TRACE_POSITIONS.oldest_reader, collector, dict(progress))
        self.place.write(_POSITIONS, with_checksum_line(msgspec.json.format(msgspec.json.encode(saved), indent=1)))
        self._saved = progress

    def save(self, progress: Progress, *, is_last: bool = False) -> None:
        """Save the progress if it has changed. Raises ``OSError``, CollectorTakenError."""
        if self._lock is None and self._load().collector not in ("", self._id):
            raise CollectorTakenError(f"another collector has taken over {self.place}")
        if is_last or progress != self._saved:
            self._write(progress, "" if is_last else self._id)

    def close(self) -> None:
        """Let another collector have the directory."""
        if self._lock is not None:
            self._lock.close()

    def land(self, peer: str, at: RunPosition, data: bytes, least_seq: int) -> Landed:
        """Store the first piece of the frames that a member sent for ``at``. Raises ``OSError``, TraceError."""
        piece = first_piece(data, peer, least_seq)
        if not piece.events:
            return Landed(piece, False)
        source, partition = FileName(peer, at.run, at.file), partition_of(piece.first_t_us)
        if at.offset == 0:
            self._refuse_original(partition, source)
        name = f"{partition}/{source._replace(offset=at.offset).on_disk}"
        may_be_merged = self._caught_up.pop(peer, None) != at.run and self.hours.may_be_merged(partition)
        with contextlib.suppress(FileNotFoundError):
            stored = read_piece(self.place, name) if may_be_merged else self.place.read(name)
            if stored and (earlier := first_piece(stored, peer, least_seq)).events:
                return Landed(earlier, False)
        with self.hours.storing(partition):
            self.place.write(name, data[: piece.size_bytes])
        self._caught_up[peer] = at.run
        return Landed(piece, True)

    def _refuse_original(self, partition: str, source: FileName) -> None:
        if isinstance(self.place, DirectoryPlace):
            folder = self.place.root / partition
            if any(exists(folder / f"{dot}{source.on_disk}") for dot in (".", "")):
                raise TraceError(
                    f"{self.place} holds a node's own trace files, so their events would count twice: collect into "
                    "a directory of its own"
                )
