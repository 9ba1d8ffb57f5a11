"""What `test_losses.py` shares with other tests."""

import contextlib
import shutil
from pathlib import Path
from random import Random

from dep2p.control.losses import DataLoss
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage.delivery_store import DeliveryBatch, OutboxRow, SendWindowRow, SqliteDeliveryStore
from dep2p.storage.sqlite.integrity import files_of
from dep2p.storage.sqlite.store import SqliteStore


class Queues:
    def __init__(self, path, losses):
        self.store = SqliteStore(path, reserve_bytes=0, on_loss=losses.append)
        self.store.open()

    def add(self, number):
        self.store.commit(StoreBatch(appends=[MessageRow(1, number, b"meta", b"pay %d" % number)], groups=[1]))

    def bodies(self):
        return [row.body for row in self.store.scan(1, 1, items_max=999, bytes_max=1 << 20) if row.meta]


class Outbox:
    def __init__(self, path, losses):
        self.store = SqliteDeliveryStore(path, losses.append, reserve_bytes=0)

    def add(self, number):
        row = OutboxRow("r", "ann", number, 0, "orders", "", b"head", 0, b"pay %d" % number)
        self.store.commit(DeliveryBatch(added=[row], windows={("r", "ann"): SendWindowRow(b"epoch", number + 1)}))

    def bodies(self):
        return [row.body for row in self.store.load("r").rows]


BODIES = [b"pay %d" % number for number in range(1, 9)]


def killed(kind, folder: Path) -> Path:
    """Return a store as kill -9 leaves it: three messages of an earlier run, and five that are only in the log."""
    live, path = folder / "live", folder / "store"
    for numbers in (range(1, 4), range(4, 9)):
        opened = kind(live, [])
        for number in numbers:
            opened.add(number)
        for source, target in zip(files_of(live), files_of(path), strict=True):
            shutil.copy(source, target)
        opened.store.close()
    return path


def reopened(kind, path: Path) -> tuple[list[bytes], list[DataLoss]]:
    losses: list[DataLoss] = []
    opened = kind(path, losses)
    with contextlib.closing(opened.store):
        return opened.bodies(), losses


def harmed(content: bytes, rng: Random, count: int):
    """Yield the content with one bit flipped where it is not zeros, or cut."""
    used = [at for at, byte in enumerate(content) if byte]
    for _ in range(count):
        at = rng.choice(used)
        yield content[:at] + bytes([content[at] ^ 1 << rng.randrange(8)]) + content[at + 1 :]
    for _ in range(count // 5):
        yield content[: rng.randrange(len(content))]
