"""A file that comes alone, on the receiver's disk. Each call may block."""

import os
import stat
from contextlib import ExitStack

from dep2p.calls.files.origins import FileOrigin, FileStamp
from dep2p.calls.files.partial_file import PartialFile
from dep2p.calls.files.replacing import EarlierFiles, InboxPlace, InboxRules
from dep2p.calls.files.storing import Declined
from dep2p.protocols.messaging.file_transfer import FileOffer, FileVerdictCode


class SingleFile:
    """The name that an offer asks for. Its methods raise `Declined` and ``OSError``."""

    def __init__(self, rules: InboxRules, peer: str, offer: FileOffer) -> None:
        self._rules, self._peer, self._offer = rules, peer, offer
        self.path = rules.directory / offer.name
        self._place = InboxPlace(offer.name, str(self.path), None)
        self._earlier = EarlierFiles(rules, peer, offer.level, lambda: [offer.name])
        self._origin = FileOrigin(self._earlier.sender, offer.mtime_ns, offer.is_executable)
        self.old_version: tuple[int, int] | None = None
        """The open file whose blocks may be reused, and the size of those."""

    def time_if_present(self, sha256: bytes) -> int | None:
        """Return the time of the file that is there, if it has that checksum."""
        status = self._place.status()
        if status is None or not stat.S_ISREG(status.st_mode) or status.st_size != self._offer.size:
            return None
        is_equal = self._earlier.has_content(self._place, sha256, self._origin, takes_time=False)
        return status.st_mtime_ns if is_equal else None

    def open_part(self, closing: ExitStack) -> PartialFile:
        """Check that the file may have its name, and find or make its part."""
        rules, offer = self._rules, self._offer
        rules.bounds.check_size(offer.size)
        if (status := self._status()) is not None:
            own = self._earlier.open_own(self._place, closing)
            self._earlier.check_replaceable(self._place, is_own=own is not None)
            if own is not None and (block_bytes := self._earlier.block_bytes(offer.size, status.st_size)):
                if offer.sha256 is None and (status.st_size, own[1].mtime_ns) == (offer.size, offer.mtime_ns):
                    # The sender then offers its checksum. That spares an unchanged file its list, and its copy here.
                    raise Declined(FileVerdictCode.EXISTS, f"{offer.name} seems unchanged")
                self.old_version = own[0], block_bytes
        free_bytes_min = rules.bounds.free_bytes_min
        part = PartialFile.open(rules.directory, self._peer, offer, free_bytes_min=free_bytes_min, known=rules.parts)
        closing.callback(part.close)
        return part

    def _status(self) -> os.stat_result | None:
        status = self._place.status()
        if status is not None and stat.S_ISDIR(status.st_mode):
            raise Declined(FileVerdictCode.EXISTS, f"{self._offer.name} already exists, and is a directory")
        return status

    def seal(self, part: PartialFile, sha256: bytes) -> FileStamp:
        """Verify the whole part, and put it on disk."""
        part.verify(sha256)
        return part.seal(self._origin)

    def give_name(self, part: PartialFile, stamped: FileStamp) -> None:
        """Give the sealed part its name. The caller then syncs the directory."""
        self._earlier.refresh()
        part.hand_over(
            lambda path: self._earlier.give_name(InboxPlace("", str(path), None), self._place, self._status(), stamped)
        )
