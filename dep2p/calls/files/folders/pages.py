"""What the sender of a folder remembers from stream to stream: its place, its unconfirmed page and its totals."""

import os
from collections.abc import Generator, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from dep2p.calls.files.folders.exclusions import Exclusions
from dep2p.calls.files.folders.source import CutFile, SourceEntry, blocks_of, digest_of, records_of, skipped_for, walk
from dep2p.calls.files.transfer import FileTransfer, FolderTotals
from dep2p.errors import FileTransferError, SkippedEntry
from dep2p.errors.outside_text import printable
from dep2p.protocols.messaging.file_blocks import AskedGaps
from dep2p.protocols.messaging.folder_transfer import (
    FOLDER_ENTRIES_MAX,
    PAGE_ENTRIES_MAX,
    BeginRecord,
    DigestRecord,
    EntryRecord,
    SenderRecord,
    WantRecord,
)
from dep2p.types import PeerId

_SKIPPED_MAX: Final = 100_000
"""Further skipped entries are only counted."""
_NAMED_MAX: Final = 20
"""The skipped entries in the text of the error."""


def _is_link(entry: SourceEntry | SkippedEntry) -> bool:
    return isinstance(entry, SourceEntry) and entry.record.link is not None


class FolderPages:
    """The entries of a folder on their way. An entry is *settled* once it is stored, found unchanged, or skipped.

    The generators block on the disk. They only read the page, and leave what they skip to `settle_unread`, so that
    the event loop may settle other entries meanwhile.
    """

    def __init__(self, folder: Path, exclusions: Exclusions) -> None:
        self.folder = folder
        self._name, self._exclusions = Path(os.path.abspath(folder)).name, exclusions
        self._has_links = False
        self.page: list[SourceEntry] = []
        self.confirmed_pages: int = 0
        self.largest_bytes: int = 0
        self._walk = self._links_last()
        self._cut: dict[int, CutFile] = {}
        self._unsettled: dict[int, int] = {}
        """The size of each such entry of the page, as it is counted in ``size_bytes``."""
        self._begun: dict[int, BeginRecord] = {}
        self._unread: list[tuple[int | None, SkippedEntry]] = []
        self._refused_directories: set[str] = set()
        self._skipped: list[SkippedEntry] = []
        self._is_listed = False
        self._files = self._size_bytes = self._done_bytes = self._sent_bytes = 0
        self._sent = self._unchanged = self._skipped_files = 0
        self.skipped_count: int = 0

    def close(self) -> None:
        """Close the directories."""
        self._walk.close()

    def _all(self) -> Iterator[SourceEntry | SkippedEntry]:
        return walk(self.folder, lambda path, is_dir: self._exclusions.has(self._name, path, is_directory=is_dir))

    def _links_last(self) -> Generator[SourceEntry | SkippedEntry | None]:
        """Yield all entries, and None before the links. So ``current`` points to a new version once that is whole."""
        for entry in self._all():
            if _is_link(entry):
                self._has_links = True
            else:
                yield entry
        if self._has_links:
            if self.page:
                yield None
            yield from (entry for entry in self._all() if _is_link(entry))

    def measure(self) -> Iterator[None]:
        """Count the files and their bytes. Raises ``OSError``, and FileTransferError for too many."""
        for count, entry in enumerate(self._all(), 1):
            if count > FOLDER_ENTRIES_MAX:
                text = f"{self.folder} has over {FOLDER_ENTRIES_MAX:,} entries: send its subfolders one by one"
                raise FileTransferError(text, "too_large")
            if isinstance(entry, SourceEntry) and entry.record.size is not None:
                self._files += 1
                self._size_bytes += entry.record.size
                self.largest_bytes = max(self.largest_bytes, entry.record.size)
            yield

    def fill(self, *, takes_links: bool) -> Iterator[None]:
        """Read the next page, unless the last one is unconfirmed. At the folder's end the page stays empty."""
        if not takes_links and any(map(_is_link, self.page)):
            raise FileTransferError(f"the receiver has been replaced by an older one: send {self.folder} again")
        while not self._is_listed:
            entry = next(self._walk, None)
            if isinstance(entry, SourceEntry) and _is_link(entry) and not takes_links:
                entry = SkippedEntry(entry.record.path, "not_a_file", "it is a link, and the receiver needs dep2p 0.17")
            if isinstance(entry, SkippedEntry):
                self._unread.append((None, entry))
            elif entry is not None:
                self._unsettled[len(self.page)] = entry.record.size or 0
                self.page.append(entry)
            self._is_listed = entry is None or len(self.page) == PAGE_ENTRIES_MAX
            yield

    def entries(self) -> list[EntryRecord]:
        """Return the list of the page."""
        return [each.record for each in self.page]

    def digests(self, asked: list[int]) -> Iterator[SenderRecord | None]:
        """Yield the checksums that the receiver has asked for."""
        for index in asked:
            try:
                yield DigestRecord(index, digest_of(self.folder, self.page[index]))
            except (OSError, FileTransferError) as error:
                self._unread.append((index, skipped_for(self.page[index].record.path, error)))
                yield None

    def blocks(self, wanted: list[WantRecord]) -> Iterator[SenderRecord | None]:
        """Yield the lists of the blocks of those files of which the receiver has an earlier version."""
        self._cut = {}
        for want in wanted:
            if want.block_bytes is not None and want.index in self._unsettled:
                with suppress(OSError, FileTransferError):  # `data` tries the whole file, and reports what fails
                    if (cut := (yield from blocks_of(self.folder, self.page[want.index], want))) is not None:
                        self._cut[want.index] = cut

    def data(self, wanted: list[WantRecord], gaps: Mapping[int, AskedGaps]) -> Iterator[SenderRecord | None]:
        """Yield the files that the receiver lacks, except those that were skipped on an earlier stream."""
        for want in wanted:
            try:
                if want.index in self._unsettled:
                    entry, cut = self.page[want.index], self._cut.get(want.index)
                    yield from records_of(self.folder, entry, want, cut, gaps.get(want.index))
            except (OSError, FileTransferError) as error:
                self._unread.append((want.index, skipped_for(self.page[want.index].record.path, error)))
                yield None

    def settle_unread(self) -> None:
        """Settle what the generators have skipped. Call it while none of them runs."""
        for index, skipped in self._unread:
            if index is None:
                self._note_skipped(skipped)
            else:
                self.settle_skipped(index, skipped.reason, skipped.detail)
        self._unread.clear()

    def note_begun(self, begin: BeginRecord) -> None:
        """Note that a file's data is being sent."""
        self._begun[begin.index] = begin

    def settle_stored(self, index: int) -> None:
        """Count a file that the receiver has stored."""
        if index in self._unsettled:
            begin = self._begun[index]
            self._size_bytes += begin.size - self._unsettled.pop(index)
            self._done_bytes += begin.size
            self._sent_bytes += begin.size - begin.offset - begin.kept_bytes
            self._sent += 1

    def settle_skipped(self, index: int, reason: str, detail: str) -> None:
        """Count an entry that does not arrive."""
        if index not in self._unsettled:
            return
        record = self.page[index].record
        self._size_bytes -= self._unsettled.pop(index)
        self._skipped_files += record.size is not None
        if record.path.rpartition("/")[0] not in self._refused_directories:  # the directory stands for its content
            self._note_skipped(SkippedEntry(record.path, reason, detail))
        if record.size is None and len(self._refused_directories) < _SKIPPED_MAX:
            self._refused_directories.add(record.path)

    def _note_skipped(self, skipped: SkippedEntry) -> None:
        self.skipped_count += 1
        if len(self._skipped) < _SKIPPED_MAX:
            self._skipped.append(skipped)

    def settle_present(self, but: set[int]) -> None:
        """Count the entries about which the receiver has had nothing to say."""
        for index in [each for each in self._unsettled if each not in but]:
            if index in self._begun:  # it was stored, and the news was lost with an earlier stream
                self.settle_stored(index)
                continue
            self._done_bytes += self._unsettled.pop(index)
            self._unchanged += self.page[index].record.size is not None

    def confirm(self) -> None:
        """Go on to the next page."""
        for index in list(self._unsettled):
            self.settle_skipped(index, "failed", "the receiver asked for it, and did not store it")
        self.page, self._begun, self._is_listed = [], {}, False
        self.confirmed_pages += 1

    def ahead(self) -> tuple[int, int]:
        """Return the files and the bytes that a new stream would list."""
        sizes = [each.record.size for index, each in enumerate(self.page) if index not in self._unsettled]
        settled = [size for size in sizes if size is not None]
        files = self._files - self._sent - self._unchanged - self._skipped_files
        return max(0, files) + len(settled), max(0, self._size_bytes - self._done_bytes) + sum(settled)

    def progress(self, peer: PeerId, held_bytes: int = 0) -> FileTransfer:
        """Return the totals so far. ``held_bytes`` are those of the file that is arriving."""
        done_bytes = self._done_bytes + held_bytes
        files = max(self._files - self._skipped_files, self._sent + self._unchanged)
        totals = FolderTotals(files, self._sent, self._unchanged, self.skipped_count)
        present_bytes = self._done_bytes - self._sent_bytes
        return FileTransfer(
            self.folder, peer, max(self._size_bytes, done_bytes), done_bytes, present_bytes, folder=totals
        )

    def result(self, peer: PeerId, seconds: float) -> FileTransfer:
        """Return the totals of what has arrived. The folder may have changed since it was measured."""
        totals = FolderTotals(self._sent + self._unchanged, self._sent, self._unchanged, self.skipped_count)
        return replace(self.progress(peer), size_bytes=self._done_bytes, seconds=seconds, folder=totals)

    def error(self) -> FileTransferError | None:
        """Return the error that names the skipped entries, if there are any."""
        if not self._skipped:
            return None
        lines = [f"{self.folder} has arrived without {self.skipped_count:,} of its entries:"]
        lines += (f"  {printable(each.path)}: {printable(each.detail)}" for each in self._skipped[:_NAMED_MAX])
        if self.skipped_count > _NAMED_MAX:
            lines.append(f"  and {self.skipped_count - _NAMED_MAX:,} more, which the error's `skipped` lists")
        return FileTransferError("\n".join(lines), "skipped", self._skipped)
