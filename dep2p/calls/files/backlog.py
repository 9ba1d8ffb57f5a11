"""The stored files that a program's loop has yet to finish (docs/spec/formats.md).

They wait in lists on disk, and only a few are in memory. So a million files neither wait for a loop that nobody reads,
nor fill the memory.

A file is listed *before* it gets its name. The next transfer finds a named file unchanged and does not send it, so a
kill between the two steps would otherwise hide it from the loop for good.
"""

import hashlib
import logging
import os
import re
import stat
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import anyio
from anyio.to_thread import run_sync

from dep2p.base.files.formats import UNREAD_ENTRIES, UNREAD_FILES, LaterReleaseError
from dep2p.base.flag import Flag
from dep2p.base.system.files import NO_FOLLOW, NO_WAIT, read_at
from dep2p.calls.files.transfer import FileTransfer
from dep2p.calls.files.unread_lists import (
    LineState,
    ListedFile,
    create_list,
    find_lists,
    key_digest,
    parse_line,
    release_list,
    set_state,
    shown,
    take_list,
    warn_of_damage,
    write_all_at,
)
from dep2p.errors.outside_text import one_line
from dep2p.protocols.messaging.file_names import check_entry_path, check_file_name

_MARK: Final = "dep2p-unread-folders-v"
_FIRST_LINE: Final = f"{_MARK}{UNREAD_ENTRIES.version}\n".encode()
_SINGLE_MARK: Final = "dep2p-unread-v"
"""Of the lists of single files that 0.12.0 to 0.16.0 have written. Their lines are the same."""
_STATES_V1: Final = {b"+": LineState.UNREAD, b" ": LineState.TAKEN, b"-": LineState.FINISHED}
_LIST_BYTES: Final = 32 << 20
"""A longer list gets no further line. Each list holds a descriptor, and has over 100,000 files."""
_READ_BYTES: Final = 65_536
_LINE: Final = re.compile(rb"[^\n]*\n")

_logger = logging.getLogger("dep2p.messaging")


@dataclass(eq=False, slots=True)
class _UnreadList:
    path: Path
    descriptor: int
    is_inherited: bool
    size_bytes: int = 0
    """Up to the end of the last line that is not pending."""
    read_bytes: int = 0
    unread: int = 0
    has_old_states: bool = False


class UnreadEntry(NamedTuple):
    """A file, and the place of its line."""

    file: FileTransfer
    listed_in: _UnreadList
    offset: int
    mtime_ns: int
    state: LineState


