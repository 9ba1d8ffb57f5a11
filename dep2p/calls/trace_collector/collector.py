"""Pulls the traces of a realm's members into a folder. Each member has its own task, so none holds up another.

It runs on asyncio and on trio, for a client and for a node.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import anyio
import anyio.abc
from msgspec.structs import replace

from dep2p.base.concurrency.exception_groups import first_error
from dep2p.calls.trace_collector.folder import CollectorFolder, Progress, RunProgress
from dep2p.calls.trace_collector.tidying import tidy
from dep2p.errors import AccessDeniedError, Dep2pError, TraceError
from dep2p.errors.outside_text import one_line
from dep2p.protocols.traces.collection import (
    RUNS_MAX,
    ChunkPlace,
    CollectedMember,
    CollectionLosses,
    CollectOptions,
    MemberTrace,
    RunPosition,
    StartWhen,
    TraceChunk,
    TraceRead,
    check_collect_options,
)
from dep2p.traces.places import open_place
from dep2p.types import PeerId

logger: Final = logging.getLogger("dep2p.tracing")

EVERY_S: Final = 5.0
_TEND_S: Final = 5.0
"""The interval, in seconds, for saving the positions and checking for new members."""
_TIDY_S: Final = 600.0
_READING_MAX: Final = 16
_RETRYING_MAX: Final = 8
"""Members that failed last time have their own limit: their timeouts must not delay the others."""
_NO_LOSSES: Final = CollectionLosses()


class CollectorNode(NamedTuple):
    """The collector's node."""

    peers: Callable[[], Awaitable[Sequence[PeerId]]]
    read: Callable[[PeerId, TraceRead, int], Awaitable[TraceChunk]]
    """Its last argument is the number of writes that have failed since the last call."""
    fatal: tuple[type[Dep2pError], ...] = ()
    """Errors of a read that end the collection, besides AccessDeniedError."""


@dataclass(slots=True)
class _Member:
    runs: dict[int, RunProgress]
    total: CollectedMember
    is_listed: bool = True
    was_asked: bool = False
    was_read: bool = False
    unreported: CollectionLosses = field(default_factory=CollectionLosses)

    def lose(self, *, events: int = 0, frames: int = 0, runs: int = 0) -> None:
        def more(losses: CollectionLosses) -> CollectionLosses:
            return CollectionLosses(
                events_missed=min(losses.events_missed + events, 2**62),
                frames_damaged=losses.frames_damaged + frames,
                runs_cut=losses.runs_cut + runs,
            )

        self.unreported, self.total = more(self.unreported), replace(self.total, losses=more(self.total.losses))


async def collect(source: CollectorNode, place: Path | str, options: CollectOptions) -> list[CollectedMember]:
    """See :meth:`dep2p.Tracer.collect`."""
    check_collect_options(options)
    try:
        folder = CollectorFolder(open_place(place))
    except OSError as error:
        raise TraceError(f"cannot collect traces: {error}") from None
    peers = await source.peers()
    try:
        progress = await folder.run(folder.open)
        return await _Collector(source, folder, progress, options).run(peers)
    except (OSError, ExceptionGroup) as errors:
        failure: BaseException = first_error(errors)  # the tasks of all members fail for the same reason
    finally:
        folder.close()
    if isinstance(failure, OSError) and not isinstance(failure, Dep2pError):
        raise TraceError(_cannot_write(folder, failure))
    raise failure


def _cannot_write(folder: CollectorFolder, error: BaseException) -> str:
    return f"cannot collect traces in {folder.place}: {getattr(error, 'strerror', None) or error}"


