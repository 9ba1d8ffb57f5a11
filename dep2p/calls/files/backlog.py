"""The single files that a program's loop has yet to finish. They are listed on disk, for its next run."""

import logging
import os
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from dep2p.base.files.formats import UNREAD_FILES, LaterReleaseError
from dep2p.calls.files.transfer import FileTransfer
from dep2p.calls.files.unread_lists import (
    LineState,
    ListedFile,
    create_list,
    key_digest,
    migrated,
    parse_line,
    release_list,
    set_state,
    shown,
    take_list,
    warn_of_damage,
    write_all_at,
)
from dep2p.errors.outside_text import one_line
from dep2p.protocols.messaging.file_names import check_file_name

_MARK: Final = "dep2p-unread-v"
_FIRST_LINE: Final = f"{_MARK}{UNREAD_FILES.version}\n".encode()
_LIST_BYTES: Final = 262_144
"""A longer list gets no further line, so that it is deleted even if the loop never catches up."""

_logger = logging.getLogger("dep2p.messaging")


@dataclass(eq=False, slots=True)
class _UnreadList:
    path: Path
    descriptor: int
    is_inherited: bool
    size_bytes: int = 0
    unread: int = 0


class UnreadFile(msgspec.Struct):
    """A file, and the place of its line, if that could be written."""

    file: FileTransfer
    listed_in: _UnreadList | None = None
    offset: int = 0
    mtime_ns: int = 0
    has_failed: bool = False
    """Whether the loop of an earlier run has ended while it had the file."""


