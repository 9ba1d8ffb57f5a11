"""The options of file transfers. Every program loads this module, so it imports little."""

from typing import TypedDict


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
