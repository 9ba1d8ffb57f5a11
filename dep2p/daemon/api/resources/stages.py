"""The files in which the rows of Spark's tasks wait for the commit of their batch (docs/design/spark.md)."""

import hashlib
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

_ABANDONED_S: Final = 86_400.0
_STEP_S: Final = 1.0
_THREADS_MAX: Final = 16

T = TypeVar("T")


class StageFiles:
    """A file for each unfinished batch. Its methods raise :class:`Problem` and StoreError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._locks = WeakValueDictionary[Path, trio.Lock]()
        self._threads = trio.CapacityLimiter(_THREADS_MAX)

    async def add(self, queue: str, call: StageRows) -> None:
        """Store the rows of a task."""
        await self._with_file(queue, call.stage, partial(self._add, call))

    async def commit(self, queues: Queues, queue: str, call: CommitStage) -> int | None:
        """Publish for about a second, and return `StageProgress.published`. Also raises the errors of a publish."""

        def ask(request: AdminRequest[R]) -> R:
            return on_loop(queues.ask, request)

        def destinations(messages: Sequence[WireMessage], is_stale: bool) -> list[str]:
            return on_loop(partial(queues.destinations, queue, messages, is_stale=is_stale))

        def publish(messages: Sequence[WireMessage], publisher: tuple[bytes, int], place: str) -> Sequence[object]:
            return on_loop(queues.publish_sequenced, queue, messages, publisher, place)

        target = StageTarget(queue, ask, destinations, publish)
        return await self._with_file(queue, call.stage, partial(_commit, call, target))

    async def _with_file(self, queue: str, stage: str, work: Callable[[Path], T]) -> T:
        """The name depends on the queue, so a token reaches only the rows of queues to which it may publish."""
        path = self._folder / f"{hashlib.sha256(f'{stage} {queue}'.encode()).hexdigest()[:32]}.sqlite"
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
            with suppress(FileNotFoundError, sqlite3.Error):  # another call has finished it, or it is damaged
                if file not in self._locks and _is_abandoned(file):
                    file.unlink()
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


def _is_abandoned(path: Path) -> bool:
    if path.stat().st_mtime > time.time() - _ABANDONED_S:
        return False
    with closing(StagedRows(path)) as rows:
        return not rows.is_begun()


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
