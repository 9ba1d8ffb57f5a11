"""The files in which the rows of Spark's tasks wait for the commit of their batch (docs/design/spark.md)."""

import hashlib
import logging
import shutil
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar
from weakref import WeakValueDictionary

import trio
from trio.from_thread import run as on_loop

from dep2p.api.control.queues import CommitStage, StageRows
from dep2p.api.queues.staged_rows import StagedRows, StageTarget
from dep2p.base.seams import threads, time
from dep2p.daemon.problems import Problem
from dep2p.errors import Dep2pError, ProtocolError, StoreError, StoreFullError
from dep2p.protocols.queues.admin import AdminRequest, R
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.queues.api.queues import Queues

_logger = logging.getLogger("dep2p.daemon")

_ABANDONED_S: Final = 86_400.0
_SWEEP_S: Final = 3_600.0
_STEP_S: Final = 1.0
_THREADS_MAX: Final = 16

T = TypeVar("T")
_Owner = tuple[str, str | None, str | None]
"""The queue, realm and peer that a call names."""


class StageFiles:
    """A file for each unfinished batch. Its methods raise :class:`Problem` and StoreError."""

    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._is_sweeping = False
        self._folder = folder
        self._locks = WeakValueDictionary[Path, trio.Lock]()
        self._threads = trio.CapacityLimiter(_THREADS_MAX)

    def start_sweeping(self) -> None:
        """Remove abandoned rows from now on, even if no job ever writes again."""
        if not self._is_sweeping:
            self._is_sweeping = True
            self._nursery.start_soon(self._sweep)

    async def _sweep(self) -> None:
        while True:
            with suppress(OSError):
                for path in await threads.run_sync(lambda: list(self._folder.glob("*.sqlite"))):
                    async with self._locks.setdefault(path, trio.Lock()):
                        await threads.run_sync(_remove_if_abandoned, path)
            await trio.sleep(_SWEEP_S)

    async def add(self, owner: _Owner, call: StageRows) -> None:
        """Store the rows of a task."""
        self.start_sweeping()
        await self._with_file(owner, call.stage, partial(self._add, call))

    async def commit(self, queues: Queues, owner: _Owner, call: CommitStage) -> int | None:
        """Publish for about a second, and return `StageProgress.published`. Also raises the errors of a publish."""
        queue = owner[0]

        def ask(request: AdminRequest[R]) -> R:
            return on_loop(queues.ask, request)

        def destinations(messages: Sequence[WireMessage], is_stale: bool) -> list[str]:
            return on_loop(partial(queues.destinations, queue, messages, is_stale=is_stale))

        def publish(messages: Sequence[WireMessage], publisher: tuple[bytes, int], place: str) -> Sequence[object]:
            return on_loop(queues.publish_sequenced, queue, messages, publisher, place)

        target = StageTarget(queue, ask, destinations, publish)
        return await self._with_file(owner, call.stage, partial(_commit, call, target))

    async def _with_file(self, owner: _Owner, stage: str, work: Callable[[Path], T]) -> T:
        """The name depends on the queue, so a token reaches only the rows of queues to which it may publish."""
        path = self._folder / f"{hashlib.sha256(f'{stage!r} {owner}'.encode()).hexdigest()[:32]}.sqlite"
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


def _remove_if_abandoned(path: Path) -> None:
    """A batch that is published in part stays, because only its file tells which rows remain."""
    with suppress(OSError):
        if path.stat().st_mtime > time.time() - _ABANDONED_S:
            return
        is_needed = True
        with suppress(sqlite3.Error), closing(StagedRows(path)) as rows:
            is_needed = rows.is_begun()
        if is_needed:
            _logger.warning("a batch of Spark is unfinished for over a day: start its job again, or remove %s", path)
        else:
            path.unlink()


def _commit(call: CommitStage, target: StageTarget, path: Path) -> int | None:
    done, until_s = None, time.monotonic() + _STEP_S
    if call.tasks:
        with closing(StagedRows(path if path.exists() else None)) as rows:
            steps = rows.publish(call, target)
            done = next(steps, None)
            with suppress(Dep2pError):  # the next call meets it, and the caller's timeout starts anew after progress
                while time.monotonic() < until_s and (further := next(steps, None)):
                    done = further
    if not call.tasks or done == sum(call.tasks.values()):
        path.unlink(missing_ok=True)
    return done
