"""``dep2p shutdown --wait``: wait until the daemon has released its data directory."""

import time
from pathlib import Path
from typing import Final

from dep2p.base.system.locks import lock_file
from dep2p.cli.framework.errors import CliError
from dep2p.config.node_record import LOCK
from dep2p.errors.codes import EXIT_TIMEOUT

_POLL_S: Final = 0.05


class DaemonLock:
    """The lock of a running daemon. A daemon closes its socket before its stores, so only this shows its end."""

    def __init__(self, data_dir: Path, pid: int) -> None:
        """Raises :class:`CliError` unless that process holds the lock, and this user can see it."""
        self._path = data_dir / LOCK
        self._pid = pid
        try:
            self._since_ns = self._path.stat().st_mtime_ns
            is_visible = self._is_held()
        except OSError:
            is_visible = False
        if not is_visible:
            raise CliError(
                f"--wait cannot watch {self._path}, so the daemon was not stopped",
                "D1001",
                tries=("run the command on the daemon's machine, as its user", "leave out --wait"),
            )

    def wait(self, timeout_s: float) -> None:
        """Return when the daemon has released the lock. Raises :class:`CliError` at the timeout."""
        deadline_s = time.monotonic() + timeout_s
        while self._is_held():
            if time.monotonic() >= deadline_s:
                raise CliError(
                    f"the daemon with pid {self._pid} is still running after {timeout_s:g} s",
                    "D3002",
                    exit_code=EXIT_TIMEOUT,
                    tries=("read its log", f"kill -KILL {self._pid}"),
                )
            time.sleep(_POLL_S)

    def _is_held(self) -> bool:
        try:
            with self._path.open("rb") as file:
                try:
                    lock_file(file.fileno(), wait=False, shared=True)
                except BlockingIOError:
                    # A supervisor may have started a successor, in a container even with the same pid. The file is
                    # empty while a daemon stops, and on a full disk.
                    holder = file.read(64).split()[:1]
                    is_rewritten = self._path.stat().st_mtime_ns != self._since_ns
                    return not holder or (holder == [b"%d" % self._pid] and not is_rewritten)
        except FileNotFoundError:
            pass
        return False
