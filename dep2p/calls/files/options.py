"""The options of file transfers. Every program loads this module, so it imports little."""

from typing import TypedDict


class ReceiveFileOptions(TypedDict, total=False):
    """Which files a receiver accepts, as keyword arguments."""

    sender: str | None
    """The name or the whole peer id of the only member that may send; by default every member may."""
    overwrite: bool
    """Whether a file replaces a different one of the same name. By default it is refused. Another member's file is
    never replaced before the loop has finished it."""
    by_sender: bool
    """Whether each member's files go into a directory of their own, which has its peer id as its name."""
    file_bytes_max: int
    """Larger files are refused; 64 GiB by default."""
    free_bytes_min: int
    """Data is refused when only this much of the disk is free; 256 MiB by default."""
