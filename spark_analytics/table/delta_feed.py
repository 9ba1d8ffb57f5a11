"""Passes the changes of a pipeline's table to its Delta table in a thread, so that a slow store delays no report.

Each change is a *version*: all the files that the Delta table should then have. Versions are committed in order, since
a commit that both merges and adds would stop Delta's streaming readers. A file that the Delta table lacks gets a hard
link in a staging folder, so that it outlasts a merge, and a restart, while its version waits.
"""

import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple
from urllib.parse import quote, unquote

from dep2p.spark_analytics.engines.compact import sync
from dep2p.spark_analytics.engines.merge import MERGED
from dep2p.spark_analytics.table.delta import DeltaPublisher, delta_names
from dep2p.spark_analytics.table.files import link_or_copy

TableChange = Literal["add", "merge", "expire"]
_CLOSE_S: Final = 5.0
"""How long a stop waits for the commits under way. The next run makes up for the rest."""


class _Version(NamedTuple):
    change: TableChange
    files: dict[str, str]
    """The path of each file, by its name in the Delta table."""


class DeltaFeed:
    """The versions that wait for one Delta table. One thread calls its methods."""

    def __init__(self, publisher: DeltaPublisher, staging: Path, say: Callable[[str], None]) -> None:
        self._publisher, self._staging, self._say = publisher, staging, say
        self._lock = threading.Lock()
        self._waiting: list[_Version] = []
        """The first one is being committed while the thread runs."""
        self._published = publisher.names()
        self._thread: threading.Thread | None = None
        self._failure: Exception | None = None
        """Why the last commit failed."""
        self._is_running = self._is_closed = False
        staging.mkdir(exist_ok=True)
        staged = {unquote(path.name): str(path) for path in staging.glob("part*")}
        if added := {name: path for name, path in staged.items() if not Path(name).name.startswith(MERGED)}:
            # The last run may have merged these files, so the Delta table must get them before any other change.
            self._waiting.append(_Version("add", dict.fromkeys(self._published, "") | added))

    @property
    def takes_merges(self) -> bool:
        """False during an outage and while a merge waits, which bounds the staged files."""
        with self._lock:
            return self._failure is None and all(each.change != "merge" for each in self._waiting)

    def offer(self, change: TableChange, places: Sequence[str]) -> None:
        """Note that the table now has the files of ``places``. Raises ``OSError``."""
        files = delta_names(places)
        with self._lock:
            for name in files.keys() - self._published:
                link_or_copy(Path(files[name]), staged := self._staging / quote(name, safe=""))
                files[name] = str(staged)
            begun = self._waiting[: self._is_running]
            rest = self._waiting[len(begun) :]
            if change == "expire" and self._failure is not None:
                rest = []  # or a long outage would keep expired events on the disk
            elif change == "add" and rest and rest[-1].change == "add":
                rest.pop()
            self._waiting = [*begun, *rest, _Version(change, files)]
            self._unstage(self._waiting)

    def send(self) -> None:
        """Begin to commit what waits, or try again after an ``OSError``. Raises any other error of the last commit."""
        with self._lock:
            if self._is_running or not self._waiting:
                return
            if self._failure is not None and not isinstance(self._failure, OSError):
                raise self._failure
            self._is_running = True
        # A daemon thread, because a request to a silent store cannot be cancelled.
        self._thread = threading.Thread(target=self._commit_all, name="dep2p-delta", daemon=True)
        self._thread.start()

    def flush(self) -> None:
        """Wait until all that was sent is committed. Raises the error of a commit."""
        if self._thread is not None:
            self._thread.join()
        if self._failure is not None:
            raise self._failure

    def close(self) -> None:
        """Wait briefly for the commits under way, and begin no other."""
        if self._thread is not None:
            self._thread.join(_CLOSE_S)
        with self._lock:
            self._is_closed = True

    def _commit_all(self) -> None:
        is_running = True
        while is_running:
            with self._lock:
                version = self._waiting[0]
            failure: Exception | None = None
            try:
                self._publisher.publish(version.files)
                with self._lock:
                    self._unstage(self._waiting[1:])
            except Exception as error:
                failure = error
            with self._lock:
                self._note(failure)
                is_running = self._is_running = bool(self._waiting) and failure is None and not self._is_closed

    def _note(self, failure: Exception | None) -> None:
        self._failure = failure
        if isinstance(failure, OSError):
            self._say(f"{failure}; will retry")
        if failure is None:
            self._published = set(self._waiting.pop(0).files)
        elif isinstance(failure, FileNotFoundError):
            # Another writer has removed a file from the Delta table, and a merge here has since replaced it.
            del self._waiting[:-1]

    def _unstage(self, waiting: Sequence[_Version]) -> None:
        needed = {path for version in waiting for path in version.files.values()}
        for path in self._staging.iterdir():
            if str(path) not in needed:
                path.unlink()
        sync(self._staging)