class FileBacklog:
    """Receivers with the same directory and ``key`` succeed one another."""

    def __init__(self, directory: Path, key: str, *, by_sender: bool = False) -> None:
        self.has_predecessor: bool = False
        """Whether `inherit` has last met the list of a receiver that still runs."""
        self._directory = directory
        self._key = f"-{key_digest(key)}"
        self._single_depth = len(directory.parts) + 1 + by_sender
        self.singles: int = 0
        """The files of this run that have come alone, and that the loop has not got."""
        self._lists: dict[Path, _UnreadList] = {}
        self._appending: _UnreadList | None = None
        self._storing = anyio.Lock()
        self._grown = Flag(anyio.Event)

    async def inherit(self) -> None:
        """Take over the lists that ended receivers have left."""
        self.has_predecessor = False
        for path in await run_sync(find_lists, self._directory):
            try:
                is_new = path.stem.endswith(self._key) and path not in self._lists
                if is_new and (listed := await run_sync(self._take_over, path)) is not None:
                    self._lists[path] = listed
                    self._delete_if_finished(listed)
                    self._grown.set()
            except BlockingIOError:
                self.has_predecessor = True
            except FileNotFoundError:  # its receiver has just finished it
                continue
            except (OSError, LaterReleaseError) as error:
                _logger.warning("the files that %s lists are not yielded: %s", shown(path), one_line(str(error)))

    def _take_over(self, path: Path) -> _UnreadList | None:
        with ExitStack() as stack:
            if (descriptor := take_list(path, stack)) is None:
                return None
            head = read_at(descriptor, 64, 0).decode(errors="replace")
            UNREAD_ENTRIES.check_mark("the list", head, _MARK)
            UNREAD_FILES.check_mark("the list", head, _SINGLE_MARK)
            listed, end = _UnreadList(path, descriptor, is_inherited=True), os.fstat(descriptor).st_size
            listed.has_old_states = head.startswith(f"{_SINGLE_MARK}1\n")
            # A last line without its end was being written at a kill, so its file has not got its name.
            while lines := list(_lines(listed, listed.size_bytes, end)):
                listed.unread += sum(self._is_unread(listed, offset, line) for offset, line in lines)
                listed.size_bytes += sum(len(line) for _, line in lines)
            if end - listed.size_bytes >= (1 if head.startswith(_SINGLE_MARK) else _READ_BYTES):
                warn_of_damage(listed.path)
            stack.pop_all()
            return listed

    def _is_unread(self, listed: _UnreadList, offset: int, line: bytes) -> bool:
        """Settle a pending line now: later, its file may be there because it was sent again, with a line of its own."""
        if not line.startswith(LineState.PENDING):
            return line[:1] != LineState.FINISHED and offset > 0
        entry = self._parse(listed, offset, line)
        is_stored = entry is not None and _is_there(entry)
        set_state(listed.descriptor, offset, LineState.UNREAD if is_stored else LineState.FINISHED)
        return is_stored

    def _parse(self, listed: _UnreadList, offset: int, line: bytes) -> UnreadEntry | None:
        try:
            state, entry = parse_line(line)
            top, *below = entry.name.split("/")
            target = self._directory.joinpath(check_file_name(top), *map(check_entry_path, below))
        except ValueError:
            warn_of_damage(listed.path)
            return None
        return UnreadEntry(entry.transfer(target), listed, offset, entry.mtime_ns, state)

    @asynccontextmanager
    async def storing(self, files: Sequence[tuple[FileTransfer, int]]) -> AsyncGenerator[set[int]]:
        """See `Storing`."""
        lines = [self._line(*each) for each in files]
        stored: set[int] = set()
        async with self._storing:
            listed = self._list_with_room()
            listed.unread += 1  # the loop must not delete the list meanwhile
            try:
                self._announce(listed, lines)
                try:
                    yield stored
                finally:
                    self._settle(listed, lines, stored)
                    self.singles += sum(self._is_single(files[number][0].path) for number in stored)
            finally:
                listed.unread -= 1
                self._delete_if_finished(listed)

    def _is_single(self, path: Path) -> bool:
        return len(path.parts) == self._single_depth

    def _line(self, file: FileTransfer, mtime_ns: int) -> bytes:
        name = "/".join(file.path.parts[len(self._directory.parts) :])
        return ListedFile.of(name, mtime_ns, file).encoded()

    def _list_with_room(self) -> _UnreadList:
        listed = self._appending
        if listed is None or listed.path not in self._lists or listed.size_bytes >= _LIST_BYTES:
            listed = _UnreadList(*create_list(self._directory, f"{self._key}.entries"), is_inherited=False)
            self._appending = self._lists[listed.path] = listed
        return listed

    def _announce(self, listed: _UnreadList, lines: list[bytes]) -> None:
        try:
            _write(listed, b"".join(LineState.PENDING + line for line in lines))
        except OSError:
            self._appending = None
            with suppress(OSError):  # or the next run would take these lines for those of the files' next transfer
                os.ftruncate(listed.descriptor, listed.size_bytes)
            raise

    def _settle(self, listed: _UnreadList, lines: list[bytes], stored: set[int]) -> None:
        data = b"".join(
            (LineState.UNREAD if number in stored else LineState.FINISHED) + line for number, line in enumerate(lines)
        )
        end = (listed.size_bytes or len(_FIRST_LINE)) + len(data)
        count = len(stored)
        try:
            _write(listed, data)
        except OSError:  # a disk that copies on write is full. The reader decides about the lines that stay pending
            count = sum(line[:1] != LineState.FINISHED for line in _reread(listed, end))
        listed.size_bytes = end
        listed.unread += count
        self._grown.set()

    async def next_files(self) -> list[UnreadEntry]:
        """Wait for unread files, and return the oldest few. One task calls this."""
        while (listed := next((each for each in self._lists.values() if _has_lines(each)), None)) is None:
            self._grown.clear()
            await self._grown.wait()
        found: list[UnreadEntry] = []
        lines = list(_lines(listed, listed.read_bytes, listed.size_bytes))
        listed.read_bytes += sum(len(line) for _, line in lines) or listed.size_bytes
        for offset, line in lines:
            if line[:1] == LineState.FINISHED or not offset:
                continue
            if (entry := self._parse(listed, offset, line)) is None:
                self._strike_off(listed, offset)
            else:
                found.append(entry)
        return await run_sync(lambda: [_with_new_time(each) for each in found]) if listed.is_inherited else found

    def take(self, entry: UnreadEntry) -> bool:
        """Note that the loop gets a file. Return False for one of an earlier run that was since moved or replaced, and
        for one that has become a directory or a link."""
        listed, path = entry.listed_in, entry.file.path
        is_single = self._is_single(path) and not listed.is_inherited
        self.singles = max(0, self.singles - is_single)
        if not _is_there(entry):
            if listed.is_inherited and os.path.lexists(path):
                _logger.warning("%s has changed since an earlier run received it, and is not yielded", shown(path))
            if listed.is_inherited or entry.state is LineState.PENDING or _is_no_file(path):
                self._strike_off(listed, entry.offset)
                return False
            if is_single and os.path.lexists(path):
                _logger.warning(
                    "%s was replaced before the loop got it: to keep both files, send them under different names",
                    shown(path),
                )
        if entry.state is LineState.TAKEN:  # a file that always ends the program must not keep it from the others
            _logger.warning("an earlier run ended while it had %s: it is yielded for the last time", shown(path))
            self._strike_off(listed, entry.offset)
        elif listed.path in self._lists:
            set_state(listed.descriptor, entry.offset, LineState.TAKEN)
        return True

    def finish(self, entry: UnreadEntry) -> None:
        """Strike a file off."""
        if entry.state is not LineState.TAKEN:
            self._strike_off(entry.listed_in, entry.offset)

    def _strike_off(self, listed: _UnreadList, offset: int) -> None:
        if listed.path in self._lists:  # or else the block has ended
            set_state(listed.descriptor, offset, LineState.FINISHED)
            listed.unread -= 1
            self._delete_if_finished(listed)

    def _delete_if_finished(self, listed: _UnreadList) -> None:
        if not listed.unread:
            self._delete(listed)

    def discard_own(self) -> None:
        """Delete the lists of this run."""
        for listed in [each for each in self._lists.values() if not each.is_inherited]:
            self._delete(listed)

    def _delete(self, listed: _UnreadList) -> None:
        with suppress(OSError):
            listed.path.unlink()
        release_list(self._lists.pop(listed.path).descriptor)

    def close(self) -> int:
        """Leave the unread files to the next run, and return their number."""
        count = sum(each.unread for each in self._lists.values())
        while self._lists:
            release_list(self._lists.popitem()[1].descriptor)
        return count