class FileBacklog:
    """Receivers with the same directory and ``key`` succeed one another."""

    def __init__(self, directory: Path, key: str) -> None:
        self.has_predecessor: bool = False
        """Whether `inherit` has last met the list of a receiver that still runs."""
        self._directory = directory
        self._suffix = f"-{key_digest(key)}.unread"
        self._lists: dict[Path, _UnreadList] = {}
        self._latest: dict[Path, UnreadFile] = {}
        """The last unread file of each name."""

    def find_lists(self) -> list[Path]:
        """Return the lists in the directory, oldest first. It may take long, and any thread may call it."""
        return sorted(self._directory.glob(f".dep2p-*{self._suffix}"))

    def inherit(self, paths: list[Path]) -> list[UnreadFile]:
        """Take over the lists that ended receivers have left, and return their files."""
        found: list[UnreadFile] = []
        self.has_predecessor = False
        for path in paths:
            try:
                if path not in self._lists:
                    found += self._take_over(path)
            except BlockingIOError:
                self.has_predecessor = True
            except FileNotFoundError:  # its receiver has just finished it
                continue
            except (OSError, LaterReleaseError) as error:
                _logger.warning("the files that %s lists are not yielded: %s", shown(path), one_line(str(error)))
        self._latest = {each.file.path: each for each in found} | self._latest
        return found

    def _take_over(self, path: Path) -> list[UnreadFile]:
        with ExitStack() as stack:
            if (descriptor := take_list(path, stack)) is None:
                return []
            content = os.read(descriptor, 2 * _LIST_BYTES)
            UNREAD_FILES.check_mark("the list", content.decode(errors="replace"), _MARK)
            content = migrated(descriptor, content, _FIRST_LINE)
            stack.pop_all()
        listed = self._lists[path] = _UnreadList(path, descriptor, is_inherited=True)
        found: list[UnreadFile] = []
        for line in content.splitlines(keepends=True):
            is_unfinished = line != _FIRST_LINE and not line.startswith(LineState.FINISHED)
            if is_unfinished and (unread := self._parse(line, listed)):
                found.append(unread)
            listed.size_bytes += len(line)
        listed.unread = len(found)
        if not found:
            self._delete(listed)
        return found

    def _parse(self, line: bytes, listed: _UnreadList) -> UnreadFile | None:
        try:
            state, entry = parse_line(line)
            file = entry.transfer(self._directory / check_file_name(entry.name))
        except ValueError:
            warn_of_damage(listed.path)
            return None
        return UnreadFile(file, listed, listed.size_bytes, entry.mtime_ns, state is LineState.TAKEN)

    def add(self, file: FileTransfer) -> UnreadFile:
        """List a file. Call this before its sender is confirmed."""
        unread = UnreadFile(file)
        try:
            unread = self._write(file)
        except FileNotFoundError:  # another program has taken the file
            pass
        except OSError as error:
            _logger.warning("%s would not be yielded after a restart: %s", shown(file.path), error.strerror)
        self._latest[file.path] = unread
        return unread

    def _write(self, file: FileTransfer) -> UnreadFile:
        mtime_ns = file.path.stat().st_mtime_ns
        line = LineState.UNREAD + ListedFile.of(file.path.name, mtime_ns, file).encoded()
        listed = self._list_with_room()
        data = line if listed.size_bytes else _FIRST_LINE + line
        write_all_at(listed.descriptor, data, listed.size_bytes)
        listed.unread += 1
        listed.size_bytes += len(data)
        return UnreadFile(file, listed, listed.size_bytes - len(line), mtime_ns)

    def _list_with_room(self) -> _UnreadList:
        for listed in self._lists.values():
            if not listed.is_inherited and listed.size_bytes < _LIST_BYTES:  # an inherited one may end in a torn line
                return listed
        path, descriptor = create_list(self._directory, self._suffix)
        self._lists[path] = _UnreadList(path, descriptor, is_inherited=False)
        return self._lists[path]

    def take(self, unread: UnreadFile) -> bool:
        """Note that the loop gets a file. Return False for one of an earlier run that was since moved or replaced."""
        file, listed = unread.file, unread.listed_in
        latest = self._latest.get(file.path, unread)
        if latest is unread:
            self._latest.pop(file.path, None)
        if is_replaced := latest.file.sha256 != file.sha256:
            _logger.warning(
                "%s was replaced before the loop got it: to keep both files, send them under different names",
                shown(file.path),
            )
        if listed is not None and listed.is_inherited and (is_replaced or not _is_unchanged(unread)):
            self.finish(unread)
            return False
        if unread.has_failed:  # a file that always ends the program must not keep it from the others
            _logger.warning("an earlier run ended while it had %s: it is yielded for the last time", shown(file.path))
            self.finish(unread)
        elif listed is not None and listed.path in self._lists:
            set_state(listed.descriptor, unread.offset, LineState.TAKEN)
        return True

    def finish(self, unread: UnreadFile) -> None:
        """Strike a file off."""
        if unread.listed_in is not None:
            self._strike_off(unread.listed_in, unread.offset)
            unread.listed_in = None

    def _strike_off(self, listed: _UnreadList, offset: int) -> None:
        if listed.path not in self._lists:  # the block has ended
            return
        set_state(listed.descriptor, offset, LineState.FINISHED)
        listed.unread -= 1
        if not listed.unread:
            self._delete(listed)

    def discard_own(self) -> None:
        """Delete the lists of this run."""
        for listed in list(self._lists.values()):
            if not listed.is_inherited:
                self._delete(listed)

    def close(self) -> int:
        """Leave the unread files to the next run, and return their number."""
        count = sum(each.unread for each in self._lists.values())
        for listed in list(self._lists.values()):
            self._release(listed)
        return count

    def _delete(self, listed: _UnreadList) -> None:
        with suppress(OSError):
            listed.path.unlink()
        self._release(listed)

    def _release(self, listed: _UnreadList) -> None:
        del self._lists[listed.path]
        release_list(listed.descriptor)


def _is_unchanged(unread: UnreadFile) -> bool:
    try:
        status = unread.file.path.stat()
    except FileNotFoundError:
        return False
    except OSError:  # the program meets this error itself
        return True
    if (status.st_size, status.st_mtime_ns) == (unread.file.size_bytes, unread.mtime_ns):
        return True
    _logger.warning("%s has changed since an earlier run received it, and is not yielded", shown(unread.file.path))
    return False
