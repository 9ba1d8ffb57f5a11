"""The files in which the rows of Spark's tasks wait for the commit of their batch (docs/design/spark.md)."""

import hashlib
import os
import shutil
import sqlite3
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import trio
from trio.from_thread import run as on_loop

from dep2p.base.files.presence import exists
from dep2p.base.seams import threads, time
from dep2p.calls.queues.staged_rows import StagedRows, StageTarget
from dep2p.control.queues import CommitStage, StageRows
from dep2p.daemon.problems import Problem
from dep2p.errors import Dep2pError, ProtocolError, StoreError, StoreFullError
from dep2p.node.queues.public.queues import Queues
from dep2p.node.queues.service.realm_queues import RealmQueues
from dep2p.protocols.queues.admin import AdminReply, AdminRequest
from dep2p.protocols.queues.wire.frames import WireMessage

_ABANDONED_S: Final = 86_400.0
_STALLED_S: Final = 300.0
_SWEEP_S: Final = 60.0
_STEP_S: Final = 1.0
_THREADS_MAX: Final = 16

_Owner = tuple[str, str | None, str | None]
"""The queue, realm and peer that a call names."""


class StageFiles:
    """A file for each unfinished batch. Its methods raise :class:`Problem` and StoreError."""

    def __init__(self, folder: Path, nursery: trio.Nursery, counts: Counter[str], problems: list[str]) -> None:
        """``problems``: the daemon's, which get a line for each batch that has stalled."""
        self._counts = counts
        self._problems = problems
        self._stalled: dict[Path, str] = {}
        self._nursery = nursery
        self._is_sweeping = False
        self._folder = folder
        self._locks = WeakValueDictionary[Path, trio.Lock]()
        self._threads = trio.CapacityLimiter(_THREADS_MAX)

    def start_sweeping(self) -> None:
        """Report stalled batches and remove abandoned rows from now on, even if no job ever writes again."""
        if not self._is_sweeping:
            self._is_sweeping = True
            self._nursery.start_soon(self._sweep)

    async def _sweep(self) -> None:
        while True:
            with suppress(OSError):
                found = await threads.run_sync(lambda: list(self._folder.glob("*.sqlite")))
                for path in sorted({*found, *self._stalled}):
                    async with self._locks.setdefault(path, trio.Lock()):
                        self._report(path, await threads.run_sync(_review, path))
            await trio.sleep(_SWEEP_S)

    def _report(self, path: Path, problem: str) -> None:
        if path in self._stalled:
            self._problems.remove(self._stalled.pop(path))
        if problem:
            self._stalled[path] = problem
            self._problems.append(problem)

    async def add(self, queues: Queues, owner: _Owner, call: StageRows) -> None:
        """Store the rows of a task. Also raises SealedContentError: only a disk that has the key gets plain rows."""
        if isinstance(queues, RealmQueues):
            queues.require_key(owner[0])
        self.start_sweeping()
        try:
            await self._with_file(self._path(owner, call.stage), partial(self._add, call))
        except StoreError:
            self._counts["staging_refused"] += 1
            raise

    async def commit(self, queues: Queues, owner: _Owner, call: CommitStage) -> int | None:
        """Publish for about a second, and return `StageProgress.published`. Also raises the errors of a publish."""
        queue = owner[0]

        def ask[R: AdminReply](request: AdminRequest[R]) -> R:
            return on_loop(queues.ask, request)

        def destinations(messages: Sequence[WireMessage], is_stale: bool) -> list[str]:
            return on_loop(partial(queues.destinations, queue, messages, is_stale=is_stale))

        def publish(messages: Sequence[WireMessage], publisher: tuple[bytes, int], place: str) -> Sequence[object]:
            return on_loop(queues.publish_sequenced, queue, messages, publisher, place)

        path, target = self._path(owner, call.stage), StageTarget(queue, ask, destinations, publish)
        published = await self._with_file(path, partial(_commit, call, target))
        self._report(path, "")
        return published

    def _path(self, owner: _Owner, stage: str) -> Path:
        """The name depends on the queue, so a token reaches only the rows of queues to which it may publish."""
        return self._folder / f"{hashlib.sha256(f'{stage!r} {owner}'.encode()).hexdigest()[:32]}.sqlite"

    async def _with_file[T](self, path: Path, work: Callable[[Path], T]) -> T:
        lock = self._locks.setdefault(path, trio.Lock())
        async with lock:
            try:
                return await threads.run_sync(work, path, limiter=self._threads)
            except ValueError as error:
                raise Problem("D1005", str(error)) from None
            except (OSError, sqlite3.Error) as error:
                raise StoreError(
                    f"cannot use the staged rows in {path} ({error}): make room there and in the daemon's "
                    "SQLITE_TMPDIR, or remove the file if it is damaged"
                ) from None

    def _add(self, call: StageRows, path: Path) -> None:
        self._folder.mkdir(0o700, exist_ok=True)
        staged_bytes = len(call.rows)
        for file in self._folder.glob("*.sqlite"):
            with suppress(FileNotFoundError):  # another call has finished it
                staged_bytes += file.stat().st_size
        if staged_bytes > shutil.disk_usage(self._folder).free:
            raise StoreFullError(
                f"the staged rows in {self._folder} have {staged_bytes} bytes, and its disk has less room left than "
                "that: free some, or write smaller batches"
            )
        with closing(StagedRows(path)) as rows:
            try:
                rows.add(call)
            except (ValueError, ProtocolError) as error:
                raise Problem("D1005", f"the field 'rows': {error}", field="rows") from None


def _review(path: Path) -> str:
    """Return a file's problem, or "". A half-published batch stays: only its file tells which rows remain."""
    with suppress(OSError):
        if (idle_s := time.time() - path.stat().st_mtime) < _STALLED_S:
            return ""
        try:
            with closing(StagedRows(path)) as rows:
                queue = rows.begun_queue()
        except sqlite3.Error as error:
            return f"A batch of Spark cannot be read ({error}): remove {path}"
        if queue:
            return f"The queue {queue!r} lacks part of a batch of Spark: start its job again, or remove {path}"
        if idle_s > _ABANDONED_S:
            path.unlink()
    return ""


def _commit(call: CommitStage, target: StageTarget, path: Path) -> int | None:
    done, until_s = None, time.monotonic() + _STEP_S
    if call.tasks:
        with closing(StagedRows(path if exists(path) else None)) as rows:
            steps = rows.publish(call, target)
            done = next(steps, None)
            with suppress(Dep2pError):  # the next call meets it, and the caller's timeout starts anew after progress
                while time.monotonic() < until_s and (further := next(steps, None)):
                    done = further
    if not call.tasks or done == sum(call.tasks.values()):
        path.unlink(missing_ok=True)
    elif done:
        os.utime(path)  # a long commit has not stalled
    return done