def _write(listed: _UnreadList, lines: bytes) -> None:
    """Write behind the settled lines."""
    write_all_at(listed.descriptor, lines if listed.size_bytes else _FIRST_LINE + lines, listed.size_bytes)


def _reread(listed: _UnreadList, end: int) -> list[bytes]:
    start = listed.size_bytes or len(_FIRST_LINE)
    return _LINE.findall(read_at(listed.descriptor, end - start, start))


def _has_lines(listed: _UnreadList) -> bool:
    return listed.read_bytes < listed.size_bytes


def _lines(listed: _UnreadList, start: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Yield the next whole lines with their offsets."""
    for found in _LINE.finditer(read_at(listed.descriptor, min(_READ_BYTES, end - start), start)):
        line = found[0]
        yield start + found.start(), _STATES_V1.get(line[:1], line[:1]) + line[1:] if listed.has_old_states else line


def _is_there(entry: UnreadEntry) -> bool:
    try:
        status = entry.file.path.lstat()
    except FileNotFoundError, NotADirectoryError:
        return False
    except OSError:  # the program meets this error itself
        return True
    return (status.st_size, status.st_mtime_ns) == (entry.file.size_bytes, entry.mtime_ns)


def _is_no_file(path: Path) -> bool:
    with suppress(OSError):
        return not stat.S_ISREG(path.lstat().st_mode)
    return False


def _with_new_time(entry: UnreadEntry) -> UnreadEntry:
    """A later transfer may have given the same content another time, which must not hide the file."""
    with suppress(OSError):
        status = entry.file.path.lstat()
        if status.st_size == entry.file.size_bytes and status.st_mtime_ns != entry.mtime_ns:
            with open(os.open(entry.file.path, os.O_RDONLY | NO_FOLLOW | NO_WAIT), "rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() == entry.file.sha256:
                    return entry._replace(mtime_ns=status.st_mtime_ns)
    return entry
