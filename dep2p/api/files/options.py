"""The options of file transfers. Every program loads this module, so it imports little."""

from typing import TypedDict

from dep2p.api.control.defaults import SEND_TIMEOUT_S


class ReceiveFileOptions(TypedDict, total=False):
    """Which files a receiver accepts, as keyword arguments."""

    sender: str | None
    """The whole peer id of the only member that may send; by default every member may."""
    overwrite: bool
    """Whether a file replaces a different one of the same name. By default it is refused."""
    file_bytes_max: int
    """Larger files are refused; 64 GiB by default."""
    free_bytes_min: int
    """Data is refused when only this much of the disk is free; 256 MiB by default."""


def stream_idle_timeout_s(timeout_s: float) -> float | None:
    """Return the idle timeout for a sender's stream. The nodes' own default would cut a longer timeout short."""
    return timeout_s if timeout_s > SEND_TIMEOUT_S else None
