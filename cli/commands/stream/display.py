"""The progress and the result of a file transfer, as both commands show them."""

from typing import TYPE_CHECKING

from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.progress import Progress
from dep2p.cli.framework.render import byte_count, duration
from dep2p.errors.outside_text import printable

if TYPE_CHECKING:
    from dep2p.api.files.transfer import FileTransfer


class TransferBar:
    """The progress bar of one file."""

    def __init__(self, run: Invocation) -> None:
        self._is_shown = not run.quiet and not run.json
        self._bar: Progress | None = None
        self._last: FileTransfer | None = None

    def show(self, transfer: "FileTransfer") -> None:
        """Take the next report of the transfer."""
        if self._bar is None or self._last is None:
            self._bar = Progress(printable(transfer.path.name), transfer.size_bytes, shown=self._is_shown)
            self._bar.restart(transfer.done_bytes)
        else:
            self._bar.add(transfer.done_bytes - self._last.done_bytes)
        self._last = transfer

    def reached(self) -> str:
        """Say how far the transfer got, as the end of a sentence."""
        last = self._last
        return "" if last is None else f" (after {byte_count(last.done_bytes)} of {byte_count(last.size_bytes)})"

    def clear(self) -> None:
        """Wipe the bar, so that other text can follow."""
        if self._bar is not None:
            self._bar.clear()


def result_fields(done: "FileTransfer") -> dict[str, object]:
    """Return the JSON object of a finished file."""
    return {
        "file": str(done.path),
        "name": done.path.name,
        "peer": done.peer,
        "ok": True,
        "size_bytes": done.size_bytes,
        "sha256": done.sha256,
        "started_at_bytes": done.started_at_bytes,
        "seconds": round(done.seconds, 3),
        "bytes_per_s": round(_bytes_per_s(done)),
    }


def result_line(done: "FileTransfer", label: str, origin: str = "") -> str:
    """Return the line of a finished file. ``origin`` is text that names the sender."""
    head = f"{done.sha256}  {printable(label)}  {byte_count(done.size_bytes)}"
    if origin and not done.seconds:
        return f"{head}, already present{origin}"
    resumed = f", resumed at {byte_count(done.started_at_bytes)}" if done.started_at_bytes else ""
    return f"{head} in {duration(done.seconds)}, {byte_count(_bytes_per_s(done))}/s{origin}{resumed}"


def _bytes_per_s(done: "FileTransfer") -> float:
    return (done.size_bytes - done.started_at_bytes) / max(done.seconds, 1e-6)
