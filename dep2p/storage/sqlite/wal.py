"""The write-ahead log beside a store's file. SQLite reads it up to the first frame that is not as it was written, and
takes the rest for a commit that a crash cut off. That is right for the last commit; for one that was followed by
another, which is only begun when the first is on disk, it would lose in silence what was acknowledged.

Format: https://www.sqlite.org/fileformat.html, "The Write-Ahead Log".
"""

import contextlib
import os
import shutil
import struct
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from dep2p.base.files.presence import exists
from dep2p.base.seams import entropy
from dep2p.base.system.permissions import set_mode

_HEADER: Final = struct.Struct(">8I")
_FRAME: Final = struct.Struct(">6I")
_MAGIC_LITTLE: Final = 0x377F0682
_MAGIC_BIG: Final = 0x377F0683
_WORD: Final = 0xFFFFFFFF
_FORMAT: Final = 3_007_000


def log_of(path: Path) -> Path:
    """Return the path of a file's log."""
    return path.with_name(path.name + "-wal")


def has_log(path: Path) -> bool:
    """Whether a file has a log with any bytes."""
    try:
        return log_of(path).stat().st_size > 0
    except OSError:
        return False


def empty_log(page_bytes: int) -> bytes:
    """Return a header with new salts: no bytes behind it are frames, whatever file the log lies beside."""
    start = struct.pack(">4I", _MAGIC_BIG, _FORMAT, page_bytes, 0) + entropy.token_bytes(8)
    return start + struct.pack(">2I", *_sum(start, 0, 0, ">"))


def spare_of(path: Path) -> Path:
    """Return the path of the empty log that holds the log's blocks while the file is closed."""
    return path.with_name(path.name + "-spare")


@contextmanager
def spared_log(path: Path, page_bytes: int, size_bytes: int) -> Generator[None]:
    """Inside, the file is closed, which removes its log. Then ``size_bytes`` of the log's blocks are the spare."""
    held = path.with_name(path.name + "-held")
    with contextlib.suppress(OSError):  # a file system without links has no spare
        held.unlink(missing_ok=True)
        os.link(log_of(path), held)
    yield
    with contextlib.suppress(OSError):
        if held.stat().st_nlink == 1:  # otherwise SQLite could not checkpoint the log, and still needs it
            with held.open("r+b", buffering=0) as file:
                file.write(empty_log(page_bytes))
                file.truncate(min(size_bytes, held.stat().st_size))
                os.fsync(file.fileno())
            held.replace(spare_of(path))
        held.unlink(missing_ok=True)


def use_spare(path: Path) -> None:
    """Make the spare the log of a file that has none. It holds no data, so a damaged one is only deleted."""
    with contextlib.suppress(OSError):
        if spare_of(path).stat().st_nlink == 1 and not lost_commits(spare_of(path)):
            os.link(spare_of(path), log_of(path))
    with contextlib.suppress(OSError):
        spare_of(path).unlink()


def lost_commits(log: Path) -> bool:
    """Whether a frame of a commit that was on disk is damaged. Call it while no process writes."""
    try:
        with log.open("rb") as file:
            return _has_lost_commits(file)
    except FileNotFoundError:
        return False


def _has_lost_commits(file: BinaryIO) -> bool:
    content = file.read(_HEADER.size)
    if len(content) < _HEADER.size:
        return False
    magic, _version, page_bytes, _number, *salts, sum_0, sum_1 = _HEADER.unpack_from(content)
    if magic not in (_MAGIC_LITTLE, _MAGIC_BIG) or not 512 <= page_bytes <= 65_536:
        return bool(file.read(1))  # no part of the log can be read
    order = "<" if magic == _MAGIC_LITTLE else ">"
    if _sum(content[:24], 0, 0, order) != (sum_0, sum_1):
        return bool(file.read(1))
    size = _FRAME.size + page_bytes
    sums = sum_0, sum_1
    is_broken = is_after_commit = False
    while len(frame := file.read(size)) == size:
        _page, commit, *frame_salts, sum_0, sum_1 = _FRAME.unpack_from(frame)
        is_of_now = frame_salts == salts  # otherwise it is a frame from before the log was restarted
        follows = is_of_now and _frame_sum(frame, *sums, order) == (sum_0, sum_1)
        if follows and is_broken and is_after_commit:
            return True  # this commit began when the one before it was on disk
        is_broken = is_broken or not follows
        is_after_commit = is_of_now and bool(commit)
        sums = sum_0, sum_1
    return False


def _frame_sum(frame: bytes, sum_0: int, sum_1: int, order: str) -> tuple[int, int]:
    return _sum(frame[_FRAME.size :], *_sum(frame[:8], sum_0, sum_1, order), order)


def _sum(data: bytes, sum_0: int, sum_1: int, order: str) -> tuple[int, int]:
    words = struct.unpack(f"{order}{len(data) // 4}I", data)
    for even, odd in zip(words[::2], words[1::2], strict=True):
        sum_0 = (sum_0 + even + sum_1) & _WORD
        sum_1 = (sum_1 + odd + sum_0) & _WORD
    return sum_0, sum_1


@contextmanager
def kept_log(path: Path) -> Generator[None]:
    """Restore the write-ahead log after the block, since closing the database checkpoints and deletes it."""
    log = log_of(path)
    kept = log.with_name(log.name + ".kept")
    is_kept = False
    with contextlib.suppress(OSError):
        kept.unlink(missing_ok=True)
        try:
            os.link(log, kept)
        except FileNotFoundError:
            pass
        except OSError:  # a file system without links
            shutil.copyfile(log, kept)
            set_mode(kept, 0o600)
        is_kept = exists(kept)
    try:
        yield
    finally:
        if is_kept:
            with contextlib.suppress(OSError):
                kept.replace(log)