class _Collector:
    def __init__(
        self, source: CollectorNode, folder: CollectorFolder, progress: Progress, options: CollectOptions
    ) -> None:
        self._source = source
        self._folder = folder
        self._saved = progress
        self._options = options
        self._is_once = options.get("once", False)
        self._members: dict[PeerId, _Member] = {}
        self._following: set[PeerId] = set()
        self._reading = anyio.Semaphore(_READING_MAX)
        self._retrying = anyio.Semaphore(_RETRYING_MAX)
        self._writes_failed = 0
        self._saving = anyio.Lock()
        self._warnings: list[str] = []

    async def run(self, peers: Sequence[PeerId]) -> list[CollectedMember]:
        if self._folder.may_have_rival:
            await anyio.sleep(2 * _TEND_S)  # a rival sees at its next save that it was replaced, and ends
            await self._save()
            await self._folder.run(self._folder.hours.load)
        try:
            async with anyio.create_task_group() as tending:
                async with anyio.create_task_group() as tasks:
                    self._follow_all(tasks, peers)
                    tending.start_soon(self._tend, tasks)
                    while not self._is_once:
                        await anyio.sleep(_TEND_S)
                        await self._tidy()
                        await anyio.sleep(_TIDY_S)
                await self._tidy()
                tending.cancel_scope.cancel()
        finally:
            if not self._folder.is_abandoned:  # else the next collector must reckon with a rival
                with self._folder.last_save_scope(), contextlib.suppress(OSError, TraceError):
                    await self._save(is_last=True)  # without it, the next collector finds its positions from the pieces
        return [member.total for member in self._members.values()]

    async def _save(self, *, is_last: bool = False) -> None:
        async with self._saving:
            runs = {str(peer): tuple(each.runs.values()) for peer, each in self._members.items()}
            await self._folder.run(lambda: self._folder.save({**self._saved, **runs}, is_last=is_last))

    async def _tidy(self) -> None:
        keep_s = self._options.get("keep_s")
        try:
            warnings = await tidy(self._folder, keep_s, self._save, merge=self._options.get("merge", False))
        except OSError as error:
            if self._is_once and keep_s is not None:
                raise
            warnings = [f"cannot merge or remove old files in {self._folder.place}: {error}"]
        self._writes_failed += len(warnings)
        for text in warnings:
            if text not in self._warnings:
                logger.warning("%s", one_line(text))
        self._warnings = warnings

    async def _tend(self, tasks: anyio.abc.TaskGroup) -> None:
        has_failed = False
        while True:
            await anyio.sleep(_TEND_S)
            try:
                await self._save()
                has_failed = False
            except OSError as error:
                self._writes_failed += 1
                if not has_failed:
                    logger.warning("%s", one_line(_cannot_write(self._folder, error)))
                has_failed = True
            if not self._is_once:
                with contextlib.suppress(Dep2pError), anyio.move_on_after(_TEND_S / 2):  # each read reports the cause
                    self._follow_all(tasks, await self._source.peers())

    def _follow_all(self, tasks: anyio.abc.TaskGroup, peers: Sequence[PeerId]) -> None:
        for peer in peers:
            if peer not in self._members:
                runs = {run.next.run: run for run in self._saved.get(peer, ())}
                unknown = MemberTrace(peer=peer, name="", state="idle")
                self._members[peer] = _Member(runs, CollectedMember(member=unknown))
            if peer not in self._following:
                self._following.add(peer)
                tasks.start_soon(self._follow, peer, self._members[peer])
        listed = set(peers)
        for peer, member in self._members.items():
            member.is_listed = peer in listed

    async def _follow(self, peer: PeerId, member: _Member) -> None:
        on_change = self._options.get("on_change")
        while member.is_listed:
            before, due_s = member.total, anyio.current_time() + self._options.get("every_s", EVERY_S)
            async with self._reading if before.member.has_answered else self._retrying:
                has_more = await self._step(peer, member)
            if on_change is not None and (member.total != before or not member.was_asked):
                on_change(member.total)
            member.was_asked = True
            if not has_more:
                if self._is_once:
                    break
                await anyio.sleep_until(due_s)
        else:
            _note_runs(member, ChunkPlace())  # it has left the realm, so its files cannot be read any more
            if on_change is not None:
                on_change(member.total)
        self._following.remove(peer)

    async def _step(self, peer: PeerId, member: _Member) -> bool:
        """Read and store a member's next frames. Returns whether to read again at once."""
        start: StartWhen = "no" if not self._options.get("start") else "if_new" if member.was_read else "now"
        positions = tuple(run.next for run in member.runs.values())[-RUNS_MAX:]
        read = TraceRead(positions=positions, start=start, losses=member.unreported)
        writes_failed, self._writes_failed = self._writes_failed, 0
        try:
            chunk = await self._source.read(peer, read, writes_failed)
        except Dep2pError as error:
            if self._is_once or isinstance(error, (AccessDeniedError, *self._source.fatal)):
                raise
            member.total = replace(
                member.total, member=replace(member.total.member, state="unreachable", detail=str(error))
            )
            return False
        state, has_more = chunk.member, False
        if chunk.place is not None:
            member.was_read, member.unreported = True, _NO_LOSSES
            _note_runs(member, chunk.place)
            if fault := _fault(member, chunk.place, chunk.data):
                state = replace(state, state="failed", detail=fault)
            else:
                try:
                    await self._store(peer, member, chunk.place.position, chunk.data)
                    has_more = chunk.place.has_more or member.unreported != _NO_LOSSES
                except OSError as error:
                    if self._is_once:
                        raise
                    self._writes_failed += 1
                    state = replace(state, state="failed", detail=_cannot_write(self._folder, error))
        member.total = replace(member.total, member=state)
        return has_more

    async def _store(self, peer: PeerId, member: _Member, at: RunPosition | None, data: bytes) -> None:
        while at is not None and data:
            run = member.runs.get(at.run)
            least_seq = 0 if run is None else run.next_seq
            piece, is_new = await self._folder.run(self._folder.land, peer, at, data, least_seq)
            if not piece.events:
                member.lose(frames=1)
            elif is_new:
                if member.runs:  # files that a member deleted before its first collection do not count as lost
                    member.lose(events=piece.first_seq - least_seq)
                total = member.total
                member.total = replace(
                    total,
                    files=total.files + 1,
                    events=total.events + piece.events,
                    size_bytes=total.size_bytes + piece.size_bytes,
                )
            at, data = replace(at, offset=at.offset + piece.size_bytes), data[piece.size_bytes :]
            member.runs[at.run] = RunProgress(at, max(least_seq, piece.first_seq + piece.events))


def _fault(member: _Member, place: ChunkPlace, data: bytes) -> str:
    """Return what is wrong with the place that a member gives for its frames, or an empty string."""
    at = place.position
    if at is None:
        return ""
    known = member.runs.get(at.run)
    if at.run not in place.runs or at.offset + len(data) >= 2**62 or (known is not None and at < known.next):
        return "it sent frames that the collector did not ask for"
    return ""


def _note_runs(member: _Member, place: ChunkPlace) -> None:
    """Mark the runs that are finished, and count those that are gone before their end was read."""
    present, finished = set(place.runs), set(place.finished)
    for number, run in member.runs.items():
        if not run.is_finished and (number in finished or number not in present):
            member.runs[number] = replace(run, is_finished=True)
            if number not in present:
                member.lose(runs=1)
    # Runs that are gone stay known for as long as there is room: their directory may come back.
    surplus = len(present | member.runs.keys()) - RUNS_MAX
    for number in [number for number in member.runs if number not in present][: max(0, surplus)]:
        del member.runs[number]
