"""The losses of stored data that a node has noticed, kept in ``losses.json`` until an operator acknowledges them."""

import logging
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dep2p.base.files.formats import LOSSES
from dep2p.base.files.private_file import replace_private_file
from dep2p.base.files.stored_json import JsonListFile
from dep2p.base.seams import threads, time
from dep2p.control.losses import DROPS, DataLoss
from dep2p.errors import StoreError
from dep2p.errors.outside_text import one_line

logger: logging.Logger = logging.getLogger("dep2p.storage")

LOSSES_FILE: Final = "losses.json"
OnLoss = Callable[[DataLoss], bool | None]
"""A store calls it, in its own thread, before it removes the evidence of a loss. It may block.

False means that the disk has refused the record.
"""


def ignore_loss(_loss: DataLoss) -> None:
    """Do nothing about a loss."""


def log_loss(loss: DataLoss) -> None:
    """Write a loss to the log: the `OnLoss` of a store that belongs to no node."""
    logger.error("%s", one_line(loss.text))


def _key(loss: DataLoss) -> str:
    return f"{loss.place}\n{loss.what}\n{loss.cause}\n{loss.count is None}"


def losses_file(path: Path) -> JsonListFile[DataLoss]:
    """Return the reader and writer of a file of losses."""
    return JsonListFile(path, LOSSES, DataLoss, _key)


class DropRecorder:
    """Moves counts of drops from a store, which has a reserve for a full disk, to the losses, which have none."""

    def __init__(self, place: str, what: str, on_loss: OnLoss) -> None:
        self._place = place
        self._what = what
        self._on_loss = on_loss
        self._unsaved: Counter[str] = Counter()

    async def record(self, cause: str, count: int) -> bool:
        """Report what is new in a store's count. Return whether the store may now forget that count."""
        loss = DataLoss(place=self._place, what=self._what, cause=cause, count=count - self._unsaved[cause])
        is_saved = await threads.run_sync(self._on_loss, loss) is not False
        self._unsaved[cause] = 0 if is_saved else count
        return is_saved


class LossRecord:
    """The losses of one node. Those with the same place and cause add up, so there are few. Safe in any thread."""

    def __init__(self, data_dir: Path | None) -> None:
        """Read the file, if there is one. Raises LaterReleaseError."""
        self.unacknowledged: tuple[DataLoss, ...] = ()
        """The oldest first."""
        self.latest: DataLoss | None = None
        """The last loss of a store that this process has noticed, until it is acknowledged."""
        self._acknowledged: set[str] = set()
        self._noticed: dict[str, DataLoss] = {}
        """The candidates for `latest`, the oldest first."""
        self._lock = threading.Lock()
        self._file = None if data_dir is None else losses_file(data_dir / LOSSES_FILE)
        if self._file is None:
            return
        try:
            self.unacknowledged = tuple(self._file.read())
        except FileNotFoundError, NotADirectoryError:
            return
        except OSError, ValueError:
            self.add(DataLoss(place=str(self._file.path), what="records of losses", cause="the file cannot be read"))
        else:
            for loss in self.unacknowledged:
                logger.warning("not acknowledged yet (`dep2p losses`): %s", one_line(loss.text))

    def add(self, loss: DataLoss) -> bool:
        """Log a loss and keep it. Blocks. Return False if the disk fails; adding zero drops tries the disk again."""
        if loss.count == 0 and loss.what in DROPS:
            with self._lock:
                return self._save()
        log_loss(loss)
        with self._lock:
            by_key = {_key(each): each for each in self.unacknowledged}
            earlier = by_key.pop(_key(loss), None)
            count = loss.count if earlier is None or loss.count is None else loss.count + (earlier.count or 0)
            self.unacknowledged = (*by_key.values(), replace(loss, count=count, noticed_at_s=round(time.time(), 3)))
            if loss.what not in DROPS:
                self._noticed.pop(_key(loss), None)
                self.latest = self._noticed[_key(loss)] = self.unacknowledged[-1]
            return self._save()

    def withdraw(self, repaired: DataLoss) -> None:
        """Subtract a part of a store's loss. Blocks.

        It does nothing once such a loss was acknowledged, since the count may then be of other messages.
        """
        key = _key(repaired)
        with self._lock:
            if key in self._acknowledged or key not in self._noticed:
                return
            by_key = {_key(each): each for each in self.unacknowledged}
            if (left := (by_key[key].count or 0) - (repaired.count or 0)) > 0:
                by_key[key] = self._noticed[key] = replace(by_key[key], count=left)
            else:
                del by_key[key], self._noticed[key]
            self.unacknowledged = tuple(by_key.values())
            self.latest = next(reversed(self._noticed.values()), None)
            if self.unacknowledged:
                self._save()
            elif self._file is not None:
                with suppress(OSError):  # then the next start lists it again
                    self._file.path.unlink()

    def _save(self) -> bool:
        if self._file is not None and self.unacknowledged:
            try:
                replace_private_file(self._file.path, self._file.content_of(self.unacknowledged))
            except OSError as error:
                logger.error("cannot record the loss in %s: %s", self._file.path, error.strerror or error)
                return False
        return True

    def acknowledge(self) -> tuple[DataLoss, ...]:
        """Forget all losses, and return them. Blocks. Raises StoreError."""
        with self._lock:
            if self._file is not None:
                try:
                    self._file.path.unlink(missing_ok=True)
                except OSError as error:
                    raise StoreError(f"cannot delete {self._file.path}: {error.strerror}. Check the disk") from None
            losses, self.unacknowledged, self.latest = self.unacknowledged, (), None
            self._acknowledged.update(self._noticed)
            self._noticed.clear()
        for loss in losses:
            logger.info("acknowledged: %s", one_line(loss.text))
        return losses
