"""Damaged messages and dead letters: the checksums that stores on servers add, and the report of what a read finds."""

from collections.abc import Iterable, Iterator
from typing import Final

from dep2p.base.files.checksums import row_sum
from dep2p.control.losses import DataLoss
from dep2p.protocols.queues.records import RETAINED_KEY, DeadLetterRow, MessageRow, StoreBatch
from dep2p.storage.compression import BodyCodec, PackedRow
from dep2p.storage.kinds import QUEUE_STORE
from dep2p.storage.losses import OnLoss, log_loss
from dep2p.storage.queue_store import DAMAGED_META

QUEUED: Final = QUEUE_STORE.contents
DEAD: Final = "dead letters"
_REMEMBERED_MAX: Final = 65_536
_MARK: Final = b"\xff"
_MARK_LEAST: Final = b"\x7f"
"""The mark with one bit flipped is at least this. A row of dep2p 0.1 or 0.2 has none, and begins with a zero byte."""
_HEAD_BYTES: Final = 5
_EXPENDABLE: Final = {
    RETAINED_KEY: "retained values",
    "schedule/": "schedules",
    **dict.fromkeys(("once/", "publisher/"), "records of publishes (a retry may be stored twice)"),
}


def expendable_of_queues(key: str) -> str:
    """Return what is lost with a damaged definition, or "" if queues would be wrong or unprotected without it.

    The damage may be in the key itself:

    >>> expendable_of_queues("retaimed/a"), expendable_of_queues("access/a")
    ('retained values', '')
    """
    for start, what in _EXPENDABLE.items():
        if sum(ours == stored for ours, stored in zip(start, key, strict=False)) >= len(start) - 1:
            return what
    return ""


class DamageReport:
    """Reports each damaged message of a store once, however often it is read."""

    def __init__(self, place: str, on_loss: OnLoss = log_loss) -> None:
        self.on_loss: OnLoss = on_loss
        self._place = place
        self._reported: set[tuple[str, int, int]] = set()

    def add(self, what: str, found: Iterable[tuple[int, int]]) -> None:
        """Report messages by partition and number, or dead letters by channel and id."""
        if len(self._reported) > _REMEMBERED_MAX:
            self._reported.clear()
        if new := {(what, *each) for each in found} - self._reported:
            self._reported |= new
            self.on_loss(self._loss(what, len(new)))

    def forget(self, what: str, repaired: Iterable[tuple[int, int]]) -> DataLoss:
        """Undo `add`, and return the part of the loss that these messages were."""
        known = {(what, *each) for each in repaired} & self._reported
        self._reported -= known
        return self._loss(what, len(known))

    def _loss(self, what: str, count: int) -> DataLoss:
        return DataLoss(place=self._place, what=what, cause="their checksums are wrong", count=count)


class ServerRows:
    """Turns messages and dead letters into the rows of a server, and back.

    A row's checksum goes before its meta, so that it needs no column and rows without one remain readable.
    """

    def __init__(self, place: str, on_loss: OnLoss) -> None:
        self.codec: BodyCodec = BodyCodec()
        self.damage: DamageReport = DamageReport(place, on_loss)

    def pack(self, batch: StoreBatch) -> Iterator[PackedRow]:
        """Yield the new messages of a batch."""
        for partition, seq, meta, body, size in self.codec.pack(batch):
            yield PackedRow(partition, seq, _head((partition, seq, size), meta, body) + meta, body, size)

    def unpack(self, rows: Iterable[PackedRow]) -> list[MessageRow]:
        """Return the messages of rows. Damaged ones are reported, and have `DAMAGED_META`."""
        found: list[MessageRow] = []
        for partition, seq, stored, body, size in rows:
            meta = _checked((partition, seq, size), stored, body)
            whole = self.codec.unpack(partition, seq, meta, body, size) if meta else None
            found.append(whole or MessageRow(partition, seq, DAMAGED_META, b""))
        self.damage.add(QUEUED, [(each.partition, each.seq) for each in found if each.meta == DAMAGED_META])
        return found

    def pack_dead(self, batch: StoreBatch) -> list[DeadLetterRow]:
        """Return the new dead letters of a batch."""
        return [row._replace(meta=_head(row[:6], *row[6:]) + row.meta) for row in batch.dead_added]

    def unpack_dead(self, rows: Iterable[DeadLetterRow]) -> list[DeadLetterRow]:
        """Return the dead letters of rows. Damaged ones are reported, and have `DAMAGED_META`."""
        found: list[DeadLetterRow] = []
        for row in rows:
            meta = _checked(row[:6], *row[6:])
            found.append(row._replace(meta=meta) if meta else row._replace(meta=DAMAGED_META, body=b"", history=b""))
        self.damage.add(DEAD, [(each.channel, each.id) for each in found if each.meta == DAMAGED_META])
        return found


def _head(numbers: tuple[int | None, ...], meta: bytes, *blobs: bytes) -> bytes:
    return _MARK + row_sum(numbers, meta, *blobs).to_bytes(_HEAD_BYTES - len(_MARK))


def _checked(numbers: tuple[int | None, ...], stored: bytes, *blobs: bytes) -> bytes:
    """Return a row's meta without its checksum, or `DAMAGED_META`."""
    if stored[:1] < _MARK_LEAST:
        return stored
    meta = stored[_HEAD_BYTES:]
    return meta if stored[:_HEAD_BYTES] == _head(numbers, meta, *blobs) else DAMAGED_META
