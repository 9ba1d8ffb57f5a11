"""The progress and the result of a file transfer, as both commands show them."""

import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import Final

lazy import anyio

from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.progress import Progress
from dep2p.cli.framework.render import byte_count, duration
from dep2p.errors.outside_text import printable
lazy from dep2p.base.concurrency.exception_groups import first_error
lazy from dep2p.calls.files.transfer import FileTransfer

_TICK_S: Final = 1.0


class TransferBar:
    """The progress bar of one file or folder. At the sender it is also a `WireWatcher`, whose counts it prefers."""

    def __init__(self, run: Invocation) -> None:
        self.is_shown: bool = not run.quiet and not run.json and sys.stderr.isatty()
        self._bar: Progress | None = None
        self.folder: FileTransfer | None = None
        """The latest report, if it is a folder's."""
        self._done_bytes = self._size_bytes = self._taken_bytes = 0
        self._looks: int | None = None
        """The counts from the wire since the sender's stream began; None at the receiver."""

    async def during[T](self, transfer: Callable[[], Awaitable[T]]) -> T:
        """Run the transfer, redraw the bar each second meanwhile, and wipe it at the end."""
        if not self.is_shown:
            return await transfer()

        async def tick() -> None:
            while True:
                await anyio.sleep(_TICK_S)
                self.tick()

        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(tick)
                result = await transfer()
                tasks.cancel_scope.cancel()
                return result
        except BaseExceptionGroup as group:
            raise first_error(group) from None
        finally:
            self.clear()
        raise AssertionError("only the end of the transfer cancels the tasks")

    def tick(self) -> None:
        """Redraw the bar."""
        if self._bar is not None:
            self._bar.redraw()

    def show(self, transfer: "FileTransfer") -> None:
        """Take the next report of the transfer."""
        if self._bar is None:
            self._bar = Progress(printable(transfer.path.name), transfer.size_bytes, shown=self.is_shown)
            self._restart(transfer.done_bytes, "")
        if (totals := transfer.folder) is not None:
            # Unchanged files cross no link, so they must not raise the rate.
            present_bytes = transfer.started_at_bytes - (self.folder.started_at_bytes if self.folder else 0)
            if present_bytes > 0:
                self._restart(self._done_bytes + present_bytes, "")
            self.folder, self._bar.state, self._bar.total = transfer, "", transfer.size_bytes
            self._bar.remark = f"{totals.sent_files + totals.unchanged_files:,} of {totals.files:,} files"
        if self._looks is None:
            self._advance(transfer.done_bytes)
        self._size_bytes, self._taken_bytes = transfer.size_bytes, transfer.done_bytes

    def began(self, done_bytes: int) -> None:
        """See `WireWatcher`."""
        self._looks = 0
        self._restart(done_bytes, "starting")

    def moved(self, done_bytes: int | None) -> None:
        """See `WireWatcher`."""
        done_bytes = self._taken_bytes if done_bytes is None else done_bytes
        self._looks = (self._looks or 0) + 1
        if self._looks == 1:  # the first second has also filled the buffers on the way, so the rate leaves it out
            self._restart(done_bytes, "starting")
        elif self._bar is not None:
            self._bar.state = "waiting for the receiver to confirm" if done_bytes >= self._size_bytes else ""
            self._advance(done_bytes)

    def interrupted(self) -> None:
        """See `WireWatcher`."""
        self._restart(self._done_bytes, "reconnecting")

    def _advance(self, done_bytes: int) -> None:
        if self._bar is not None:
            self._bar.add(done_bytes - self._done_bytes)
        self._done_bytes = done_bytes

    def _restart(self, done_bytes: int, state: str) -> None:
        self._done_bytes = done_bytes
        if self._bar is not None:
            self._bar.restart(done_bytes)
            self._bar.state = state

    def reached(self) -> str:
        """Say how far the transfer got, as the end of a sentence."""
        return "" if self._bar is None else f" (after {byte_count(self._done_bytes)} of {byte_count(self._size_bytes)})"

    def clear(self) -> None:
        """Wipe the bar, so that other text can follow."""
        if self._bar is not None:
            self._bar.clear()


def result_fields(done: "FileTransfer") -> dict[str, object]:
    """Return the JSON object of a finished file or folder."""
    if (totals := done.folder) is not None:
        return {
            "folder": str(done.path),
            "name": done.path.name,
            "peer": done.peer,
            "ok": not totals.skipped,
            **asdict(totals),
            "size_bytes": done.size_bytes,
            "sent_bytes": done.size_bytes - done.started_at_bytes,
            "seconds": round(done.seconds, 3),
            "bytes_per_s": round(_bytes_per_s(done)),
        }
    return {
        "file": str(done.path),
        "name": done.path.name,
        "peer": done.peer,
        "ok": True,
        "size_bytes": done.size_bytes,
        "sha256": done.sha256,
        "started_at_bytes": done.started_at_bytes,
        "reused_bytes": done.reused_bytes,
        "seconds": round(done.seconds, 3),
        "bytes_per_s": round(_bytes_per_s(done)),
    }


def result_line(done: "FileTransfer", label: str, origin: str = "") -> str:
    """Return the line of a finished file or folder. ``origin`` is text that names the sender."""
    if (totals := done.folder) is not None:
        skipped = f", {totals.skipped:,} skipped" if totals.skipped else ""
        return (
            f"{printable(label)}/  {totals.files:,} {'file' if totals.files == 1 else 'files'}, "
            f"{byte_count(done.size_bytes)}: {totals.sent_files:,} sent "
            f"({byte_count(done.size_bytes - done.started_at_bytes)} in {duration(done.seconds)}), "
            f"{totals.unchanged_files:,} unchanged{skipped}{origin}"
        )
    head = f"{done.sha256}  {printable(label)}  {byte_count(done.size_bytes)}"
    if origin and not done.seconds:
        return f"{head}, already present{origin}"
    resumed = f", resumed at {byte_count(done.started_at_bytes)}" if done.started_at_bytes else ""
    reused = f", {byte_count(done.reused_bytes)} unchanged" if done.reused_bytes else ""
    return f"{head} in {duration(done.seconds)}, {byte_count(_bytes_per_s(done))}/s{origin}{resumed}{reused}"


def _bytes_per_s(done: "FileTransfer") -> float:
    return (done.size_bytes - done.started_at_bytes - done.reused_bytes) / max(done.seconds, 1e-6)
